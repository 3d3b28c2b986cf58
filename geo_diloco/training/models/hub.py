"""Released examples import from this path."""

from geo_diloco.models.hub import with_config

__all__ = ["with_config"]
