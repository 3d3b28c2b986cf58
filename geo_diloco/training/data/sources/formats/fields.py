"""The error of a table without a clear text column."""

from geo_diloco.training.data.sources.fields import NoTextError

__all__ = ["NoTextError"]
