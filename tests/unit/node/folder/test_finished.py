"""A run that is over is told from a folder of this machine, when nobody is there to be asked."""

from __future__ import annotations

import asyncio
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from geo_diloco.common.observability import EventLog
from geo_diloco.config import default_root
from geo_diloco.errors import DirectoryError, RunDirError, RunOverError
from geo_diloco.node.folder.registry import register_folder
from geo_diloco.node.folder.rundir import RunDir
from geo_diloco.node.startup import join
from geo_diloco.node.startup.repair import open_chain
from geo_diloco.runtime.discovery.contacts import Contacts, write_contacts
from geo_diloco.runtime.discovery.dht import Directory
from geo_diloco.tools.admin import status as asking
from tests.support.node.finished_folder import LOCAL, RUN, folder


@pytest.fixture(autouse=True)
def _own_state_and_no_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "xdg"))
    monkeypatch.setattr(asking, "likely_urls", lambda invite, known: [])

    async def start(**settings: Any) -> None:
        raise DirectoryError("the directory is asked")

    monkeypatch.setattr(Directory, "start", start)


def test_a_folder_tells_of_the_end_at_once(tmp_path: Path) -> None:
    status = asking.folder_status(folder(tmp_path / "learner"))
    told = (status["run"], status["finished"], status["finish_reason"], status["tokens_total"], status["commits"])
    assert told == (RUN, True, "12 commits", 34, None)
    assert status["heldout"][-1][1] == 2.5
    assert (status["from_folder"], status["holds_model"]) == (str(tmp_path / "learner"), False)
    assert asking.folder_status(folder(tmp_path / "standby", standby=True))["holds_model"]


def test_a_peer_that_was_killed_at_the_end_is_believed_if_nobody_else_is_found(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    searched: list[str] = []

    async def search(*unused: Any) -> None:
        searched.append("the directory")
        raise DirectoryError("nobody")

    monkeypatch.setattr(asking, "_from_directory", search)
    assert asking.folder_status(folder(tmp_path / "left"))["finished"] and not searched
    assert asking.folder_status(folder(tmp_path / "killed", killed=True))["finished"] and searched


def test_with_the_invite_the_run_is_found_among_this_users_state_and_the_folder_with_the_model_is_named() -> None:
    folder(default_root(RUN) / "peer-1")
    folder(default_root(RUN) / "peer-2" / "standby", standby=True)
    status = asking.fetch_status(LOCAL)
    assert status["from_folder"] == str(default_root(RUN) / "peer-2" / "standby")


def test_a_run_that_no_folder_knows_the_end_of_is_looked_for(tmp_path: Path) -> None:
    going_on = folder(tmp_path / "learner", finished=False)
    with pytest.raises(DirectoryError, match="knows no address of the run; ask with the run's invite"):
        asking.folder_status(going_on)
    write_contacts(RunDir(going_on).contacts, Contacts(maddrs=(f"/ip4/127.0.0.1/tcp/1/p2p/Qm{'a' * 44}",)))
    with pytest.raises(DirectoryError, match="the directory is asked"):
        asking.folder_status(going_on)
    with pytest.raises(DirectoryError, match=r"learner has no record that the run finished"):
        asking.folder_status(going_on)
    with pytest.raises(DirectoryError, match=r"`geo-diloco status RUN_DIR` on a machine that took part"):
        asking.fetch_status(LOCAL)
    (going_on / "chain.jsonl").write_bytes(b"damaged\nthroughout\n")
    with pytest.raises(DirectoryError, match="the directory is asked"):
        asking.folder_status(going_on)


@pytest.mark.usefixtures("virtual_time")
def test_who_would_join_a_run_that_is_over_and_finds_nobody_is_told_so(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(join, "OVER_S", 0.01)
    monkeypatch.setattr(join, "_find_run", lambda lobby, stored=b"", is_over=False: asyncio.sleep(0.1))

    def look(root: Path) -> None:
        lobby: Any = SimpleNamespace(invite=LOCAL, run_dir=RunDir(root), log=EventLog())
        asyncio.run(join._find_run_or_its_end(lobby, serves=False))

    with pytest.raises(
        RunOverError, match=r"finished \(12 commits\), and nobody serves it any more; the model: geo-diloco export"
    ):
        look(folder(tmp_path / "learner"))
    look(folder(tmp_path / "going-on", finished=False))
    look(folder(tmp_path / "killed", killed=True))
    register_folder(tmp_path / "learner")  # as one from --run-dir is
    with pytest.raises(RunOverError):
        look(tmp_path / "new")
    assert asking.fetch_status(LOCAL)["finished"]


def test_what_is_no_folder_of_a_peer_is_named(tmp_path: Path) -> None:
    with pytest.raises(RunDirError, match="nowhere: no such folder"):
        asking.folder_status(tmp_path / "nowhere")
    with pytest.raises(RunDirError, match="is not a run directory"):
        asking.folder_status(tmp_path)


def test_damaged_lines_are_dropped_from_the_chain_and_the_original_is_kept(tmp_path: Path) -> None:
    root = folder(tmp_path / "learner")
    path = root / "chain.jsonl"
    intact = path.read_bytes()
    path.write_bytes(b"damaged\n" + intact)
    open_chain(RunDir(root), RUN, EventLog()).close()
    assert path.read_bytes() == intact
    assert (root / "chain.jsonl.damaged").read_bytes() == b"damaged\n" + intact
