"""Runs of real processes from `init` to a loaded export, for every pair of the choices in `choices.py`."""
