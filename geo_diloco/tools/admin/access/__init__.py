"""The owner's commands that decide who takes part in a run."""
