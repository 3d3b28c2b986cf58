"""A founder and a standby that lack the memory for the run's state train, resume and export from files."""

from __future__ import annotations

import importlib
import shutil
from dataclasses import replace

import pytest

from geo_diloco.config import PeerConfig
from geo_diloco.manifest import ModelSpec
from geo_diloco.models.builder import run_layout
from geo_diloco.node.resources import estimates as resources
from geo_diloco.node.resources import weights
from tests.support.model_folders import LLAMA, checked_export
from tests.support.owner import until
from tests.support.threaded_peers import ThreadedLearner, ThreadedServer, tiny_manifest

exporting = importlib.import_module("geo_diloco.tools.admin.export")


def reaches(peer, commits):
    until(lambda: peer.error or (peer.handle is not None and peer.commits >= commits))
    assert peer.error is None


@pytest.mark.slow
def test_a_run_whose_servers_keep_their_state_in_files(tmp_path, monkeypatch) -> None:
    manifest = tiny_manifest()
    manifest = replace(
        manifest,
        model=ModelSpec(config=LLAMA | {"vocab_size": 256, "num_hidden_layers": 12}),
        sync=replace(manifest.sync, interval_steps=8, num_fragments=8),
    )
    short = resources.host_bytes(manifest, run_layout(manifest), "syncer", PeerConfig()) * 9 // 10
    for module in (resources, exporting):
        monkeypatch.setattr(module, "available_memory", lambda size=short if module is resources else 1: size)
        monkeypatch.setattr(module, "is_on_ram_disk", lambda _: False)
    monkeypatch.setattr(weights, "LARGE_TENSOR", 1)
    folders = tmp_path / "founder", tmp_path / "standby"

    with ThreadedServer(folders[0], manifest) as founder:
        reaches(founder, 0)
    shutil.rmtree(folders[0] / "state")  # so that the initial weights are built again
    with ThreadedServer(folders[0]) as founder:
        reaches(founder, 0)
        invite = founder.handle.info.invite
        with ThreadedLearner(tmp_path / "learner", invite, resource_check=False, elector=False) as learner:
            reaches(learner, 9)
            with ThreadedServer(folders[1], invite) as standby:
                reaches(standby, 0)
                reaches(standby, standby.commits + 9)
        until(lambda: founder.handle.status()["curve"])
    with ThreadedServer(folders[0]) as founder:
        reaches(founder, 0)

    assert [(each / "log.jsonl").read_text().count("kept in temporary files") for each in folders] == [3, 1]
    commit, _ = checked_export(exporting.export(folders[1], tmp_path / "model"), folders[0])
    assert commit > 0
