"""Released examples import from this path."""

from geo_diloco.models.export import export_model

__all__ = ["export_model"]
