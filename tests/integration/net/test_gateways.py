"""Real peers behind a proxy, NAT and firewalls, each in its own network namespace."""

from __future__ import annotations

import socket
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from benchmarks.support.namespaces import Namespaces
from tests.support.net.gateway_run import GatewayRun
from tests.support.net.tinyproxy import PORT, require_network_tools, tinyproxy

pytestmark = [pytest.mark.integration, pytest.mark.timeout(900), pytest.mark.slow]

HOSTS = {"founder": 0, "standby-1": 1, "learner-1": 2, "learner-2": 3, "tool": 2, "boot-a": 4, "boot-b": 4}
ROUTER = 4


@pytest.fixture
def run(tmp_path: Path) -> Iterator[GatewayRun]:
    require_network_tools()
    with Namespaces(5) as network, closing(GatewayRun(tmp_path, network, HOSTS)) as started:
        yield started


def test_hosts_behind_a_proxy_and_nat_train_and_follow_a_failover(run: GatewayRun) -> None:
    network = run.network
    run.proxies[2] = f"http://user:hunter2@{network.place_behind(2, ROUTER, nat=False)}:{PORT}"
    network.place_behind(3, ROUTER, nat=True)
    with tinyproxy(network, ROUTER, run.root, "Allow 192.168.2.2", "BasicAuth user hunter2"):
        run.start_founder(*network.flags(0), "--no-port-mapping")
        run.start_standby(1)
        run.start_learner(1, "--pace", "100")
        run.start_learner(2, "--pace", "100", "--no-elector")
        run.wait(lambda: len(run.election("standby-1").get("roster", ())) == 3, "three electors")
        for learner in (1, 2):
            run.wait_merged(learner, "founder")
        assert "ready to take over" in run.tool("status", "--verbose")
        assert "bootstrap answers, trying" not in run.log("learner-1")
        term = run.election("founder")["term"]
        run.founder.kill()
        for learner in (1, 2):
            run.wait_merged(learner, "standby-1", after_term=term)
    assert run.log("learner-1").count("connecting through the proxy") == 1
    assert "hunter2" not in run.log("learner-1")


def test_behind_a_proxy_the_first_invite_outlives_the_founder_and_a_bootstrap(run: GatewayRun) -> None:
    network, public = run.network, run.network.address(ROUTER)
    for host in (2, 3):
        run.proxies[host] = f"http://{network.place_behind(host, ROUTER, nat=False)}:{PORT}"
    urls = f"http://{public}:7001,http://{public}:7003"
    flags = ("bootstrap", "--host", "0.0.0.0", "--announce", public, "--no-port-mapping", "--join", urls)
    first = run._start("boot-a", *flags, "--port", "7000", "--http-port", "7001", "--state-dir", str(run.root / "a"))
    second = run._start("boot-b", *flags, "--port", "7002", "--http-port", "7003", "--state-dir", str(run.root / "b"))
    with tinyproxy(network, ROUTER, run.root, "Allow 192.168.0.0/16"):
        run.start_founder(*network.flags(0), "--no-port-mapping", *(f"--bootstrap={url}" for url in urls.split(",")))
        run.start_standby(1)
        run.start_learner(1, "--pace", "300")
        run.wait(lambda: len(run.election("standby-1").get("roster", ())) == 3, "three electors")
        run.wait_merged(1, "founder")
        term = run.election("founder")["term"]
        run.founder.kill()
        first.kill()
        run.wait_merged(1, "standby-1", after_term=term)
        assert network.address(1) in run.tool("status", "--json")
        run.tool("export", "--to", str(run.root / "exported"))
        assert list((run.root / "exported").glob("*.safetensors"))
        run.start_learner(2, "--pace", "300", "--no-elector")
        run.wait_merged(2, "standby-1", after_term=term)
    assert "joining through" not in run.log("learner-2"), "it needed no contact"
    second.terminate()
    assert second.wait() == 0


def test_a_learner_keeps_its_contact_when_the_announced_address_is_private(run: GatewayRun) -> None:
    run.start_founder("--host", "0.0.0.0", "--announce", "192.168.9.9", "--port", "31340", "--no-port-mapping")
    assert "192.168.9.9:31340 is a private address" in run.log("founder")
    run.start_learner(1, "--pace", "100", "--contact", f"{run.network.address(0)}:31340")
    run.wait_merged(1, "founder")
    term = run.election("founder")["term"]
    run.founder.terminate()
    run.founder.wait()
    run.start_founder("--announce", "192.168.9.9")
    run.wait_merged(1, "founder", after_term=term)
    assert "listens on 127.0.0.1 only" not in run.log("founder")


def test_a_standby_counts_once_its_port_opens_and_serves_newcomers_without_a_syncer(run: GatewayRun) -> None:
    run.network.run(1, "iptables -A INPUT -i wan0 -p tcp --syn -j DROP")
    run.start_founder(*run.network.flags(0), "--no-port-mapping")
    run.start_standby(1)
    run.wait(lambda: "firewall" in run.log("standby-1"), "the standby's warning")
    assert not run.election("founder")["standbys"]
    assert "is unreachable and can't take over" in run.tool("status", "--verbose")
    run.network.run(1, "iptables -F INPUT")
    run.wait(lambda: bool(run.election("standby-1")["dialled"]), "the syncer to reach the standby")
    run.start_learner(2, "--pace", "100", "--no-elector")
    run.wait_merged(2, "standby-1")
    run.learners[2].kill()
    run.founder.kill()
    port = run.http_of(run.standby_dir(1)).rpartition(":")[2]
    run.start_learner(1, "--pace", "100", "--contact", f"{run.network.address(1)}:{port}")
    run.wait_training(1)
    assert run.election("standby-1")["role"] != "syncer"


@pytest.mark.parametrize("has_ipv6", [True, False])
def test_a_wildcard_host_listens_on_every_available_family(run: GatewayRun, has_ipv6: bool) -> None:
    with run.network.inside(0):
        Path("/proc/sys/net/ipv6/conf/all/disable_ipv6").write_text(str(int(not has_ipv6)))
    run.start_founder("--host", "::", "--announce", "localhost", "--port", "7000", "--dht-port", "7001")
    assert '"/dns/localhost/tcp/7001/' in run.log("founder")
    with run.network.inside(0):
        for host in ("127.0.0.1", "::1")[: 1 + has_ipv6]:
            for port in (7000, 7001):
                socket.create_connection((host, port)).close()
