"""Model factories that have moved. A run's id is the hash of its manifest, so that keeps the former name."""

from __future__ import annotations

_MOVED = {
    "geo_diloco.training.digits:vit_on_digits": "geo_diloco.models.digits:vit_on_digits",
    "geo_diloco.cli.bench_star_learner:noise": "geo_diloco.bench.star.learner:noise",
}


def current_factory(name: str) -> str:
    return _MOVED.get(name, name)
