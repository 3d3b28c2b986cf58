"""Serve a run to a group, or to this machine alone, from its founding to its result."""
