"""A standby does not wait for a large corpus: it serves its own copy, or mirrors in the background."""

import asyncio
import random
import shutil
import threading

import pytest

import geo_diloco
from geo_diloco.config import PeerConfig
from geo_diloco.manifest import DataSpec, ModelSpec, RunManifest, SyncSpec
from geo_diloco.node.api.standby import Standby
from geo_diloco.node.folder.rundir import STANDBY_FOLDER, RunDir, read_manifest
from geo_diloco.node.startup.assets import Downloader
from geo_diloco.node.startup.corpus import served_blobs
from geo_diloco.planning.recipes.presets import demo_model_config
from geo_diloco.runtime.storage.assets import AssetStore
from geo_diloco.runtime.storage.pieces import blob_ref
from geo_diloco.runtime.wire.invite import Invite
from tests.support.waiting import LIMIT_S, wait_until

pytestmark = [pytest.mark.integration, pytest.mark.slow, pytest.mark.usefixtures("direct_peers")]


@pytest.mark.parametrize("has_copy", [False, True])
def test_it_can_take_over_before_it_has_downloaded_any_training_data(tmp_path, monkeypatch, has_copy):
    generator = random.Random(0)
    corpus = tmp_path / "corpus.txt"
    corpus.write_text("".join(f"{generator.randbytes(200).hex()}\n\n" for _ in range(500)))
    (tmp_path / "copy").mkdir()
    shutil.copy(corpus, tmp_path / "copy")
    data = DataSpec(source=str(corpus), serve=True, sequence_length=16)
    manifest = RunManifest(model=ModelSpec(config=demo_model_config()), data=data, sync=SyncSpec(num_fragments=1))
    lent = tmp_path / "copy" if has_copy else None
    config = PeerConfig(run_dir=tmp_path / "standby", announce="127.0.0.1", port=0, dht_host="none", data_dir=lent)
    may_download = threading.Event()
    fetch = Downloader.fetch

    async def held_fetch(self, ref, *arguments):
        while ref in chunks and not may_download.is_set():  # noqa: ASYNC110 - the test sets it from its own thread
            await asyncio.sleep(0.05)
        await fetch(self, ref, *arguments)

    def has_standby():
        return any(each["stored_seq"] is not None for each in founder.status()["election"]["standbys"])

    monkeypatch.setattr("geo_diloco.node.api.standby.QUICK_CORPUS_BYTES", 0)
    monkeypatch.setattr(Downloader, "fetch", held_fetch)
    with geo_diloco.found(manifest, run_dir=tmp_path / "run", host="127.0.0.1", port_mapping=False) as founder:
        folder = RunDir(founder.run_dir)
        _, *chunks = served_blobs(read_manifest(folder), folder.assets, mirror=True)
        with Standby(Invite.parse(founder.invite), config) as standby:
            wait_until(has_standby, "the standby")
            if not has_copy:
                assert not standby._has_corpus.is_set()
                assert not founder._is_corpus_at(standby.info.http)  # so `start --detach` waits
                may_download.set()
            assert standby._has_corpus.wait(LIMIT_S)
            assert founder._is_corpus_at(standby.info.http)
            assert [len(standby._node.ctx.assets.blobs.get(ref)) for ref in chunks] == [ref.size for ref in chunks]


def test_a_learner_downloads_only_the_chunks_that_its_own_standby_lacks(tmp_path, monkeypatch):
    generator = random.Random(0)
    corpus = tmp_path / "corpus.txt"
    corpus.write_text("".join(f"{generator.randbytes(200).hex()}\n\n" for _ in range(20)))
    data = DataSpec(source=str(corpus), serve=True, sequence_length=16)
    manifest = RunManifest(model=ModelSpec(config=demo_model_config()), data=data, sync=SyncSpec(num_fragments=1))
    own = RunDir(tmp_path / "learner" / STANDBY_FOLDER)
    config = PeerConfig(run_dir=own.root, announce="127.0.0.1", port=0, dht_host="none")
    downloaded = set()
    fetch = Downloader.fetch

    async def recorded_fetch(self, ref, *arguments):
        downloaded.add(ref)
        await fetch(self, ref, *arguments)

    with geo_diloco.found(manifest, run_dir=tmp_path / "run", host="127.0.0.1", port_mapping=False) as founder:
        folder = RunDir(founder.run_dir)
        _, missing, damaged, *held = served_blobs(read_manifest(folder), folder.assets, mirror=True)
        with Standby(Invite.parse(founder.invite), config) as standby:
            assert standby._has_corpus.wait(LIMIT_S)
            blobs = AssetStore(own.assets).blob_folder
            (blobs / missing.digest).unlink()
            (blobs / damaged.digest).write_bytes(bytes(damaged.size))
            monkeypatch.setattr(Downloader, "fetch", recorded_fetch)
            with geo_diloco.join(founder.invite, run_dir=tmp_path / "learner", dht_host="none") as peer:
                chunks = [missing, damaged, *held]
                assert [blob_ref(peer._reader._fetch_chunk(ref)) for ref in chunks] == chunks
    assert held
    assert downloaded.intersection(chunks) == {missing, damaged}
