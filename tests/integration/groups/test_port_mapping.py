"""Map a group's ports at miniupnpd. The owner, the router and a member are network namespaces."""

import shutil
import subprocess

import pytest

from benchmarks.support.namespaces import Namespaces
from geo_diloco.runtime.net import port_mapping
from tests.journeys import checks
from tests.journeys.group import FinetuneRun
from tests.support.net.tinyproxy import require_network_tools
from tests.support.small_group import FIRST, base_of, with_machines

pytestmark = [pytest.mark.integration, pytest.mark.slow]

OWNER, ROUTER, MEMBER = range(3)
PUBLIC = "11.22.33"
"""Only these namespaces route it. The ranges for documentation count as private."""


class Home:
    def __init__(self, network, run):
        self.network = network
        self.run = run
        network.place_behind(OWNER, ROUTER, nat=False)
        network.run(
            ROUTER,
            "iptables -F FORWARD",
            f"ip link add name outside up type veth peer name outside netns {network.path(MEMBER)}",
            *(f"iptables-legacy -t nat -N {chain}" for chain in ("MINIUPNPD", "MINIUPNPD-POSTROUTING")),
            "iptables-legacy -N MINIUPNPD",
            "iptables-legacy -t nat -A PREROUTING -i outside -j MINIUPNPD",
        )

    def start_router(self, prefix=PUBLIC, rule="allow"):
        self.network.run(ROUTER, f"ip addr add {prefix}.1/24 dev outside")
        self.network.run(MEMBER, f"ip addr add {prefix}.2/24 dev outside", "ip link set outside up")
        config = self.run.root / "miniupnpd.conf"
        settings = "ext_ifname=outside", f"listening_ip=lan{OWNER}", "enable_natpmp=no", "secure_mode=yes"
        uuid = "uuid=3d3cec3a-8cf0-11e0-98ee-001a6bd2d07b"
        config.write_text("\n".join([*settings, uuid, f"{rule} 1024-65535 192.168.0.0/16 1024-65535\n"]))
        with self.network.inside(ROUTER):
            self.run.launch("router", "miniupnpd", "-d", "-f", config, "-P", self.run.root / "miniupnpd.pid")
        self.run.wait(lambda: "HTTP listening" in self.run.log("router"), "the router")

    def mappings(self):
        with self.network.inside(ROUTER):
            return subprocess.check_output(["iptables-legacy", "-t", "nat", "-S", "MINIUPNPD"]).count(b"DNAT")

    def refusal(self):
        self.run.begin("create", "group", "create", "lab", "--port-mapping")
        assert self.run.ended("create") == 2
        assert not list(self.run.state_of(self.run.owner).glob("groups/*/group.json"))
        return self.run.log("create")


@pytest.fixture
def home(tmp_path):
    require_network_tools()
    if not shutil.which("miniupnpd"):
        pytest.skip("needs miniupnpd")

    def inside(name):
        return network.inside(MEMBER if name == "learner1" else OWNER)

    with Namespaces(3) as network, FinetuneRun(tmp_path, with_machines(2), base_of(FIRST), inside) as run:
        yield Home(network, run)


@pytest.mark.paced
def test_a_member_trains_through_ports_that_are_mapped_only_meanwhile(home):
    run = home.run
    home.start_router()
    run.create("--port-mapping")
    assert home.mappings() == 0
    run.start_member(*run.member_names)
    run.wait_waiting(run.member_names)
    run.finetune("model")
    run.wait_ready(run.learners)
    assert home.mappings() == 2
    run.reach_midway()
    run.finish()
    assert home.mappings() == 0
    assert run.members()["learner1"]["tokens"] > 0
    checks.no_traceback(run)

    home.network.run(ROUTER, "ip addr flush dev outside", f"ip addr add {PUBLIC}.9/24 dev outside")
    run.begin("moved", *run.arguments, "--to", "other")
    assert run.ended("moved") == 2
    assert "group create lab --port-mapping" in run.log("moved")
    earlier = run.invite
    run.create("--port-mapping")
    assert run.invite != earlier


def test_a_mapping_that_the_router_forgets_is_renewed(home, monkeypatch):
    home.start_router()
    monkeypatch.setattr(port_mapping, "LEASE_S", 3)
    warnings = []
    with home.network.inside(OWNER), port_mapping.UpnpRouter().forwarding([31342], warnings.append):
        home.network.run(ROUTER, "iptables-legacy -t nat -F MINIUPNPD")
        home.run.wait(home.mappings, "the renewal")
    assert home.mappings() == 0
    assert not warnings


def test_a_refusal_names_the_relay(home):
    home.start_router(rule="deny")
    output = home.refusal()
    assert "refuses to forward port 31342" in output
    assert "--relay" in output


@pytest.mark.parametrize("prefix", ["100.64.0", "192.168.77"])
def test_a_private_outside_address_is_reported(home, prefix):
    home.start_router(prefix)
    assert "private" in home.refusal()


def test_a_router_without_upnp_is_reported(home):
    assert "no router answers UPnP" in home.refusal()
