"""A joining peer rebuilds the initial weights that it can, and trusts only their digests."""

import weakref
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from geo_diloco.manifest import LoraSpec, ModelSpec, RunManifest, SyncSpec
from geo_diloco.models.builder import initial_trainable, run_layout
from geo_diloco.node.startup import rebuild
from geo_diloco.node.startup.rebuild import store_initial_fragments
from geo_diloco.numerics.fragments import bytes_from_vector, fragment_digest, gather
from geo_diloco.planning.recipes.presets import demo_model_config
from geo_diloco.runtime.storage.store import BlobStore

SEEDED = ModelSpec(config=demo_model_config())


def stored_after_joining(tmp_path, founded, joined, versions=(0, 0)):
    """Return, for each fragment of the founder's snapshot, whether the joining peer has it without a download."""
    manifest = RunManifest(model=founded, sync=SyncSpec(num_fragments=2))
    layout = run_layout(manifest)
    tensors = layout.tensors_of(initial_trainable(founded))
    vectors = [gather(tensors, layout, p) for p in range(2)]
    founders_store = BlobStore(tmp_path / "founder")
    snapshot = SimpleNamespace(
        heads=[Mock(version=v, state_digest=fragment_digest(each)) for v, each in zip(versions, vectors, strict=True)],
        theta=[founders_store.put(bytes_from_vector(each)) for each in vectors],
    )
    ctx = Mock(manifest=replace(manifest, model=joined), layout=layout, store=BlobStore(tmp_path / "learner"))
    ctx.outer = Mock(with_momentum=False, scratch=None)
    ctx.run_dir.assets = tmp_path / "assets"
    store_initial_fragments(ctx, snapshot)
    return [ctx.store.has(each) for each in snapshot.theta]


@pytest.mark.parametrize("spec", [SEEDED, replace(SEEDED, pretrained="base", lora=LoraSpec())], ids=["seed", "lora"])
def test_only_fragments_that_were_merged_need_a_download(tmp_path, spec):
    assert stored_after_joining(tmp_path, spec, spec, versions=(0, 1)) == [True, False]


def test_weights_that_come_out_differently_are_not_used(tmp_path):
    assert stored_after_joining(tmp_path, SEEDED, replace(SEEDED, seed=SEEDED.seed + 1)) == [False, False]


def test_a_path_in_the_manifest_is_not_read(tmp_path):
    assert stored_after_joining(tmp_path, SEEDED, replace(SEEDED, pretrained=str(tmp_path))) == [False, False]


def test_the_rebuilt_model_goes_back_to_the_system(tmp_path, monkeypatch):
    weights = []
    alive_at_release = []

    def build(*arguments, **options):
        model = initial_trainable(*arguments, **options)
        weights.extend(weakref.ref(each.untyped_storage()) for each in model.parameters())
        return model

    monkeypatch.setattr(rebuild, "initial_trainable", build)
    monkeypatch.setattr(rebuild, "release_free_memory", lambda: alive_at_release.extend(each() for each in weights))
    assert stored_after_joining(tmp_path, SEEDED, SEEDED) == [True, True]
    assert alive_at_release
    assert all(each is None for each in alive_at_release)
