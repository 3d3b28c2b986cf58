"""Released examples import from this path."""

from geo_diloco.learner.evaluation.heldout import causal_loss, heldout_loss

__all__ = ["causal_loss", "heldout_loss"]
