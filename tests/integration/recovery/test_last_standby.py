"""A standby that is the only peer left resumes the run from its own folder."""

from __future__ import annotations

import pytest

import geo_diloco
from geo_diloco.config import PeerConfig
from geo_diloco.node.api.standby import Standby
from geo_diloco.node.startup import join
from geo_diloco.runtime.wire.invite import Invite
from tests.support.node.backed_up import steps, train
from tests.support.owner import STEADY_MANIFEST, until

pytestmark = [pytest.mark.integration, pytest.mark.paced]


@pytest.mark.slow
def test_the_last_standby_restarts_without_the_founder(tmp_path, monkeypatch):
    monkeypatch.setattr(join, "ALONE_S", 2.0)
    (tmp_path / "run.toml").write_text(STEADY_MANIFEST)
    config = PeerConfig(run_dir=tmp_path / "standby", announce="127.0.0.1", port=0)
    with geo_diloco.found(tmp_path / "run.toml", run_dir=tmp_path / "founder") as founder:
        invite = founder.invite
        with Standby(Invite.parse(invite), config) as standby:
            until(lambda: founder.status()["election"]["standbys"])
            founder.close()
            until(lambda: standby.serves)
    with Standby(Invite.parse(invite), config) as standby:
        until(lambda: standby.serves)
        settings = {"contacts": standby.info.http, "pace_ms": 50, "elector": False}
        with geo_diloco.join(invite, run_dir=tmp_path / "learner", **settings) as peer:
            train(steps(peer), standby, 2)
