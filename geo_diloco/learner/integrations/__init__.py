"""Adapters for training loops that do not call `Learner.step` themselves."""
