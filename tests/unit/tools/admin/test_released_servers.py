"""The owner's commands understand every released server, or say that it must upgrade."""

from __future__ import annotations

import socketserver
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from geo_diloco.errors import ConfigError, DirectoryError, RefusedError, RunDirError
from geo_diloco.node import amend, hand_over, reform, rollback
from geo_diloco.node.folder.rundir import RunDir, hold, read_manifest
from geo_diloco.protocol.amendments import Changes
from geo_diloco.runtime.wire.status import RunStatus
from geo_diloco.tools.admin import locate
from geo_diloco.tools.admin.access import publisher
from geo_diloco.tools.admin.access.invites import access, create_invite, rotate_token
from geo_diloco.tools.admin.access.revocation import pardon, revoke
from geo_diloco.tools.admin.amend import parse_proposal
from geo_diloco.tools.admin.locate import LocatedPeer, PeerFinder
from geo_diloco.tools.admin.owner import VerifyingFinder, _checked_status
from tests.support.stored_runs import FIXTURES, NAMES, founder_at, stored_status

STRANGER = "a" * 64
COMMANDS: dict[str, Callable[[Path], object]] = {
    "amend": lambda folder: amend(str(folder), ["eta=0.5"]),
    "reform": lambda folder: reform(str(folder), ["all-live"], confirm=lambda plan: True),
    "rollback": rollback,
    "rollback --cancel": lambda folder: rollback(folder, cancel=True),
    "handover": hand_over,
    "revoke": lambda folder: revoke(folder, STRANGER),
    "pardon": lambda folder: pardon(folder, STRANGER),
    "invite": create_invite,
    "rotate-token": rotate_token,
    "access": lambda folder: access(folder, tls=True),
}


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


@pytest.fixture
def plain_port() -> Iterator[int]:
    """The port of a server that answers a TLS handshake in plain HTTP, as the release with wire version 5 does."""

    class Handler(socketserver.BaseRequestHandler):
        def handle(self) -> None:
            self.request.recv(65536)
            self.request.sendall(b"HTTP/1.0 400 Bad Request\r\n\r\n")

    with socketserver.TCPServer(("127.0.0.1", 0), Handler) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        yield server.server_address[1]
        server.shutdown()
        thread.join()


@pytest.mark.parametrize("name", NAMES)
def test_every_stored_status_is_accepted_and_can_be_amended(name: str) -> None:
    manifest = read_manifest(RunDir(FIXTURES / name / "founder"))
    assert _checked_status(stored_status(name, "standby"), "a:1").role == "follower"
    status = _checked_status(stored_status(name), "a:1")
    assert parse_proposal(["eta=0.5", "quorum=2"], status.rules, manifest, None).changes == Changes(eta=0.5, quorum=2)


@pytest.mark.parametrize("name", ["revision2", "revision3"])
def test_a_setting_that_the_syncer_lacks_names_the_release_that_it_needs(name: str) -> None:
    manifest = read_manifest(RunDir(FIXTURES / name / "founder"))
    with pytest.raises(ConfigError, match=r"the syncer must upgrade to 0\.3\.0 or newer"):
        parse_proposal(["learning_rate=0.01"], RunStatus.parse(stored_status(name)).rules, manifest, None)


@pytest.mark.parametrize("command", COMMANDS)
def test_a_server_without_tls_must_upgrade(command: str, plain_port: int, tmp_path: Path) -> None:
    folder = founder_at("released", plain_port, tmp_path)
    with running(folder), pytest.raises(RefusedError, match=r"0\.1\.0 \(wire 5\).*the server must upgrade"):
        COMMANDS[command](folder)
    assert access(folder)["serial"] == 0


def test_a_syncer_that_cannot_cancel_a_rollback_must_upgrade(
    closed_port: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    syncer = LocatedPeer(url="", status=RunStatus.parse(stored_status("revision2")))
    monkeypatch.setattr(VerifyingFinder, "syncer", AsyncMock(return_value=syncer))
    with pytest.raises(RefusedError, match=r"has geo-diloco 0\.1\.0, and --cancel needs 0\.2\.0; the syncer must"):
        rollback(founder_at("revision2", closed_port, tmp_path), cancel=True)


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
