"""Found, join or resume a run: the steps before a peer's state machine starts."""
