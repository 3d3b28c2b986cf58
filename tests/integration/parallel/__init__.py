"""Learners with several ranks."""
