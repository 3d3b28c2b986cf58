"""Runs outlive each of their relays, and all of them for a while. Every connection between two peers is relayed."""

import itertools
import json
import os
import random
import signal
from dataclasses import replace

import pytest

from geo_diloco.config.manifest_toml import toml_from_manifest
from geo_diloco.manifest import DataSpec, ElectionSpec, EvalSpec, ModelSpec, StopSpec, SyncSpec
from geo_diloco.node import amend, folder_status
from geo_diloco.node.control.channel import send_request
from geo_diloco.planning.recipes.presets import demo_manifest
from geo_diloco.runtime.storage.chain import read_log, winning_chain
from tests.support.peers import Peers
from tests.support.ports import free_port
from tests.support.sites import SIZES
from tests.support.waiting import LEASE_S, LIMIT_S

pytestmark = [pytest.mark.integration, pytest.mark.timeout(1200), pytest.mark.slow]


class RelayedRun(Peers):
    """Each process has a state folder of its own, unless its name begins like another's."""

    def __init__(self, root):
        super().__init__(root)
        self.addresses = {}
        self._ports = {}
        generator = random.Random(0)
        (root / "text.txt").write_text("".join(f"{generator.randbytes(200).hex()}\n\n" for _ in range(5_000)))
        manifest = replace(
            demo_manifest(),
            model=ModelSpec(config={"model_type": "llama", **SIZES}),
            data=DataSpec(source=str(root / "text.txt"), serve=True, sequence_length=16, batch_size=4),
            sync=SyncSpec(interval_steps=8, num_fragments=2, overlap_steps=2),
            stop=StopSpec(commits=10_000),
            evaluation=EvalSpec(every_seconds=0, sequences=16),
            election=ElectionSpec(lease_seconds=LEASE_S, one_machine=True),
        )
        (root / "run.toml").write_text(toml_from_manifest(manifest))

    def start(self, name, *arguments, **options):
        environment = os.environ | {"XDG_STATE_HOME": str(self.root / "state" / name.partition("-")[0])}
        return super().start(name, *arguments, environment=environment, cwd=self.root, **options)

    def start_relays(self, *names):
        for name in names:
            port = self._ports.setdefault(name, free_port())
            self.may_fail.add(name)
            self.start(name, "relay", "127.0.0.1", "--port", port, "--json", module="tests.support.net.distant_relay")
        for name in names:
            self.addresses[name] = self.wait_printed(name)["relay"]

    def kill(self, *names):
        """Kill them together. On a busy host, one relay could otherwise answer while the other's end is awaited."""
        for name in names:
            self.processes[name].kill()
        for name in names:
            self.ended(name)

    def relay_flags(self, *names):
        return [word for name in names for word in ("--relay", self.addresses[name])]

    def create(self, *relays):
        self.run("owner-create", "group", "create", "lab", *self.relay_flags(*relays), "--json")
        return self.printed("owner-create")["invite"]

    def join(self, name, invite):
        self.start(name, "join", invite, "--name", name, "--threads", 1, "--pace", 200, "--port", 0)
        self.wait_said(name, "waiting for runs")

    def serve(self):
        self.start("owner", "start", "run.toml", "--group", "lab", "--run-dir", "owner")

    def wait_said(self, name, text):
        self.wait(lambda: text in self.log(name), f"{name} to say {text!r}")

    def chain_of(self, name):
        """Return the chain of a member's learner, or of the peer with this folder."""
        paths = [*self.root.glob(f"state/{name}/*/memberships/*/*/chain.jsonl"), self.root / name / "chain.jsonl"]
        return winning_chain(read_log(paths[0])) if paths[0].exists() else []

    def learner_of(self, name):
        (lock,) = self.root.glob(f"state/{name}/*/memberships/*/group-run-*/lock")
        return send_request(self.root / lock.read_text(), "state")

    def wait_merged(self, *names):
        """Wait until each of these learners has got several more commits, with work of as many learners."""
        known = {name: len(self.chain_of(name)) for name in names}

        def has_merged(name):
            commits = [entry for _, entry in self.chain_of(name)[known[name] :] if entry.kind == "commit"][4:]
            return len({each.peer for entry in commits for each in entry.participants}) >= len(names)

        self.wait(lambda: all(map(has_merged, names)), f"merged work of {names}")

    def wait_servers(self, name, count):
        def has_servers():
            rosters = [entry.roster for _, entry in self.chain_of(name) if entry.kind == "roster"]
            return rosters and sum(bool(each.address) for each in rosters[-1]) == count

        self.wait(has_servers, f"{count} servers with a seat")

    def check_chains_agree(self, *names):
        """Compare by position. A peer that began from a snapshot lacks the first entries, and may yet be ahead."""
        chains = [{entry.header.seq: digest for digest, entry in self.chain_of(name)} for name in names]
        for first, second in itertools.combinations(chains, 2):
            shared = first.keys() & second.keys()
            assert shared
            assert [seq for seq in shared if first[seq] != second[seq]] == []

    def finish(self):
        commits = folder_status(self.root / "owner")["commits"]
        amend(str(self.root / "owner"), [f"stop.commits={commits + 8}"], limit_s=LIMIT_S)
        assert self.ended("owner") == 0


@pytest.fixture
def run(tmp_path):
    with RelayedRun(tmp_path) as run:
        yield run


def open_group(run, *relays):
    run.start_relays(*relays)
    invite = run.create(*relays)
    for name in ("north", "south"):
        run.join(name, invite)
    run.run("owner-trust", "group", "trust", "lab", "north", "south")
    run.serve()
    run.wait_servers("north", 3)
    run.wait_merged("north", "south")
    return invite


def test_a_group_outlives_a_killed_a_replaced_and_a_frozen_relay_and_then_its_owner(run):
    first_invite = open_group(run, "a", "b")
    run.kill("a")
    run.wait_merged("north", "south")

    run.start_relays("c")
    run.create("b", "c")
    assert "warning" not in run.log("owner-create")
    run.processes["b"].send_signal(signal.SIGSTOP)
    run.wait_merged("north", "south")
    run.kill("b")

    run.kill("owner")
    run.wait_merged("north", "south")
    assert [run.log(name).count(": loading") for name in ("north", "south")] == [1, 1]
    run.stop("south")
    run.join("south", first_invite)
    run.serve()
    run.wait_merged("north", "south")
    run.check_chains_agree("north", "south", "owner")
    run.finish()


def test_sites_train_through_an_outage_of_all_relays_and_say_so_once(run):
    open_group(run, "a", "b")
    said = {name: len(run.log(name)) for name in ("north", "south", "owner")}
    before = {name: run.learner_of(name) for name in ("north", "south")}
    run.kill("a", "b")
    for name, earlier in before.items():  # at their pace, that takes longer than a member waits for an absent owner
        run.wait(lambda: run.learner_of(name).steps > earlier.steps + 700, f"steps of {name}")  # noqa: B023
    for name, length in said.items():
        lines = [line for line in run.log(name)[length:].splitlines() if "relay" in line or "syncer:" in line]
        assert len(lines) == 1 and "no relay answers" in lines[0] and len(lines[0]) < 250, run.log(name)
    assert "--revoke" not in run.log("owner")

    run.start_relays("b")
    run.wait_merged("north", "south")
    assert all(run.learner_of(name).pid == earlier.pid for name, earlier in before.items())
    assert all(len(entry.roster) > 1 for _, entry in run.chain_of("north") if entry.kind == "roster")
    run.check_chains_agree("north", "south", "owner")


def test_the_new_invite_is_enough_once_the_only_relay_is_gone(run):
    open_group(run, "a")
    run.kill("a")
    run.start_relays("b")
    invite = run.create("b")
    assert "need the new invite if the old ones are gone: " in run.log("owner-create")
    for name in ("owner", "north", "south"):
        run.processes[name].terminate()
    for name in ("owner", "north", "south"):
        run.ended(name)
    run.serve()
    for name in ("north", "south"):
        run.join(name, invite)
    run.wait_merged("north", "south")
    run.kill("owner")
    run.wait_merged("north", "south")
    run.serve()
    run.wait_merged("north", "south")
    run.check_chains_agree("north", "south", "owner")
    run.finish()


def test_a_run_without_a_group_goes_on_with_the_new_invite_once_its_only_relay_is_gone(run):
    run.start_relays("a", "b")
    run.start("owner", "start", "run.toml", "--run-dir", "owner", "--json", "--port", 0, *run.relay_flags("a"))
    flags = "--no-train", "--run-dir", "one", "--port", 0
    run.start("one", "join", run.wait_printed("owner")["invite"], *flags, *run.relay_flags("a"))
    run.wait_said("one", "ready to take over")
    run.stop("owner")
    run.wait_said("one", "this peer is now the syncer")
    run.kill("a")
    run.stop("one")

    run.start("owner", "start", "owner", "--json", *run.relay_flags("b"))
    invite = run.wait_printed("owner")["invite"]
    run.start("one", "join", invite, *flags)
    run.learner("learner", invite)
    run.wait_merged("learner")
    run.wait_merged("owner")
    run.check_chains_agree("owner", "one", "learner")


def test_the_owners_relays_reach_the_standbys_and_learners_of_a_run_without_a_group(run):
    run.start_relays("a", "b", "c")
    run.start("owner", "start", "run.toml", "--run-dir", "owner", "--json", "--port", 0, *run.relay_flags("a", "b"))
    invite = run.wait_printed("owner")["invite"]
    for name in ("one", "two"):
        run.start(name, "join", invite, "--no-train", "--run-dir", name, "--port", 0, *run.relay_flags("a"))
    run.learner("learner", invite, "--no-elector")
    run.wait_servers("learner", 3)
    run.wait_merged("learner")

    run.stop("owner")
    run.start("owner", "start", "owner", "--json", *run.relay_flags("b", "c"))
    endpoint = run.addresses["c"].partition("@")[2]
    for name in ("one", "two"):
        run.wait_said(name, f"accepting connections through the relay at {endpoint}")
    run.wait(lambda: endpoint in (run.root / "learner" / "contacts.json").read_text(), "the learner to hear of it")
    run.kill("a", "b", "owner")
    run.wait_merged("learner")
    assert json.loads(run.run("owner-status", "status", "owner", "--json").splitlines()[-1])["role"] == "syncer"

    run.start("owner", "start", "owner", "--json")
    run.wait_merged("owner")
    run.check_chains_agree("owner", "one", "two", "learner")
    secret = run.addresses["c"].removeprefix("relay://").partition("@")[0]
    assert not [path for path in (run.root / "learner").glob("*.*") if secret.encode() in path.read_bytes()]
