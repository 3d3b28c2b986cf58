"""Running nodes: a state machine connected to its handlers."""
