"""The access commands on the folder of a stopped run."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from typer.testing import CliRunner

from geo_diloco.cli.app import app
from geo_diloco.errors import ConfigError, RefusedError, RemoteProtocolError, RunDirError
from geo_diloco.manifest import BranchId, PeerId
from geo_diloco.protocol import access
from geo_diloco.protocol.amendments import AmendmentOrder, Changes
from geo_diloco.runtime.wire.identity import Identity
from geo_diloco.runtime.wire.invite import Invite
from geo_diloco.runtime.wire.signed import Order, open_order, seal_amendment, seal_order
from geo_diloco.tools.admin.access.folder import owner_folder
from tests.support.stored_runs import copy_run

PEER = PeerId("ab" * 32)


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    async def nobody(*args: object) -> None:
        """Other tests run this fixture's peers at the same ports."""

    monkeypatch.setattr("geo_diloco.tools.admin.locate.PeerFinder.ask", nobody)
    return copy_run("released", tmp_path) / "founder"


def run(*args: object) -> str:
    return CliRunner().invoke(app, list(map(str, args)), catch_exceptions=False).stdout


def states(folder: Path) -> list[tuple[str, str]]:
    return [(each["name"], each["state"]) for each in json.loads(run("access", folder, "--json"))["invites"]]


def test_an_invite_from_issue_to_rotation(folder: Path) -> None:
    invite = Invite.parse(run("invite", folder, "--name", "007", "--expires", "7d"))
    assert not invite.token and invite.secret not in (folder / "invites.json").read_text()
    with pytest.raises(ConfigError, match="taken"):
        run("invite", folder, "--name", "007")
    assert "applies when you start" in run("revoke", folder, "007")
    run("revoke", folder, "public")
    run("pardon", folder, "public")
    assert states(folder) == [("public", "valid"), ("007", "revoked")]
    assert "007" in run("access", folder)
    printed = run("rotate-token", folder)
    assert (folder / "invite-learner.txt").read_text() in printed
    assert states(folder) == [("public", "rotated"), ("007", "rotated"), ("public", "valid")]


def test_publish_completes_an_interrupted_rotation(folder: Path) -> None:
    run("access", folder, "--roles")
    before = {name: (folder / name).read_text() for name in ("token", "invite.txt")}
    token = Invite.parse(json.loads(run("rotate-token", folder, "--json"))["invite"]).token
    for name, text in before.items():
        (folder / name).write_text(text)
    run("access", folder, "--publish")
    assert (folder / "token").read_text() == token != before["token"]


@pytest.mark.parametrize(
    "args",
    [
        *(("invite", "--expires", text) for text in ("7", "0d", "soon", "99999d")),
        *(("invite", "--name", text) for text in ("public", "a\nb", "x" * 65, "0123abcd")),
        ("revoke", ""),
        ("pardon", "nobody"),
    ],
)
def test_bad_input_changes_nothing(folder: Path, args: tuple[str, ...]) -> None:
    with pytest.raises(ConfigError):
        run(args[0], folder, *args[1:])
    assert not (folder / "access.json").exists()


def test_only_the_owner_decides_and_cannot_be_revoked(folder: Path) -> None:
    with pytest.raises(RunDirError, match="owner's folder"):
        run("invite", folder.parent / "standby")
    with pytest.raises(ConfigError, match="is the founder"):
        run("revoke", folder, Identity.load_or_create(folder / "key.pem").peer_id[:8])


@pytest.mark.parametrize(("role", "flags"), [("viewer", []), ("learner", ["--announce", "127.0.0.1"])])
def test_join_refuses_what_the_role_forbids(folder: Path, role: str, flags: list[str]) -> None:
    with pytest.raises(RefusedError, match=f"a {role} invite can't"):
        run("join", run("invite", folder, "--role", role), "--run-dir", folder / "new", *flags)
    assert not (folder / "new").exists()


def test_the_largest_policy_fits_an_order_and_only_the_owner_can_replace_it(folder: Path) -> None:
    def signed(signer: Identity, **changes: Any) -> str:
        change = Changes(access=replace(policy, **changes))
        return seal_amendment(
            AmendmentOrder(run=owner.run.run, branch=BranchId(PEER), number=1, changes=change), signer
        )

    rights = access.Rights(peer=PEER, role="standby", invite=PEER, name="😀" * 64, expires=1 << 31)
    policy = access.AccessPolicy(
        serial=2,
        revoked_peers=tuple(PeerId(f"{number:064x}") for number in range(access.REVOKED_MAX)),
        kept=(rights,) * access.KEPT_MAX,
        pardons=(access.Pardon(PEER, 1),) * access.PARDONS_MAX,
    )
    with owner_folder(folder) as owner:
        key = owner.run.identity
        order = seal_order(Order(run=owner.run.run, nonce="n", wish="amend", signed=signed(key)), key)
        assert owner.store.offer(open_order(order)[0].signed)
        assert not owner.store.offer(signed(key, serial=1))
        with pytest.raises(RemoteProtocolError):
            owner.store.offer(signed(Identity.generate(), serial=3))
        owner.save()
    with pytest.raises(ConfigError, match="at most 1024"):
        run("revoke", folder, PEER)
