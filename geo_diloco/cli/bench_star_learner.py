"""Keep the factory path that stored manifests of `bench star` name."""

from geo_diloco.bench.star.learner import noise

__all__ = ["noise"]
