"""Grade contributions against those of the other learners (docs/design/protocol.md)."""
