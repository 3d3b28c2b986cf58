"""The synchronous API that scripts and commands call."""
