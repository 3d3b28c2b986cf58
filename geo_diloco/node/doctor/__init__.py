"""Diagnose a machine and its path to a run. Only the child process in `worker.py` imports torch."""
