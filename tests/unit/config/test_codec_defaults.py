"""Settings that follow from the sparse codec."""

from dataclasses import replace

import pytest

from geo_diloco.config import changed_manifest, manifest_from_bytes, manifest_from_toml
from geo_diloco.config.manifest_toml import toml_from_manifest
from geo_diloco.errors import ManifestError
from geo_diloco.manifest import PeerId, RunManifest, SyncSpec
from geo_diloco.manifest.codec_defaults import SPARSE_DOWN, SPARSE_ETA, SPARSE_UP, fallbacks

PLAIN = 'model.factory = "a:b"\n'
SPARSE = PLAIN + 'codec.up.name = "sparse"\ncodec.down.name = "sparse"\n'


def test_sparse_sets_eta_densities_and_fallbacks() -> None:
    plain, sparse = manifest_from_toml(PLAIN), manifest_from_toml(SPARSE)
    assert plain == RunManifest(model=plain.model, sync=SyncSpec(overlap_steps=0))
    assert (sparse.outer.eta, sparse.codec_up, sparse.codec_down) == (SPARSE_ETA, SPARSE_UP, SPARSE_DOWN)
    assert sparse.codec_up_choices and all(each.density < SPARSE_UP.density for each in sparse.codec_up_choices)
    assert sparse.sync.merge_embeddings == "rda"
    assert manifest_from_toml(SPARSE + 'sync.merge_embeddings = "mean"').sync == plain.sync
    legs = {leg: {"name": "sparse"} for leg in ("codec_up", "codec_down")}
    assert changed_manifest(plain, legs, source="test") == sparse
    assert manifest_from_toml(SPARSE + "sync.lockstep = true").codec_up_choices == ()


def test_fallbacks_without_the_densest_still_follow_a_change_to_sparse() -> None:
    plain = manifest_from_toml(PLAIN)
    trimmed = replace(plain, codec_up_choices=fallbacks(plain.codec_up)[2:])
    assert changed_manifest(trimmed, {}, source="test") == trimmed
    sparse = {"codec_up": {"name": "sparse"}}
    assert changed_manifest(trimmed, sparse, source="test").codec_up_choices == fallbacks(SPARSE_UP)
    chosen = replace(plain, codec_up_choices=fallbacks(plain.codec_up)[-1:])
    assert changed_manifest(chosen, sparse, source="test").codec_up_choices == chosen.codec_up_choices


def test_given_values_survive_every_form_of_a_manifest() -> None:
    given = manifest_from_toml(SPARSE + "outer.eta = 0.5\ncodec.up_choices = []\ncodec.down.density = 0.0625")
    assert (given.outer.eta, given.codec_up_choices, given.codec_down.density) == (0.5, (), 1 / 16)
    assert changed_manifest(given, {}, source="test") == manifest_from_toml(toml_from_manifest(given)) == given
    founded = replace(given, founder=PeerId("a" * 64), nonce="b" * 32)
    assert manifest_from_bytes(founded.canonical_bytes()) == founded


@pytest.mark.parametrize("text", [PLAIN + "codec.up.density = 0.25", SPARSE + "codec.up.density = 16"])
def test_a_meaningless_density_is_refused(text: str) -> None:
    with pytest.raises(ManifestError, match=r"codec\.up\.density"):
        manifest_from_toml(text)
