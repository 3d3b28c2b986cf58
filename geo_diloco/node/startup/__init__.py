"""Steps that prepare a peer before its state machine starts."""
