"""Carry out the core's effects and the owner's rollbacks: merge, upload, apply, evaluate, vote and reconnect."""
