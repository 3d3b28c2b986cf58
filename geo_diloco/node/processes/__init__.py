"""Run a learner or standby in a process of its own, and start it again after a failure. Nothing here imports torch."""
