"""The syncer's state machine: rounds, quorum and commits."""
