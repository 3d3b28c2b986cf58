"""Serving chunks from a corpus's own files, and scanning it in parallel and in several attempts."""

import shutil

import pytest

from geo_diloco.node.startup.corpus import serve_from_copy, served_blobs
from geo_diloco.runtime.storage.assets import AssetStore
from tests.unit.node.loader.test_peer_data import ROWS, Run, write


@pytest.mark.parametrize("name", ["input.txt", "a.json.gz", "a.parquet"])
def test_a_server_makes_the_founders_chunks_from_its_copy(tmp_path, name):
    run = Run(tmp_path, write(tmp_path / "corpus" / name), serve=True)
    store = AssetStore(tmp_path / "standby")
    shutil.copytree(run.store.root / "data", store.root / "data")
    assert not serve_from_copy(run.manifest, store, 0, write(tmp_path / "other" / name, ROWS[::-1]).parent, run.log)
    assert serve_from_copy(run.manifest, store, 0, shutil.move(tmp_path / "corpus", tmp_path / "copy"), run.log)
    for ref in served_blobs(run.manifest, store.root, mirror=True):
        assert store.blobs.find(ref.digest) == ref
        assert store.blobs.index(ref) == run.store.blobs.index(ref)
        assert store.blobs.read_piece(ref, 0) == store.blobs.get(ref) == run.store.blobs.get(ref)
    assert not any((store.root / ".blobs").iterdir())
