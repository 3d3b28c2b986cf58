"""Runs whose only open port is their bootstrap's. Every other machine is behind a router that admits nothing."""

import re
from contextlib import ExitStack, closing

import pytest

from benchmarks.support.namespaces import Namespaces
from geo_diloco.runtime.wire.invite import Invite
from tests.support.net.gateway_run import GatewayRun
from tests.support.net.tinyproxy import PORT, require_network_tools, tinyproxy
from tests.support.tiers import weekly

pytestmark = [pytest.mark.integration, pytest.mark.timeout(900), pytest.mark.slow]


@pytest.fixture
def make_run(tmp_path):
    """Return a function that puts each named machine behind its own router, except for those in `public`."""
    require_network_tools()
    with ExitStack() as stack:

        def make(*names, public=()):
            hosts = {name: number for number, name in enumerate(("bootstrap", *names, *public))}
            network = stack.enter_context(Namespaces(len(hosts) + len(names)))
            run = stack.enter_context(closing(GatewayRun(tmp_path, network, hosts)))
            run.routers = {name: len(hosts) + number for number, name in enumerate(names)}
            for name, router in run.routers.items():
                network.place_behind(hosts[name], router, nat=True)
                network.run(
                    router,
                    "iptables -A INPUT -i wan0 -m conntrack --ctstate NEW -j DROP",
                    "iptables -A FORWARD -i wan0 -m conntrack --ctstate NEW -j DROP",
                )
            run.bootstrap, printed = run.start_bootstrap("--relay")
            run.relay = printed["relay"]
            return run

        yield make


def restart_relay(run):
    run.bootstrap.kill()
    run.bootstrap.wait()
    run.bootstrap, printed = run.start_bootstrap("--relay")
    assert printed["relay"] == run.relay


def wait_all_merged(run, syncer):
    """Wait until the syncer has merged new work of every learner."""
    seq = run.wait_status_of(run.root / syncer)["seq"]
    for learner in run.learners:
        run.wait_merged(learner, syncer, after_seq=seq + 2)


@pytest.mark.parametrize(("num_standbys", "num_learners"), [(1, 1), *weekly((2, 3))])
def test_a_run_behind_routers_survives_its_founder_and_a_restart_of_the_relay(make_run, num_standbys, num_learners):
    standbys = range(1, num_standbys + 1)
    learners = range(1, num_learners + 1)
    run = make_run("founder", *(f"standby-{n}" for n in standbys), *(f"learner-{n}" for n in learners), "tool")
    run.start_founder("--relay", run.relay)
    for number in standbys:
        run.start_standby(number, "--relay", run.relay)
    for number in learners:
        run.start_learner(number, "--pace", "200")
    run.wait(lambda: len(run.election("standby-1").get("roster", ())) == 3, "three electors")
    run.wait(lambda: len(run.election("founder")["standbys"]) == num_standbys, "the standbys")
    wait_all_merged(run, "founder")
    status = run.tool("status")
    assert status.count(", relayed") == num_learners
    assert re.search(rf"behind a relay: .*standby \S+ \({run.peer_of('standby-1')[:8]}\)", status)

    term = run.election("founder")["term"]
    run.founder.kill()
    run.wait_successor(run.root / "founder", term)
    syncer = run.wait_syncer()[0].name
    wait_all_merged(run, syncer)
    assert re.search(rf"behind a relay: .*syncer \S+ \({run.peer_of(syncer)[:8]}\)", run.tool("status"))
    restart_relay(run)
    run.wait_learners()
    wait_all_merged(run, run.wait_syncer()[0].name)
    run.tool("export", "--to", str(run.root / "exported"))
    assert list((run.root / "exported").glob("*.safetensors"))

    secret = run.relay.removeprefix("relay://").partition("@")[0]
    assert secret not in repr(vars(Invite.parse(run.invite)))
    assert not [log.name for log in run.root.rglob("*log*") if secret in log.read_text() and log.stem != "bootstrap"]


def test_an_export_warns_if_only_a_deposed_founder_answers(make_run):
    run = make_run("founder", "standby-1", "standby-2", "tool")
    run.start_founder("--relay", run.relay)
    for number in (1, 2):
        run.start_standby(number, "--relay", run.relay)
    run.wait(lambda: len(run.election("standby-1").get("roster", ())) == 3, "three electors")
    assert "may be behind" not in run.tool("export", "--to", str(run.root / "first"))
    run.kill(*run.folders())
    run.start_founder()
    assert "may be behind" in run.tool("export", "--to", str(run.root / "second"))


def check_that_the_relay_is_named_while_it_is_down(run):
    run.bootstrap.kill()
    run.start_learner(1, "--no-elector", "--pace", "300")
    run.wait(lambda: "the relay does not answer" in run.log("learner-1"), "the learner's reason")
    assert "may be over" not in run.log("learner-1")
    assert "syncer-relay-down" in run.tool("doctor", "--json", status=1)
    assert "does not answer" in run.status()["relay"]["problem"]
    restart_relay(run)
    wait_all_merged(run, "founder")
    assert not run.status()["relay"].get("problem")
    assert run.status()["relay"]["returned_s"] >= 0


def test_the_invite_outlives_an_outage_of_the_relay_and_a_restart_and_a_new_address_of_the_founder(make_run):
    run = make_run("founder", "learner-1", "learner-2", "tool")
    run.start_founder("--relay", run.relay)
    invite = run.invite
    check_that_the_relay_is_named_while_it_is_down(run)

    run.founder.kill()
    run.founder.wait()
    run.start_founder()
    assert run.invite == invite
    wait_all_merged(run, "founder")

    host = run.hosts["founder"]
    lan = f"192.168.{host}"
    run.network.run(
        host, "ip addr flush dev lan", f"ip addr add {lan}.7/24 dev lan", f"ip route add default via {lan}.1"
    )
    wait_all_merged(run, "founder")


def test_neighbours_connect_directly_and_a_learner_behind_a_proxy_is_relayed(make_run):
    run = make_run("founder", public=("learner-1", "learner-3", "proxy", "tool"))
    network = run.network
    hosts = run.hosts
    network.place_behind(hosts["learner-1"], run.routers["founder"], nat=True)
    hosts["learner-2"] = hosts["founder"]
    run.proxies[hosts["learner-3"]] = (
        f"http://{network.place_behind(hosts['learner-3'], hosts['proxy'], nat=False)}:{PORT}"
    )
    with tinyproxy(network, hosts["proxy"], run.root, "Allow 192.168.0.0/16"):
        run.start_founder("--relay", run.relay)
        for number in (1, 2, 3):
            run.start_learner(number)
        wait_all_merged(run, "founder")
        assert run.status()["relay"]["peers"] == [run.peer_of("learner-3")]
        assert run.tool("status").count(", direct") == 2
