"""Save and restore a learner: its weights, optimizer state, data position and registered objects."""
