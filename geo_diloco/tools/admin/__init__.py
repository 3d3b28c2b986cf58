"""Commands that act on an existing run."""
