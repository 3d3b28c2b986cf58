"""`Learner` ties any training loop to the run: it samples deltas, adopts updates and sets the learning rate.

This code runs in the script's thread, and `runtime` in the node's. They communicate only through `NodePort`.
"""
