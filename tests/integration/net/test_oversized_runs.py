"""Every way to use an invite refuses an oversized run before it downloads the weights."""

from __future__ import annotations

from pathlib import Path

import pytest

import geo_diloco
from geo_diloco.config import PeerConfig
from geo_diloco.errors import ResourceError
from geo_diloco.models import config_limits
from geo_diloco.node import export
from geo_diloco.node.api.standby import Standby
from geo_diloco.node.resources import preflight
from geo_diloco.runtime.wire.invite import Invite
from tests.fixtures.generate import MANIFEST

pytestmark = [pytest.mark.integration, pytest.mark.slow, pytest.mark.timeout(300)]


def test_joining_and_exporting_check_the_limits(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "run.toml").write_text(MANIFEST)
    with geo_diloco.found(tmp_path / "run.toml", run_dir=tmp_path / "founder", port=0) as founder:
        monkeypatch.setattr(config_limits, "LAYERS_MAX", 0)  # no founder builds a model above the real limit
        invite = Invite.parse(founder.invite)
        with geo_diloco.join(founder.invite, run_dir=tmp_path / "learner") as peer:
            for action in (
                peer.prepare,
                peer.build_model,
                peer.follow,
                lambda: Standby(invite, PeerConfig(run_dir=tmp_path / "standby", announce="127.0.0.1")),
                lambda: export(invite, tmp_path / "model"),
            ):
                with pytest.raises(ResourceError, match="model is too large"):
                    action()
        assert {path.parts[-3] for path in tmp_path.glob("*/blobs/*")} == {"founder"}

        monkeypatch.setitem(preflight.ASSET_BYTES_MAX, "", -1)
        with pytest.raises(ResourceError, match="assets"):
            geo_diloco.join(founder.invite, run_dir=tmp_path / "learner")
        with geo_diloco.join(founder.invite, run_dir=tmp_path / "learner", resource_check=False) as peer:
            assert peer.build_model().config.num_hidden_layers > 0
