"""Founders behind tunnels, mapped ports and routers, and what they say when nobody can reach them."""

import re
import shlex
from contextlib import closing

import pytest

from benchmarks.support.namespaces import Namespaces
from geo_diloco.runtime.wire.invite import Invite
from tests.support.forks import REPOSITORY
from tests.support.net.gateway_run import GatewayRun
from tests.support.net.sshd import running, sshd
from tests.support.net.tinyproxy import require_network_tools

pytestmark = [pytest.mark.integration, pytest.mark.timeout(900), pytest.mark.slow]

FOUNDER, ROUTER, SERVER, LEARNER, NEIGHBOUR = range(5)
HOSTS = {
    "founder": FOUNDER,
    "bootstrap": SERVER,
    "learner-1": LEARNER,
    "tool": LEARNER,
    "learner-2": FOUNDER,
    "learner-3": NEIGHBOUR,
}
INSIDE = f"192.168.{FOUNDER}.2"
OUTSIDE = Namespaces.address(ROUTER)


@pytest.fixture
def run(tmp_path):
    require_network_tools()
    with Namespaces(5) as network, closing(GatewayRun(tmp_path, network, HOSTS)) as started:
        network.place_behind(FOUNDER, ROUTER, nat=True)
        yield started


def forward(run, outside_port, inside_port):
    """Forward a port from outside only, as a router without NAT loopback does."""
    rule = f"PREROUTING -i wan0 -p tcp --dport {outside_port} -j DNAT --to-destination {INSIDE}:{inside_port}"
    run.network.run(ROUTER, f"iptables -t nat -A {rule}")


def test_the_guides_ssh_tunnel_carries_a_run(run):
    guide = (REPOSITORY / "docs/guides/networks.md").read_text().replace("\\\n", "")
    server = run.network.address(SERVER)
    (setting,) = set(re.findall(r"GatewayPorts clientspecified", guide))
    (tunnel,) = re.findall(r"^ssh (-N .*USER@SERVER)", guide, re.M)
    (flags,) = re.findall(r"^geo-diloco start run.toml (--host 127.0.0.1 --announce SERVER:\d+)", guide, re.M)
    with sshd(run.network, SERVER, run.root, setting) as login:
        command = ["ssh", *login, *shlex.split(tunnel.replace("USER@SERVER", f"root@{server}"))]
        with running(run.network, FOUNDER, command, 31340, listener=SERVER):
            run.start_founder(*flags.replace("SERVER", server).split())
            run.start_learner(1)
            run.wait_merged(1, "founder")
    invite = Invite.parse(run.invite)
    assert invite.contacts == (f"{server}:31340",)
    assert not invite.all_bootstraps
    assert "warning" not in run.log("founder")
    assert "no bootstrap answers" not in run.log("learner-1")


def test_a_container_announces_the_outside_ports(run):
    forward(run, 40001, 31340)
    forward(run, 40002, 31341)
    dht = "--dht-port", "31341", "--dht-announce", "40002", "--no-port-mapping"
    run.start_founder("--host", "0.0.0.0", "--announce", f"{OUTSIDE}:40001", *dht)
    invite = Invite.parse(run.invite)
    assert invite.contacts == (f"{OUTSIDE}:40001",)
    assert [each.partition("/p2p")[0] for each in invite.all_bootstraps] == [f"/ip4/{OUTSIDE}/tcp/40002"]
    run.start_learner(1)
    run.wait_merged(1, "founder")
    assert "no bootstrap answers" not in run.log("learner-1")


def test_the_founders_machine_and_its_neighbour_need_no_nat_loopback(run):
    run.network.place_behind(NEIGHBOUR, ROUTER, nat=True)
    forward(run, 31340, 31340)
    run.start_founder("--host", "0.0.0.0", "--announce", OUTSIDE, "--no-port-mapping")
    for number in (1, 2, 3):
        run.start_learner(number)
    for number in (1, 2, 3):
        run.wait_merged(number, "founder")
        assert "may be over" not in run.log(f"learner-{number}")


def test_start_warns_until_the_port_is_forwarded(run):
    _, printed = run.start_bootstrap()
    run.start_founder(
        "--host", "0.0.0.0", "--announce", OUTSIDE, "--no-port-mapping", "--bootstrap", printed["urls"][0]
    )
    run.wait(lambda: "warning (inbound-port-closed)" in run.log("founder"), "the warning")
    assert "--relay ADDRESS" in run.log("founder")
    run.founder.terminate()
    run.founder.wait()
    forward(run, 31340, 31340)
    run.start_founder()
    run.start_learner(1)
    run.wait_merged(1, "founder")
    assert run.log("founder").count("warning (inbound") == 1


def test_a_path_that_drops_large_packets_is_named_and_the_remedy_works(run):
    forward(run, 31340, 31340)
    run.network.run(ROUTER, "iptables -A FORWARD -m length --length 1421:65535 -j DROP")
    run.start_founder("--host", "0.0.0.0", "--announce", OUTSIDE, "--no-port-mapping")
    run.start_learner(1)
    assert "syncer-path-stalled" in run.tool("doctor", "--json", status=1)
    remedy = run.wait(lambda: re.search(r"`sudo (ip link set DEVICE mtu \d+)`", run.log("learner-1")), "the remedy")
    assert "may be over" not in run.log("learner-1")
    run.network.run(LEARNER, remedy[1].replace("DEVICE", "wan0"))
    run.wait_merged(1, "founder")
