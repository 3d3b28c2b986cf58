"""Estimate the memory and disk space that a run needs, and fit a peer's settings to what it has."""
