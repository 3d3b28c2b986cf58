"""Manifests name the factory by this path, and released examples import from it."""

from geo_diloco.models.digits import digits, vit_on_digits

__all__ = ["digits", "vit_on_digits"]
