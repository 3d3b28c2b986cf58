"""The training side of a peer: models, data, the replica and `Learner.step`.

This code runs in the script's thread, and `runtime` in the node's. They communicate only through `NodePort`.
"""
