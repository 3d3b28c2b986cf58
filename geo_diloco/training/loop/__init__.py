"""The built-in training loop of `geo-diloco join`: its optimizer, micro-batches and precision."""

from geo_diloco.training.loop.builtin import training_loss  # a released manual names it by this path

__all__ = ["training_loss"]
