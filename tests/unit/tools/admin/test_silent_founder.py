"""The owner's commands do not take a running founder for a stopped one."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from geo_diloco.errors import DirectoryError, RunDirError
from geo_diloco.node import hand_over
from geo_diloco.node.folder.rundir import hold
from geo_diloco.tools.admin import locate
from geo_diloco.tools.admin.access import publisher
from geo_diloco.tools.admin.access.invites import access
from geo_diloco.tools.admin.access.revocation import revoke
from geo_diloco.tools.admin.locate import PeerFinder
from tests.support.stored_runs import founder_at, stored_status

STRANGER = "a" * 64


@pytest.fixture(autouse=True)
def _only_the_folders_own_port(monkeypatch: pytest.MonkeyPatch) -> None:
    """The stored runs name addresses that belong to nobody in this test."""
    monkeypatch.setattr(PeerFinder, "learn", lambda *unused: None)
    monkeypatch.setattr(PeerFinder, "_discover", AsyncMock())


@pytest.fixture
def one_search(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(publisher, "FIND_S", 0.0)


@contextmanager
def running(folder: Path) -> Iterator[None]:
    held = hold(folder)
    try:
        yield
    finally:
        held.release()


@pytest.mark.usefixtures("one_search")
def test_a_founder_that_runs_but_does_not_answer_is_not_taken_for_stopped(closed_port: int, tmp_path: Path) -> None:
    folder = founder_at("release050", closed_port, tmp_path)
    with running(folder):
        with pytest.raises(DirectoryError, match=r"no serving peer confirmed it .*the founder is running"):
            revoke(folder, STRANGER)
        with pytest.raises(RunDirError, match="is running, but does not answer"):
            hand_over(folder)
    assert revoke(folder, STRANGER)["state"] == "saved"


@pytest.mark.usefixtures("one_search")
def test_a_founder_whose_status_is_rejected_is_not_taken_for_stopped(
    closed_port: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The folder is a copy, so no process holds it."""
    folder = founder_at("release050", closed_port, tmp_path)
    status = stored_status("release050") | {"rules": {}}
    monkeypatch.setattr(locate, "fetch_manifest", AsyncMock(return_value=(folder / "manifest.json").read_bytes()))
    monkeypatch.setattr(locate, "fetch_status", AsyncMock(return_value=status))
    with pytest.raises(DirectoryError, match=r"no serving peer confirmed it .*invalid rules field"):
        revoke(folder, STRANGER)
    assert STRANGER in access(folder)["revoked_peers"]
