"""Released examples import from this path."""

from geo_diloco.models.builder import build_model, model_factory

__all__ = ["build_model", "model_factory"]
