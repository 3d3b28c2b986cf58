"""Forwards to `experiments/digits.py`. Manifests name the factory by this path, and released examples import it."""

from geo_diloco.training.experiments.digits import digits, vit_on_digits

__all__ = ["digits", "vit_on_digits"]
