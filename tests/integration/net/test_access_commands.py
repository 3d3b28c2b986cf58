"""The owner's access commands against real peers."""

from __future__ import annotations

import asyncio
import dataclasses
from pathlib import Path

import pytest

import geo_diloco
from geo_diloco.cli.monitor.status_text import status_text
from geo_diloco.errors import ConfigError, RefusedError
from geo_diloco.node import fetch_status, hand_over, reform, replay
from geo_diloco.node.handlers import policy
from geo_diloco.node.roles import base
from geo_diloco.node.services import compaction
from geo_diloco.protocol.access import REVOKED_MAX
from geo_diloco.protocol.amendments import policy_of
from geo_diloco.runtime.net import signing
from geo_diloco.runtime.storage.chain import read_base
from geo_diloco.tools.admin.access import publisher
from geo_diloco.tools.admin.access.folder import OwnerFolder, owner_folder
from tests.support.owner import Owner, roster, until

pytestmark = [pytest.mark.integration, pytest.mark.slow, pytest.mark.timeout(400)]


@pytest.fixture
def owner(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Owner:
    monkeypatch.setattr(signing, "SECOND_OPINION_S", 0.5)
    return Owner(tmp_path)


def test_revocation_and_rotation_outlast_the_founder(owner: Owner) -> None:
    def revoke_learner() -> None:
        status = founder.status()
        peer = status["learners"][0]["peer"]
        prefix = peer[:8]
        assert f"learner, invite 'Zoë': {status['names'][peer]} ({prefix})" in status_text(status)
        result = owner("revoke", prefix)
        assert result["state"] == "durable" and "new identity" in result["notes"][0]

    with owner.found() as founder, owner.standby(founder.invite, "standby") as standby:
        guest = owner("invite", "--name", "Zoë", "--expires", "7d")["invite"]
        with pytest.raises(RefusedError, match="revoked"):
            owner.train(guest, "learner", revoke_learner)
        assert [each["has_left"] for each in founder.status()["learners"]] == [True]
        until(lambda: founder.status()["election"]["standbys"])
        rotated = owner("rotate-token")
        assert [each["peer"] for each in rotated["kept"]] == [standby.info.peer]
        viewer = owner("invite", "--role", "viewer")["invite"]
        assert fetch_status(viewer)["access"]["generation"] == 1
        owner("revoke", "viewer-1")
        founder.close()
        until(lambda: standby.serves)

        contacts = [standby.info.http]
        for invite, reason in ((founder.invite, "rotated"), (guest, "rotated"), (viewer, "revoked")):
            with pytest.raises(RefusedError, match=reason):
                fetch_status(invite, contacts=contacts)
        fresh = owner("invite")["invite"]
        with pytest.raises(RefusedError, match="revoked"):
            owner.train(fresh, "learner")
        assert owner("pardon", owner("access")["revoked_peers"][0][:8])["state"] == "durable"
        with pytest.raises(RefusedError, match="revoked"):
            owner.train(fresh, "learner", lambda: owner("revoke", "learner-1"))
        assert standby.status()["access"]["serial"] == 5
        with pytest.raises(ConfigError, match="nobody can take over"):
            owner("revoke", standby.info.peer[:8])
        assert fetch_status(rotated["invite"], contacts=contacts)["peer"] == standby.info.peer
    assert replay(owner.root / "standby/tape.jsonl").divergence is None


@pytest.mark.parametrize("how", ["revoked", "expiring"])
def test_the_run_survives_losing_its_syncer_and_majority(
    owner: Owner, how: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    with owner.found() as founder:
        invite = owner("invite", "--role", "standby", "--name", "lab", "--expires", "1h")["invite"]
        with owner.standby(invite, "one") as one, owner.standby(invite, "two") as two:
            until(lambda: len(roster(founder)) == 3)
            hand_over(owner.folder)
            until(lambda: any(each.serves and len(each.status()["election"]["standbys"]) == 2 for each in (one, two)))
            if how == "revoked":
                assert owner("revoke", "lab")["state"] == "durable"
                until(lambda: isinstance(one.failure, RefusedError) and isinstance(two.failure, RefusedError))
            else:
                monkeypatch.setattr(policy, "EXPIRY_MARGIN_S", 7200)
            until(lambda: founder.serves and roster(founder) == [founder.info.peer])
    assert replay(owner.folder / "tape.jsonl").divergence is None


def test_a_forced_revocation_outlasts_a_reform(owner: Owner, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(publisher, "DURABLE_S", 1.0)
    # A syncer that is willing hands over even now, if it gets there before its links close.
    monkeypatch.setattr(policy.PolicyHandler, "_hand_over_if_withdrawn", lambda self: None)
    with owner.found() as founder, owner.standby(founder.invite, "standby") as standby:
        until(lambda: founder.status()["election"]["standbys"])
        hand_over(owner.folder)
        until(lambda: standby.serves and roster(founder) == [standby.info.peer])
        assert owner("revoke", standby.info.peer, "--force")["state"] == "sent"
        until(lambda: standby.failure and not founder.status()["served_by"])
        reform(str(owner.folder), ["all-live"], confirm=lambda text: True)  # the revoked peer still listens
        until(lambda: founder.serves and founder.status()["amended"])
        assert roster(founder) == [founder.info.peer] and founder.status()["access"]["revoked"] == 1


@pytest.mark.usefixtures("direct_peers")
def test_a_full_policy_outlasts_compaction(owner: Owner, monkeypatch: pytest.MonkeyPatch) -> None:
    async def fill(folder: OwnerFolder) -> str:
        peers = tuple(f"{number:064x}" for number in range(REVOKED_MAX))
        async with publisher.publishing(folder) as sender:
            return await sender.publish(dataclasses.replace(folder.policy, revoked_peers=peers))

    def is_in_base() -> bool:
        stored = read_base(owner.folder / "chain.jsonl", founder.info.run)
        return stored is not None and policy_of(stored.base.position.amended) is not None

    monkeypatch.setattr(base, "ENTRIES_KEPT", 0)
    monkeypatch.setattr(compaction, "COMPACT_FROM", 0)
    monkeypatch.setattr("geo_diloco.runtime.storage.snapshots.SAVE_EVERY_COMMITS", 1)
    with owner.found() as founder, owner_folder(owner.folder) as folder:
        assert asyncio.run(fill(folder)) == "durable"
        until(lambda: owner.train(founder.info.learner_invite, "learner") or is_in_base())
    (owner.folder / "access.json").unlink()
    with geo_diloco.found(owner.folder, port=0) as founder:
        until(lambda: founder.status()["access"]["revoked"] == REVOKED_MAX)
    assert [replay(owner.root / name / "tape.jsonl").divergence for name in ("founder", "learner")] == [None, None]
