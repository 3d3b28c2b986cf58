"""Learners with several ranks, under the real torchrun."""
