"""What commands and API calls do on a machine without hivemind."""

from __future__ import annotations

import asyncio
import sys
from dataclasses import replace
from pathlib import Path

import pytest

import geo_diloco
from benchmarks.parts.commands import app as parts
from geo_diloco.cli.app import app
from geo_diloco.common.machine_settings import UNSUPERVISED_VARIABLE
from geo_diloco.config import PeerConfig
from geo_diloco.errors import DirectoryError
from geo_diloco.manifest import RunId
from geo_diloco.node.addresses.settings import uses_dht
from geo_diloco.runtime.discovery import availability
from geo_diloco.runtime.wire.invite import Invite
from geo_diloco.tools.admin import status
from geo_diloco.tools.doctor.diagnose import check_network
from geo_diloco.tools.doctor.probes import Prober
from tests.support.ports import free_port

DHT_ONLY = Invite(run=RunId("ab" * 20), bootstraps=("/unix/none/p2p/Qm",))
PARTS = ("overhead", "memory", "kill", "failover", "quality", "codec", "syncer", "donor")


@pytest.fixture(autouse=True)
def _without_hivemind(monkeypatch, tmp_path):
    monkeypatch.setitem(sys.modules, "hivemind", None)
    monkeypatch.setenv(UNSUPERVISED_VARIABLE, "1")  # a child of `join` would have hivemind
    monkeypatch.setattr(availability, "IS_SUPPORTED", True)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.chdir(tmp_path)


def call(command: str, invite: Invite = DHT_ONLY) -> None:
    program = parts if command in PARTS else app
    program(command.replace("INVITE", invite.to_string()).split(), standalone_mode=False)


@pytest.mark.parametrize(("is_supported", "remedy"), [(True, "pip install hivemind=="), (False, "WSL2")])
@pytest.mark.parametrize(
    "command",
    [
        *("bootstrap", "bootstrap --http-port 0 --join http://127.0.0.1:1", "demo"),
        *("bench star", "bench fleet f", *PARTS),
    ],
)
def test_a_command_that_needs_the_dht_refuses_before_it_writes(command, is_supported, remedy, monkeypatch, tmp_path):
    monkeypatch.setattr(availability, "IS_SUPPORTED", is_supported)
    with pytest.raises(DirectoryError, match=remedy):
        call(command)
    assert not any(tmp_path.iterdir())


def test_a_peer_does_without_the_dht():
    assert not uses_dht(PeerConfig(dht_host="0.0.0.0"))


def test_windows_runs_no_standby_outside_a_group(monkeypatch, tmp_path):
    monkeypatch.setattr(availability, "IS_SUPPORTED", False)
    with pytest.raises(DirectoryError, match="WSL2"):
        call("join INVITE --announce 127.0.0.1")
    with pytest.raises(DirectoryError, match="without --announce"):
        geo_diloco.join(DHT_ONLY, PeerConfig(announce="127.0.0.1"))
    assert not any(tmp_path.iterdir())


@pytest.mark.parametrize("command", ["join INVITE --no-train", "status INVITE", "export INVITE --to model"])
def test_an_invite_with_only_dht_addresses_needs_a_contact(command):
    with pytest.raises(DirectoryError, match=r"hivemind is not installed.*--contact"):
        call(command)


def test_status_blames_the_dead_contact_and_no_bootstrap(monkeypatch):
    monkeypatch.setattr(status, "LIMIT_S", 0.1)
    address = f"127.0.0.1:{free_port()}"
    with pytest.raises(DirectoryError, match=f"no status of run [ab]+ in 0 s: .*{address}"):
        call("status INVITE", replace(DHT_ONLY, contacts=(address,)))


def test_doctor_reports_what_needs_the_dht(monkeypatch, tmp_path):
    monkeypatch.setattr(availability, "IS_SUPPORTED", False)
    config = PeerConfig(announce="127.0.0.1")
    results, _ = asyncio.run(check_network(Prober(10), DHT_ONLY, config, tmp_path, trains=True))
    fixes = {each.code: each.fix for each in results if each.code}
    assert set(fixes) == {"syncer-down", "inbound-needs-dht"}
    assert all("WSL2" in fix for fix in fixes.values())


def test_doctor_lets_a_groups_standby_do_without_the_dht(monkeypatch, tmp_path):
    monkeypatch.setattr(availability, "IS_SUPPORTED", False)
    config = PeerConfig(announce="127.0.0.1", port=free_port())
    results, _ = asyncio.run(check_network(Prober(10), None, config, tmp_path, trains=True, is_group=True))
    assert "inbound" in {each.check for each in results}
    assert "inbound-needs-dht" not in {each.code for each in results}


def test_a_broken_package_counts_as_installed_but_a_bare_folder_does_not(monkeypatch, tmp_path):
    monkeypatch.delitem(sys.modules, "hivemind")
    (tmp_path / "hivemind").mkdir()
    monkeypatch.setattr(sys, "path", [str(tmp_path)])
    assert not availability.has_dht()
    (tmp_path / "hivemind" / "__init__.py").write_text("raise ImportError")
    assert availability.has_dht()


def test_the_remedy_names_the_pinned_version():
    project = Path(__file__).parents[4] / "pyproject.toml"
    assert f"{availability.REQUIREMENT}; sys_platform != 'win32'" in project.read_text("utf-8")
