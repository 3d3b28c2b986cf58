"""Commands that act on this machine rather than on a run."""
