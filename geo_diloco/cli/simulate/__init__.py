"""The `simulate` commands."""
