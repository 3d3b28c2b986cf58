"""Stage faults around a real bootstrap and founder in network namespaces. Each must give exactly its own finding."""

from __future__ import annotations

import asyncio
import json
import os
import socket
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

import geo_diloco
from benchmarks.support.namespaces import Namespaces
from geo_diloco.config import peer_config_from
from geo_diloco.node import hand_over
from geo_diloco.node.api.standby import Standby
from geo_diloco.node.resources.disk import sparing_text
from geo_diloco.runtime.wire.invite import Invite
from geo_diloco.tools.doctor import bootstraps, probes
from geo_diloco.tools.doctor.capacity import check_capacity
from geo_diloco.tools.doctor.diagnose import check_network
from geo_diloco.tools.doctor.probes import ProbeLoop, Prober
from geo_diloco.tools.doctor.report import CheckResult
from tests.fixtures.generate import MANIFEST
from tests.support.forks import FORK_CHILDREN, PYTHON
from tests.support.net.tinyproxy import PORT, require_network_tools, tinyproxy
from tests.support.owner import Owner, until
from tests.support.peers import Peers

pytestmark = [pytest.mark.integration, pytest.mark.slow, pytest.mark.xdist_group("doctor")]

BOOTSTRAP, FOUNDER, USER, ROUTER, HOME = range(5)
ip = Namespaces.address
URL = f"http://{ip(BOOTSTRAP)}:31331"
PUBLIC = {"host": "0.0.0.0", "port_mapping": False}


class Stage:
    invite: str
    maddr: str

    def __init__(self, network: Namespaces, root: Path) -> None:
        self.network, self.root, self.owner = network, root, Owner(root)

    @contextmanager
    def bootstrap(self, host: int) -> Iterator[str]:
        flags = ("--http-port", "31331", "--json", "--no-port-mapping", "--state-dir", self.root / f"bootstrap{host}")
        name = f"bootstrap{host}"
        with Peers(self.root) as peers:
            with self.network.inside(host):
                peers.start(name, "bootstrap", *self.network.flags(host), *flags)
            yield peers.wait_printed(name)["maddrs"][0]
            peers.stop(name)

    @contextmanager
    def found(self, root: Path, manifest: str = MANIFEST, **settings: Any) -> Iterator[Any]:
        (root / "run.toml").write_text(manifest)
        settings = PUBLIC | {"announce": ip(FOUNDER), "port": 31350, "bootstraps": [URL]} | settings
        with (
            self.network.inside(FOUNDER),
            geo_diloco.found(root / "run.toml", run_dir=root / "founder", **settings) as founder,
        ):
            yield founder

    @contextmanager
    def firewall(self, host: int, port: int, action: str = "DROP") -> Iterator[None]:
        self.network.run(host, f"iptables -A INPUT -i wan0 -p tcp --dport {port} -j {action}")
        try:
            yield
        finally:
            self.network.run(host, "iptables -F INPUT")

    def codes(self, invite: str | None, on: int = USER, **settings: Any) -> list[str]:
        """Run the network checks alone, which saves importing torch for each fault."""
        parsed, config = invite and Invite.parse(invite), peer_config_from(settings)
        with self.network.inside(on), asyncio.Runner(loop_factory=ProbeLoop) as runner:
            results, _ = runner.run(check_network(Prober(4), parsed, config, self.root / f"peer{on}", trains=True))
        print(*(each for each in results if each.code), sep="\n")
        self.details = {each.check: each.detail for each in results}
        self.fixes = {each.check: each.fix for each in results}
        self.passed = {each.check for each in results if each.state == "ok"}
        return [each.code for each in results if each.code]

    def command(self, *args: str, is_fork: bool = True) -> tuple[int, dict[str, Any]]:
        python = [PYTHON, FORK_CHILDREN] if is_fork else [os.path.normpath(PYTHON)]
        with self.network.inside(USER):
            command = [*python, "-m", "geo_diloco", "doctor", "--json", "--device", "cpu", *args]
            done = subprocess.run(command, stdout=subprocess.PIPE, text=True, start_new_session=True)
        print(done.stdout)
        return done.returncode, json.loads(done.stdout)


@pytest.fixture(scope="module")
def stage(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Stage]:
    require_network_tools()
    with Namespaces(5) as network, pytest.MonkeyPatch.context() as patch:
        for name in [each for each in os.environ if each.lower().endswith("_proxy")]:
            patch.delenv(name)
        patch.setattr("sys.executable", PYTHON)  # for the doctor's children; in `test_healthy` they start afresh
        network.place_behind(HOME, ROUTER, nat=True)
        stage = Stage(network, tmp_path_factory.mktemp("doctor"))
        with stage.bootstrap(BOOTSTRAP) as stage.maddr, stage.found(stage.root, port=31340) as founder:
            stage.invite = founder.invite
            yield stage


def test_healthy(stage: Stage, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("HOME", "XDG_STATE_HOME", "TMPDIR"):
        monkeypatch.setenv(name, str(tmp_path))
    status, report = stage.command(stage.invite, "--strict", "--volunteer", *stage.network.flags(USER), is_fork=False)
    assert (status, report["findings"]) == (0, [])
    assert {each["check"] for each in report["checks"] if each["state"] != "ok"} == {"dns", "proxy", "link"}
    assert not list(tmp_path.iterdir())
    assert stage.codes(stage.invite, HOME) == []
    assert stage.codes(None, bootstraps=[URL]) == [] and stage.passed == {"bootstrap", "clock"}


def test_too_little_memory(stage: Stage, tmp_path: Path) -> None:
    manifest = MANIFEST.replace("batch_size = 2,", "batch_size = 65536,").replace("= 256", "= 262144")
    with stage.found(tmp_path, manifest) as founder:
        status, report = stage.command(founder.invite, "--micro-batch", "65536", "--max-memory", "1500MB")
    (found,) = report["findings"]
    assert (status, found["code"]) == (1, "memory-low") and "--micro-batch" in found["fix"]


def test_limits_and_device(stage: Stage) -> None:
    manifest = json.loads((stage.owner.folder / "manifest.json").read_text())

    def results(**settings: str) -> dict[str, CheckResult]:
        config = peer_config_from({"device": "cpu"} | settings)
        canonical = json.dumps(manifest, separators=(",", ":"))
        return {each.check: each for each in check_capacity(config, canonical, stage.root, trains=True)}

    def codes(**settings: str) -> list[str]:
        return [each.code for each in results(**settings).values() if each.code]

    # The smallest model has room for one checkpoint, and `join` would train it. One of twice its size has none.
    room = f"{100_000 + sum(each['size'] for each in manifest['assets'])}B"
    disk = results(max_disk=room)["disk"]
    assert disk.state == "ok" and sparing_text(1) in disk.detail
    manifest["model"]["config"]["vocab_size"] *= 2
    assert codes(max_disk=room) == ["disk-low"]
    assert codes(max_disk=room, max_memory="100MB") == ["memory-low", "disk-low"]
    assert codes(device="cuda:99") == ["accelerator-unusable"]


def test_closed_ports(stage: Stage) -> None:
    with stage.firewall(USER, 31340):
        assert stage.codes(stage.invite, announce=ip(USER), **PUBLIC) == ["inbound-port-closed"]
    assert stage.codes(stage.invite, HOME, announce=ip(ROUTER), **PUBLIC) == ["inbound-port-closed"]
    with stage.firewall(FOUNDER, 31340):
        assert stage.codes(stage.invite) == ["syncer-port-closed"]
    with stage.firewall(BOOTSTRAP, 31330, "REJECT"):
        assert stage.codes(None, bootstraps=[URL]) == ["bootstrap-dht-closed"]


def test_own_address(stage: Stage) -> None:
    assert stage.codes(stage.invite, announce=ip(FOUNDER), **PUBLIC) == ["inbound-address-wrong"]
    assert stage.codes(stage.invite, HOME, announce=f"192.168.{HOME}.2", **PUBLIC) == ["inbound-address-wrong"]
    assert stage.codes(stage.invite, announce=ip(USER)) == ["inbound-loopback"]
    with stage.network.inside(USER), socket.create_server(("", 31340)):
        assert stage.codes(stage.invite, announce=ip(USER), **PUBLIC) == ["inbound-listen-failed"]
    forward = f"iptables -t nat -A PREROUTING -i wan0 -p tcp --dport 4000 -j DNAT --to 192.168.{HOME}.2:31340"
    stage.network.run(ROUTER, forward)
    assert stage.codes(stage.invite, HOME, announce=f"{ip(ROUTER)}:4000", **PUBLIC) == [] and "inbound" in stage.passed


def test_the_founder_announces_a_wrong_address(stage: Stage, tmp_path: Path) -> None:
    with stage.found(tmp_path, host=ip(FOUNDER), announce=ip(ROUTER)) as founder:
        assert stage.codes(founder.invite) == ["syncer-address-wrong"]
        assert stage.codes(founder.invite, contacts=[f"{ip(FOUNDER)}:31350"]) == ["syncer-address-wrong"]


def test_the_founder_listens_on_loopback(stage: Stage, tmp_path: Path) -> None:
    with stage.found(tmp_path, host="127.0.0.1") as founder:
        assert stage.codes(founder.invite) == ["syncer-down"]  # the invite leaves out the addresses that would tell
        assert "--host" in stage.fixes["syncer"]


def test_dead_bootstrap_and_dead_syncer(stage: Stage, tmp_path: Path) -> None:
    with stage.bootstrap(ROUTER) as maddr:
        both = [maddr, f"http://{ip(ROUTER)}:31331"]
        assert stage.codes(None, bootstraps=both) == []
    assert stage.codes(None, bootstraps=[maddr]) == ["bootstrap-down"]
    assert stage.codes(None, bootstraps=[maddr.replace(ip(ROUTER), ip(BOOTSTRAP))]) == ["bootstrap-mismatch"]
    with stage.found(tmp_path, bootstraps=[URL, *both]) as founder:
        invite = founder.invite
        assert stage.codes(invite) == ["bootstrap-down"]
    assert stage.codes(invite) == ["syncer-down", "bootstrap-down"]


@pytest.mark.parametrize("admission", ["open", "token"])
def test_invites(stage: Stage, tmp_path: Path, admission: str) -> None:
    owner = Owner(tmp_path)
    with stage.found(tmp_path, f'admission = "{admission}"\n{MANIFEST}') as founder:
        invite, short = owner("invite", "--name", "guest")["invite"], owner("invite", "--expires", "1s")["invite"]
        assert stage.codes(invite) == []
        assert stage.codes(owner("invite", "--role", "viewer")["invite"]) == ["invite-role"]
        assert stage.codes(replace(Invite.parse(founder.invite), token="wrong").to_string()) == ["invite-invalid"]
        owner("revoke", "guest")
        assert stage.codes(invite) == ["invite-revoked"]
        until(lambda: stage.codes(short) == ["invite-expired"])


def test_dns_clock_and_proxy(stage: Stage, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    assert stage.codes(None, bootstraps=["http://bootstrap.invalid:31331"]) == ["dns-failed"]
    with monkeypatch.context() as patch:
        for module in (probes, bootstraps):
            patch.setattr(module, "time", SimpleNamespace(time=lambda: time.time() + 600))
        assert stage.codes(None, bootstraps=[URL]) == ["clock-skew"]
    monkeypatch.setenv("HTTP_PROXY", f"http://127.0.0.1:{PORT}")
    assert stage.codes(stage.invite) == ["proxy-failed"]
    with tinyproxy(stage.network, USER, tmp_path, "BasicAuth me secret"):
        assert stage.codes(stage.invite) == ["proxy-failed"]
        monkeypatch.setenv("HTTP_PROXY", f"http://me:secret@127.0.0.1:{PORT}")
        assert stage.codes(stage.invite) == [] and {"proxy", "syncer"} <= stage.passed


def test_a_slow_link(stage: Stage, tmp_path: Path) -> None:
    with stage.found(tmp_path, MANIFEST.replace("= 256", "= 65536")) as founder:
        for _ in range(2):
            Owner(tmp_path).train(founder.invite, "learner")
        assert stage.codes(founder.invite) == []
        assert stage.codes(founder.invite, max_up="20kB/s") == ["link-slow"]
        stage.network.shape(USER, mbit_per_s=0.1)
        try:
            assert stage.codes(founder.invite) == ["link-slow"]
        finally:
            stage.network.shape(USER)
        # A server that stops with unsent data leaves its sockets to the garbage collector, which warns.
        until(lambda: ip(USER) not in subprocess.check_output(["ss", "-tn"], text=True))


def test_a_url_with_the_dht_port(stage: Stage) -> None:
    assert stage.codes(None, bootstraps=[url := URL.replace("31331", "31330")]) == ["bootstrap-mismatch"]
    assert stage.details["bootstrap"] == f"{url}: this is a DHT port, not an HTTP port"


def test_a_new_syncer_is_found(stage: Stage, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    settings = PUBLIC | {"announce": ip(ROUTER)}
    config = peer_config_from(settings | {"run_dir": stage.root / f"peer{ROUTER}"})
    with (
        stage.found(tmp_path, f'admission = "token"\n{MANIFEST}') as founder,
        stage.network.inside(ROUTER),
        Standby(Invite.parse(founder.invite), config) as standby,
    ):
        until(lambda: founder.status()["election"]["standbys"])
        assert stage.codes(founder.invite, ROUTER, **settings) == [] and "inbound" in stage.passed
        with stage.network.inside(FOUNDER):
            hand_over(tmp_path / "founder")
        until(lambda: standby.serves and (founder.status()["served_by"] or {}).get("peer") == standby.info.peer)
        monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "stranger"))  # no saved contacts
        invite = Invite.parse(founder.invite)

        def check(invite: Invite) -> None:
            assert stage.codes(invite.to_string(), HOME) == []
            assert stage.details["syncer"].startswith(f"{ip(ROUTER)}:31340 serves") and "invite" in stage.passed

        check(replace(invite, bootstrap_urls=()))  # the founder names its successor
        founder.close()
        check(invite)
        dht_only = replace(invite, bootstrap_urls=(), bootstraps=(stage.maddr, invite.bootstraps[-1]))
        check(dht_only)
        (tmp_path / "torch.py").write_text("raise ImportError('broken')")
        monkeypatch.syspath_prepend(tmp_path)
        assert stage.codes(dht_only.to_string()) == ["syncer-down"]
        assert stage.details["syncer"].endswith("the DHT could not be searched: ImportError: broken")
