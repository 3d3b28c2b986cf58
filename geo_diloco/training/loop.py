"""A released manual names this path."""

from geo_diloco.learner.loop.builtin import training_loss

__all__ = ["training_loss"]
