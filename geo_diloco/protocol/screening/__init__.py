"""Grade contributions against those of the other learners (docs/design/defences.md)."""
