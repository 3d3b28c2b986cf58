"""Pausing, leaving and recovering from failures on the training thread."""
