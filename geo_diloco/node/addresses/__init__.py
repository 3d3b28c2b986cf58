"""The addresses that a peer listens on, announces and puts into invites, and its stored settings."""
