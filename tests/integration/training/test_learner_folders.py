"""A cloned folder, an unwritable home and a repeated `join`, with each remedy carried out."""

from __future__ import annotations

import shutil
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
import torch

import geo_diloco
from geo_diloco.errors import RefusedError, RunDirError
from geo_diloco.manifest import EvalSpec, ModelSpec, RunManifest, SyncSpec
from geo_diloco.node import Founder
from geo_diloco.node.folder.rundir import RunDir
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.integration, pytest.mark.slow]

MANIFEST = RunManifest(
    model=ModelSpec(factory="tests.support.tiny_language:tiny_language", factory_arguments={"width": 8}),
    sync=SyncSpec(num_fragments=2, interval_steps=6),
    evaluation=EvalSpec(every_seconds=0),
)
BATCH = torch.arange(16).reshape(2, 8)


@pytest.fixture
def founder(tmp_path: Path) -> Iterator[Founder]:
    with geo_diloco.found(MANIFEST, run_dir=tmp_path / "founder") as made:
        yield made


def train(peer: geo_diloco.Peer, model: torch.nn.Module | None = None) -> geo_diloco.Learner:
    model = model or peer.build_model()
    optimizer = torch.optim.AdamW(model.parameters())
    learner = peer.attach(model, optimizer)
    for _ in range(3):
        model(BATCH, BATCH).loss.backward()
        optimizer.step()
    return learner


def num_connected(founder: Founder) -> int:
    return sum(learner["connected"] for learner in founder.status()["learners"])


def test_a_peer_whose_folder_was_cloned_is_told_how_to_join_again(
    founder: Founder, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with geo_diloco.join(founder.invite, run_dir=tmp_path / "a") as peer:
        train(peer)
    shutil.copytree(tmp_path / "a", tmp_path / "b")
    with geo_diloco.join(founder.invite, run_dir=tmp_path / "a") as original:
        learner = train(original)
        with pytest.raises(RunDirError, match=r"copies of each other.*new, empty --run-dir"):
            geo_diloco.join(founder.invite, run_dir=tmp_path / "b")
        monkeypatch.setattr(RunDir, "lock_identity", lambda *_: None)  # as on another machine
        with geo_diloco.join(founder.invite, run_dir=tmp_path / "b") as clone:
            train(clone)
            with pytest.raises(RefusedError, match=r"is a copy.*new, empty --run-dir"):
                wait_until(learner.should_stop, "the refusal")
            original.close()
            with geo_diloco.join(founder.invite, run_dir=tmp_path / "c") as renewed:
                train(renewed)
                wait_until(lambda: num_connected(founder) == 2, "both learners")


def test_an_unwritable_home_names_run_dir_and_that_is_enough(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "home").touch()  # permissions would not stop root
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.delenv("XDG_STATE_HOME")
    with pytest.raises(RunDirError, match="--run-dir"):
        geo_diloco.found(MANIFEST)
    with geo_diloco.found(MANIFEST, run_dir=tmp_path / "founder") as founder:
        with pytest.raises(RunDirError, match=r"peer-1: .*--run-dir.*XDG_STATE_HOME"):
            geo_diloco.join(founder.invite)
        with geo_diloco.join(founder.invite, run_dir=tmp_path / "learner") as peer:
            assert train(peer).num_steps == 3
        monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
        with geo_diloco.join(founder.invite) as peer:
            assert peer.run_dir.is_relative_to(tmp_path / "state")


@pytest.mark.parametrize("folder", [None, "learner"])
def test_a_notebooks_second_join_resumes_as_the_first_peer(
    founder: Founder, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, folder: str | None
) -> None:
    monkeypatch.setattr(sys, "ps1", "In : ", raising=False)
    run_dir = folder and tmp_path / folder
    first = geo_diloco.join(founder.invite, run_dir=run_dir)
    try:
        model = train(first).model
        with geo_diloco.join(founder.invite, run_dir=run_dir) as second:
            assert (second.run_dir, train(second, model).num_steps) == (first.run_dir, 6)
            assert len(founder.status()["learners"]) == 1
            with pytest.raises(RunDirError, match=r"another peer of this process; call close\(\)"):
                geo_diloco.found(MANIFEST, run_dir=second.run_dir)
            if folder is None:  # a peer inside its `with` block stays
                with geo_diloco.join(founder.invite) as third:
                    assert third.run_dir != second.run_dir and not second.finished
    finally:
        first.close()
