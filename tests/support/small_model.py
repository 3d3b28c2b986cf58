"""The smallest model that a manifest can name."""

from torch import nn

from geo_diloco.models.builder import model_factory


@model_factory
def build_small(*, width: int = 2) -> nn.Module:
    return nn.Linear(width, 2)


FACTORY = f"{__name__}:build_small"
