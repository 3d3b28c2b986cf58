"""Real peers and commands in a private run, with role invites."""

from __future__ import annotations

import time
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch

import geo_diloco
from geo_diloco.config import PeerConfig
from geo_diloco.errors import RefusedError, TransferError
from geo_diloco.node import export, fetch_status, folder_status, hand_over
from geo_diloco.node.addresses.settings import read_ports
from geo_diloco.node.api.standby import Standby
from geo_diloco.node.folder.rundir import RunDir
from geo_diloco.runtime.net import signing
from geo_diloco.runtime.net.access import AccessControl
from geo_diloco.runtime.net.client import poll_status
from geo_diloco.runtime.wire.credentials import issue_grant
from geo_diloco.runtime.wire.identity import Identity
from geo_diloco.runtime.wire.invite import Invite
from tests.fixtures.generate import MANIFEST

pytestmark = [pytest.mark.integration, pytest.mark.slow, pytest.mark.paced]


def test_role_invites_from_joining_to_expiry(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    now = int(time.time())
    expiry = now + 3600
    monkeypatch.setitem(AccessControl.__init__.__kwdefaults__, "clock", lambda: now)
    monkeypatch.setattr(signing, "SECOND_OPINION_S", 0.5)
    (tmp_path / "run.toml").write_text('admission = "token"\n' + MANIFEST.replace("seconds = 3.0", "seconds = 10.0"))

    def invite(**terms: Any) -> Invite:
        full = Invite.parse(founder.invite)
        secret, grant = issue_grant(Identity.load_or_create(tmp_path / "founder/key.pem"), full.run, **terms)
        return replace(full, token="", secret=secret, grant=grant)

    def train(commits: int) -> None:
        goal = peer.status()["commits"] + commits
        while peer.status()["commits"] < goal:
            batch = next(batches)
            model(input_ids=batch, labels=batch).loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            learner.step(batch.numel())

    with (
        geo_diloco.found(tmp_path / "run.toml", run_dir=tmp_path / "founder", port=0) as founder,
        Standby(invite(role="standby"), PeerConfig(run_dir=tmp_path / "standby", announce="127.0.0.1", port=0)),
    ):
        for name in ("founder", "standby"):
            with pytest.raises(TransferError, match="401 this run is private"):
                poll_status(read_ports(RunDir(tmp_path / name)).url)
        public = Invite.parse((tmp_path / "founder/invite-learner.txt").read_text())
        config = PeerConfig(run_dir=tmp_path / "refused", announce="127.0.0.1", port=0)
        with pytest.raises(RefusedError, match="only a standby invite"), Standby(public, config):
            pass

        guest = invite(role="learner", expires=expiry).to_string()
        with (
            pytest.raises(RefusedError, match="expired"),
            geo_diloco.join(guest, run_dir=tmp_path / "learner", pace_ms=100, elector=False) as peer,
        ):
            model = peer.build_model()
            optimizer = torch.optim.AdamW(model.parameters())
            learner, batches = peer.learner(model, optimizer), iter(peer.data())
            train(4)
            assert folder_status(tmp_path / "learner")["commits"] >= 4
            assert (tmp_path / "learner/credential").stat().st_mode & 0o777 == 0o600
            while not founder.status()["election"]["standbys"]:
                train(1)
            assert "serves" in hand_over(tmp_path / "founder")
            train(2)
            now = expiry
            train(10_000)
        assert now == expiry

        assert fetch_status(invite(role="viewer"))["commits"] >= 6
        assert (export(invite(role="viewer"), tmp_path / "model") / "model.safetensors").exists()
        with pytest.raises(RefusedError, match="expired"):
            fetch_status(guest)
        with pytest.raises(RefusedError, match="expired"), geo_diloco.join(guest, run_dir=tmp_path / "late"):
            pass
