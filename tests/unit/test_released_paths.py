"""The paths that manifests store, or that a release's manual or examples name, still resolve."""

from pkgutil import resolve_name

import pytest

from geo_diloco.models.factories import from_factory
from geo_diloco.planning.recipes.presets import preset_manifest


@pytest.mark.parametrize(
    ("released", "home", "name"),
    [
        ("checkpoint", "models.export", "export_model"),
        ("digits", "models.digits", "digits"),
        ("evaluate", "learner.evaluation.heldout", "causal_loss"),
        ("evaluate", "learner.evaluation.heldout", "heldout_loss"),
        ("loop", "learner.loop.builtin", "training_loss"),
        ("models", "models.builder", "build_model"),
        ("models.builder", "models.builder", "build_model"),
        ("models.export", "models.export", "export_model"),
        ("models.hub", "models.hub", "with_config"),
        ("presets", "planning.recipes.presets", "ModelName"),
        ("presets", "planning.recipes.presets", "preset_manifest"),
    ],
)
def test_a_released_path_leads_to_the_same_object(released: str, home: str, name: str) -> None:
    assert resolve_name(f"geo_diloco.training.{released}:{name}") is resolve_name(f"geo_diloco.{home}:{name}")


def test_the_digits_factory_keeps_the_name_that_manifests_store() -> None:
    spec = preset_manifest("vit").model
    assert spec.factory == "geo_diloco.training.digits:vit_on_digits"
    assert list(from_factory(spec.factory, spec.factory_arguments).parameters())
