"""The paths that manifests store, or that a release's manual or examples name, still resolve."""

from pkgutil import resolve_name

import pytest

from geo_diloco.training.models.factories import from_factory
from geo_diloco.training.planning.presets import preset_manifest


@pytest.mark.parametrize(
    ("released", "home", "name"),
    [
        ("digits", "experiments.digits", "digits"),
        ("evaluate", "evaluation.heldout", "causal_loss"),
        ("evaluate", "evaluation.heldout", "heldout_loss"),
        ("loop", "loop.builtin", "training_loss"),
        ("presets", "planning.presets", "ModelName"),
        ("presets", "planning.presets", "preset_manifest"),
    ],
)
def test_a_released_path_leads_to_the_same_object(released: str, home: str, name: str) -> None:
    assert resolve_name(f"geo_diloco.training.{released}:{name}") is resolve_name(f"geo_diloco.training.{home}:{name}")


def test_the_digits_factory_keeps_the_name_that_manifests_store() -> None:
    spec = preset_manifest("vit").model
    assert spec.factory == "geo_diloco.training.digits:vit_on_digits"
    assert list(from_factory(spec.factory, spec.factory_arguments).parameters())
