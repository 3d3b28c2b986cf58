"""What a learner that can be reached asks for is its standby's, and the standby is started as a person would."""

from __future__ import annotations

import io
from pathlib import Path

import pytest

from geo_diloco.common.observability import EventLog
from geo_diloco.config import PeerConfig, peer_config_from
from geo_diloco.node.api.sidecar import (
    LEARNER_ONLY_SETTINGS,
    RATES,
    SIZES,
    Sidecar,
    learner_settings,
    standby_settings,
)
from tests.support.node.invites import MADDR

CONFIG = peer_config_from(
    {
        "announce": "learner.example:31340",
        "host": "0.0.0.0",
        "port": 31340,
        "bootstraps": (MADDR,),
        "contacts": ("192.0.2.7:31340",),
        "device": "cuda",
        "save_every_s": 3.0,
        "pace_ms": 30,
        "keep_contributions": True,
        "elector": False,
        "data_dir": Path("texts"),
    }
)


def standbys(config: PeerConfig) -> PeerConfig:
    """What the standby's process makes of the settings that it is sent."""
    return peer_config_from(peer_config_from(standby_settings(config)).model_dump(mode="json", exclude_unset=True))


def test_the_standby_gets_what_was_said_about_being_reached_and_nothing_about_training() -> None:
    got = standbys(CONFIG)
    assert (got.announce, got.host, got.port, got.bootstraps) == ("learner.example:31340", "0.0.0.0", 31340, (MADDR,))
    assert (got.keep_contributions, got.elector, got.data_dir, got.threads) == (True, False, Path("texts"), 1)
    assert got.device == "cpu"
    assert not {"save_every_s", "pace_ms", "run_dir"} & got.model_fields_set


def test_what_was_not_said_is_left_to_the_standby() -> None:
    assert standbys(peer_config_from({"announce": "learner.example"})).model_fields_set == {
        "announce",
        "threads",
        "device",
        "metrics",
    }


@pytest.mark.parametrize("name", sorted(set(PeerConfig.model_fields) - LEARNER_ONLY_SETTINGS))
def test_every_setting_that_is_not_about_training_gets_there(name: str) -> None:
    said = {
        "volunteer": True,
        "announce": "learner.example:31340",
        "host": "0.0.0.0",
        "port": 1,
        "name": "ada",
        "dht_host": "0.0.0.0",
        "dht_port": 2,
        "dht_announce": "40002",
        "relay": f"relay://{'s' * 32}@relay.example:31331",
        "bootstraps": (MADDR,),
        "contacts": ("192.0.2.7:31340",),
        "data_dir": Path("texts"),
        "elector": False,
        "keep_contributions": True,
        "max_up": "10mbit",
        "max_down": "1.2MB/s",
        "quota": "50GB/day",
        "mirror": False,
        "backup": "s3://bucket/run",
        "backup_every": "1h",
        "publish": "s3://bucket/public",
        "public_url": "https://downloads.example/run",
        "congestion": "cubic",
        "log_level": "debug",
        "allow_private_urls": True,
        "follow_links": True,
        "resource_check": False,
        "port_mapping": False,
        "keep_history": True,
        "max_memory": "10GB",
        "max_disk": "10GB",
        "leave_within": "2m",
    }
    config = peer_config_from({name: said[name]})
    wanted = (
        getattr(config, name) - (getattr(learner_settings(config), name)) if name in SIZES else getattr(config, name)
    )
    assert getattr(standbys(config), name) == (wanted // 2 if name in RATES else wanted)


def test_a_limit_on_the_line_is_one_for_learner_and_standby_together() -> None:
    config = peer_config_from(
        {"announce": "learner.example", "max_up": "10mbit", "max_down": "64kbit", "mirror": False}
    )
    one, other = learner_settings(config), standbys(config)
    assert one.max_up + other.max_up == config.max_up == 1_250_000
    assert (one.max_down, other.max_down) == (8_000, 8_000), "no less than anybody may set"
    assert not other.mirror, "whose owner wants no mirror has none"


def test_the_learner_dials_out_only_and_leaves_the_vote_to_the_standby() -> None:
    own = learner_settings(CONFIG)
    assert (own.announce, own.host, own.dht_host, own.elector) == ("", "127.0.0.1", "127.0.0.1", False)
    assert (own.device, own.save_every_s, own.pace_ms) == ("cuda", 3.0, 30)
    assert (own.data_dir, own.bootstraps) == (Path("texts"), (MADDR,))
    assert own.contacts == CONFIG.contacts


def test_the_learner_repeats_what_its_standby_says_about_the_relay_a_takeover_and_backups(tmp_path, monkeypatch):
    monkeypatch.setattr(Sidecar, "_supervise", lambda *_: None)
    shown = io.StringIO()
    sidecar = Sidecar(None, tmp_path, CONFIG, EventLog(stream=shown))
    for line in ("relay: accepting", "run: 3% done", "relay: refused", "syncer: it took over", "backup: saved"):
        sidecar._repeat(line)
    assert shown.getvalue().splitlines()[2:] == [
        "standby's relay: accepting",
        "standby's relay: refused",
        "standby: it took over",
        "standby: saved",
    ]
