"""The simulated learner of `bench star`."""

from __future__ import annotations

import pytest
import torch

from geo_diloco.bench.star.learner import Noise, Walk, noise
from geo_diloco.bench.star.plan import num_rows_for
from geo_diloco.config import manifest_from_toml
from geo_diloco.models.builder import build_model


def test_every_parameter_has_moved_once_after_a_cycle_and_none_twice() -> None:
    model = noise(num_parameters=30_000)
    before = [parameter.detach().clone() for parameter in model.parameters()]
    assert sum(len(each.view(-1)) for each in before) == num_rows_for(30_000) * 48 * 256
    walk = Walk(model, 100)
    for _ in range(99):
        walk.step()
    assert sum(not torch.equal(a, b) for a, b in zip(before, model.parameters(), strict=True)) == 47
    walk.step()
    moved = [parameter.detach() - old for parameter, old in zip(model.parameters(), before, strict=True)]
    assert all(float(each.std()) == pytest.approx(1e-3, rel=0.2) for each in moved), "by one portion of noise each"
    assert all(int((each == 0).sum()) < 10 for each in moved)


def test_a_stored_manifest_with_the_factory_alias_builds() -> None:
    text = """
    [model]
    factory = "geo_diloco.cli.bench_star_learner:noise"
    factory_arguments = { num_parameters = 12288 }
    """
    model = build_model(manifest_from_toml(text, source="run.toml").model)
    assert isinstance(model, Noise) and sum(each.numel() for each in model.parameters()) == 12288
