"""Forwards to `evaluation/heldout.py`, because released examples import these names from here."""

from geo_diloco.training.evaluation.heldout import causal_loss, heldout_loss

__all__ = ["causal_loss", "heldout_loss"]
