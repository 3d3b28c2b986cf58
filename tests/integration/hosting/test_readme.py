"""Follow bootstrap/README.md, with each machine in its own namespaces and behind the page's firewall."""

from __future__ import annotations

import json
import re
import shlex
import shutil
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from dataclasses import replace
from pathlib import Path

import pytest
import yaml

from benchmarks.support.namespaces import Namespaces
from geo_diloco.common.relay_address import RelayAddress
from geo_diloco.config.manifest_toml import toml_from_manifest
from geo_diloco.manifest import StopSpec
from geo_diloco.planning.recipes.presets import demo_manifest
from geo_diloco.protocol.messages import Commit, Entry, RosterChange
from geo_diloco.runtime.storage.chain import read_entries
from geo_diloco.runtime.wire.identity import Identity
from geo_diloco.runtime.wire.status import RunStatus
from tests.support.hosting import KIT
from tests.support.net.systemctl import SERVICE_UID
from tests.support.net.virtual_host import VirtualHost, require_virtual_hosts
from tests.support.tiny_language import TINY_MODEL
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.integration, pytest.mark.slow]

README = (KIT / "README.md").read_text()
NAMES = ("bootstrap-1", "bootstrap-2", "founder", "standby", "learner-1", "learner-2")
ROUTER = len(NAMES)
MANIFEST = replace(demo_manifest(), model=TINY_MODEL, stop=StopSpec(minutes=60.0))
MANIFEST = replace(MANIFEST, data=replace(MANIFEST.data, sequence_length=32, batch_size=2))


class Deployment:
    def __init__(self, root: Path, stack: ExitStack) -> None:
        self.network = stack.enter_context(Namespaces(len(NAMES) + 1))
        self.hosts: dict[str, VirtualHost] = {}
        ports = re.findall(r"^\| (.+) \| (\d+) \|.*\| Everyone \|$", README, re.M)
        for number, name in enumerate(NAMES):
            role = name.partition("-")[0]
            if role == "learner":
                self.network.place_behind(number, ROUTER, nat=True)
            rules = ["-i lo", "-m conntrack --ctstate ESTABLISHED,RELATED"]
            rules += [f"-p tcp --dport {port}" for machines, port in ports if role in machines.lower()]
            self.network.run(number, "iptables -P INPUT DROP", *(f"iptables -A INPUT {r} -j ACCEPT" for r in rules))
            with self.network.inside(number):
                self.hosts[name] = stack.enter_context(closing(VirtualHost(root / name)))

    def follow(self, name: str, *headings: str, block: int = 0, relay: str = "") -> str:
        """Run one block of commands from each section, and return their output. The package is already installed."""
        output = ""
        for heading in headings:
            script = README.split(f"\n## {heading}\n")[1].split("```")[2 * block + 1].removeprefix("sh\n")
            script = script.replace("sudo TORCH_INDEX=URL sh bootstrap/install.sh\n", "")
            script = re.sub(r"systemctl restart (\S+)", r"systemctl stop \1; systemctl start \1", script)
            for placeholder, number in (("HOST", NAMES.index(name)), ("BOOT_1", 0), ("BOOT_2", 1)):
                script = script.replace(placeholder, self.network.address(number))
            script = script.replace("ADDRESS", relay)
            if script.startswith("geo-diloco"):
                self.hosts[name].start(script)
            else:
                output += self.hosts[name].run(script)
        return output

    def wait(self, condition: Callable[[], object], what: str) -> None:
        def check() -> object:
            for host in self.hosts.values():
                host.check_running()
            return condition()

        wait_until(check, what)

    def standbys_chain(self) -> list[Entry]:
        chain = self.hosts["standby"].root / "var/lib/geo-diloco-standby/run/chain.jsonl"
        return read_entries(chain) if chain.exists() else []

    def is_merged(self, learner: str) -> bool:
        """Whether the standby's chain has a commit with this learner's work."""
        key = next(self.hosts[learner].root.glob(".local/**/identity.key"), None)
        if key is None:
            return False
        peer = Identity.load_or_create(key).peer_id
        commits = [entry for entry in self.standbys_chain() if isinstance(entry, Commit)]
        return any(part.peer == peer for commit in commits for part in commit.participants)

    def has_three_electors(self) -> bool:
        """The command is costly to start, so it runs only once the chain has such a roster."""
        if not any(isinstance(entry, RosterChange) and len(entry.roster) == 3 for entry in self.standbys_chain()):
            return False
        output = self.hosts["learner-1"].run("geo-diloco status invite-learner.txt --json")
        election = RunStatus.parse(json.loads(output)).election
        return election is not None and len(election.roster) == 3 and election.durable_seq == election.head_seq

    def get(self, name: str, port: int, path: str) -> str:
        return self.hosts[name].run(f"curl -fsS --retry 200 --retry-delay 1 --retry-connrefused 127.0.0.1:{port}{path}")

    def identity(self, bootstrap: str) -> str:
        return json.loads(self.get(bootstrap, 31331, "/v1/bootstrap"))["maddrs"][0].partition("/p2p/")[2]


@pytest.fixture
def deployment(tmp_path: Path) -> Iterator[Deployment]:
    require_virtual_hosts("systemd-analyze", "iptables", "curl")
    with ExitStack() as stack:
        yield Deployment(tmp_path, stack)


def test_an_old_invite_outlives_a_bootstrap_and_the_founder(deployment: Deployment) -> None:
    hosts = deployment.hosts
    founder, standby = hosts["founder"], hosts["standby"]
    for name in NAMES[:2]:
        deployment.follow(name, "Install", "Start the bootstraps")
    manifest = replace(MANIFEST, admission="token")
    (founder.root / "run.toml").write_text(toml_from_manifest(manifest))
    deployment.follow("founder", "Start a run")
    deployment.wait(lambda: "geo-diloco join gd1-" in founder.logs(), "the invites")
    invite = Path(shutil.copy(founder.root / "my-run/invite.txt", standby.root)).read_text().strip()
    for name in NAMES[4:]:
        shutil.copy(founder.root / "my-run/invite-learner.txt", hosts[name].root)
    deployment.follow("standby", "Install", "Add a standby")
    deployment.follow("learner-1", "Add learners")
    deployment.wait(lambda: deployment.is_merged("learner-1"), "the first learner's work")
    deployment.wait(deployment.has_three_electors, "a durable roster")
    deployment.wait(lambda: all("joined http" in hosts[name].logs() for name in NAMES[:2]), "the bootstraps to join")

    identity = deployment.identity("bootstrap-1")
    for name in ("bootstrap-1", "founder"):
        deployment.network.cut([NAMES.index(name)], range(ROUTER + 1))
        hosts[name].close()
    deployment.follow("learner-2", "Add learners")
    deployment.wait(lambda: deployment.is_merged("learner-2"), "the new learner's work")
    for name in NAMES[4:]:
        hosts[name].close()

    status = RunStatus.parse(json.loads(standby.run("geo-diloco status /var/lib/geo-diloco-standby/run --json")))
    assert status.role == "syncer"
    assert "geo_diloco_" in deployment.get("standby", 31350, "/metrics")
    process = standby.run("cd /proc/$(cat /run/geo-diloco-standby.pid); cat status cmdline environ")
    assert f"Uid:\t{SERVICE_UID}" in process and "Seccomp:\t2" in process
    assert standby.run("stat -c %a /etc/geo-diloco.invite") == "600\n"
    standby.run("systemctl stop geo-diloco-standby")
    assert invite not in process and "gd1-" not in standby.logs()
    assert not re.search("Traceback|not permitted|Permission denied|Read-only", standby.logs())
    check_move(deployment, identity)


def check_move(deployment: Deployment, identity: str) -> None:
    """The lost bootstrap's key gives the other one its identity. Docker's health check notices the restart."""
    old, new = (deployment.hosts[name] for name in NAMES[:2])
    assert deployment.identity("bootstrap-2") != identity
    (key,) = re.findall(r"`(/\S+/identity.key)`", README)
    new.run(f"cp {old.root}{key} {key}; systemctl stop geo-diloco-bootstrap")
    service = yaml.safe_load((KIT / "compose.yaml").read_text())["services"]["bootstrap"]
    _, _, *arguments = service["healthcheck"]["test"]
    health_check = shlex.join([sys.executable, *arguments])
    new.run(health_check, status=1)
    new.run("systemctl start geo-diloco-bootstrap")
    assert deployment.identity("bootstrap-2") == identity
    new.run(health_check)


def test_a_relayed_run_needs_no_open_port_and_outlives_an_upgrade_of_the_relay(deployment: Deployment) -> None:
    hosts = deployment.hosts
    bootstrap, founder, standby = hosts["bootstrap-1"], hosts["founder"], hosts["standby"]
    for name in ("founder", "standby"):
        deployment.network.run(NAMES.index(name), "iptables -I INPUT ! -i lo -p tcp --syn -j DROP")
    deployment.follow("bootstrap-1", "Install", "Start the bootstraps")
    assert "_relay_" not in deployment.get("bootstrap-1", 31331, "/metrics")
    (relay,) = re.findall(r"relay://\S+", deployment.follow("bootstrap-1", "Add a relay"))
    deployment.wait(lambda: relay in bootstrap.logs(), "the same address in the journal")

    (founder.root / "run.toml").write_text(toml_from_manifest(MANIFEST))
    deployment.follow("founder", "Add a relay", block=1, relay=relay)
    deployment.wait(lambda: "geo-diloco join gd1-" in founder.logs(), "the invites")
    shutil.copy(founder.root / "my-run/invite.txt", standby.root)
    deployment.follow("standby", "Install")
    deployment.follow("standby", "Add a relay", block=2, relay=relay)
    deployment.wait(lambda: "through the relay" in standby.logs(), "the standby's registration")

    identity = deployment.identity("bootstrap-1")
    deployment.follow("bootstrap-1", "Upgrade")
    assert deployment.identity("bootstrap-1") == identity
    shutil.copy(founder.root / "my-run/invite-learner.txt", hosts["learner-1"].root)
    deployment.follow("learner-1", "Add learners")
    deployment.wait(lambda: deployment.is_merged("learner-1"), "the learner's work")
    deployment.wait(deployment.has_three_electors, "a seat for the standby")
    assert "geo_diloco_bootstrap_relay_registrations 2.0" in deployment.get("bootstrap-1", 31331, "/metrics")
    assert standby.run("stat -c %a /etc/geo-diloco.env") == "600\n"
    command = standby.run("cat /proc/$(cat /run/geo-diloco-standby.pid)/cmdline")
    assert RelayAddress.parse(relay).secret not in command + standby.logs() + founder.logs()
    assert not re.search("Traceback|not permitted|Permission denied|Read-only", bootstrap.logs() + standby.logs())
