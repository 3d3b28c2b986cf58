"""The bootstrap node, its HTTP interface and the client for it."""
