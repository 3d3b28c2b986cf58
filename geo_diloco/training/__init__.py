"""The training side of a peer: models, data, the learner and its loop, and the planning of a new run.

This code runs in the script's thread, and `runtime` in the node's. They communicate only through `NodePort`.
"""
