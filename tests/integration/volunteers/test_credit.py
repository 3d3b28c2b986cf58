"""Credit on real processes, from a person's second folder through a takeover and the export to a restored extension."""

import csv
import json
import os
import re
import signal

import pytest

from geo_diloco.config import PeerConfig
from geo_diloco.node import Founder, replay
from geo_diloco.node.folder.rundir import RunDir, read_manifest
from geo_diloco.runtime.storage.chain import read_base
from tests.support.forks import PYTHON
from tests.support.peers import Peers
from tests.support.threaded_peers import tiny_manifest

pytestmark = [pytest.mark.integration, pytest.mark.slow, pytest.mark.timeout(900), pytest.mark.paced]

SMALL_TABLES = """
import runpy
from geo_diloco.node.roles import base
from geo_diloco.node.services import compaction
from geo_diloco.protocol.chain import ledger
from geo_diloco.runtime.storage import snapshots
base.ENTRIES_KEPT, compaction.COMPACT_FROM, snapshots.SAVE_EVERY_COMMITS, ledger.CONTRIBUTORS_MAX = 24, 0, 4, 2
runpy.run_module("geo_diloco", run_name="__main__")
"""
ENDLESS_DOWNLOAD = """
import asyncio, runpy
from geo_diloco.node.roles import outbound
async def catch_up(join, ctx):
    print("downloading for ever")
    await asyncio.Event().wait()
outbound.catch_up = catch_up
runpy.run_module("geo_diloco", run_name="__main__")
"""
NAME = "<b>Ann</b> | *A*"


class Community:
    def __init__(self, peers):
        self.peers = peers
        self.root = peers.root
        self.invite = peers.root / "founder" / "invite.txt"

    def launch(self, name, *arguments, user="owner", **variables):
        home = {"XDG_STATE_HOME": str(self.root / user), "UNSUPERVISED_GEO_DILOCO": "1"}
        self.peers.launch(name, PYTHON, "-c", SMALL_TABLES, *arguments, environment=os.environ | home | variables)

    def command(self, *arguments, status=0, **options):
        self.launch("command", *arguments, **options)
        assert self.peers.ended("command") == status, self.peers.log("command")
        return self.peers.log("command")

    def join(self, name, *flags, **options):
        self.launch(name, "join", self.invite, "--run-dir", self.root / name, *flags, **options)

    def train(self, name, *flags, **options):
        """Start a learner, and return its row once it is claimed and some of its work is merged."""
        known = {each["peer"] for each in self.status()["learners"]}
        self.join(name, "--threads", 1, "--device", "cpu", "--pace", 50, *flags, **options)

        def merged():
            new = [each for each in self.status()["learners"] if each["peer"] not in known and each["rounds"]]
            return next((each for each in new if not each["peer"].startswith(each["person"])), None)

        return self.peers.wait(merged, f"work of {name}")

    def status(self):
        status = self.peers.wait(lambda: self.peers.syncer()[1], "a syncer")
        assert status["credit"]["tokens"] == status["tokens_total"]
        return status

    def exported(self, source, name, *flags):
        self.command("export", source, "--to", self.root / name, *flags)
        with (self.root / name / "contributors.csv").open(encoding="utf-8") as file:
            return [(row["id"], row["name"], int(row["tokens"]), int(row["machines"])) for row in csv.DictReader(file)]


def base_peers(folder):
    stored = read_base(folder / "chain.jsonl", read_manifest(RunDir(folder)).run_id())
    return stored.base.former.splitlines() if stored else []


def leaders(status):
    return {each["id"]: (each["name"], each["machines"]) for each in status["credit"]["leaders"]}


def test_credit_belongs_to_a_person_and_lasts(tmp_path):
    founder = tmp_path / "founder"
    Founder(tiny_manifest(), PeerConfig(run_dir=founder, port=0)).close()
    with Peers(tmp_path) as peers:
        run = Community(peers)
        run.launch("founder", "start", founder)
        ann = run.train("first", "--name", NAME, "--volunteer", user="ann")["person"]
        assert peers.stop("first") == 0
        assert run.train("second", user="ann")["public_name"] == NAME
        assert peers.stop("second") == 0
        key = (tmp_path / "ann" / "geo_diloco" / "person.key").read_text()
        assert run.train("docker", user="root", GEO_DILOCO_PERSON_KEY=key)["person"] == ann
        assert peers.stop("docker") == 0
        farewell = re.search(r"in total: ([\d,]+) tokens merged .* from 3 machines, rank 1 of 1", peers.log("docker"))
        waiting = re.search(r"and ([\d,]+) more may", peers.log("docker"))
        told = [int(each[1].replace(",", "")) for each in (farewell, waiting) if each]
        merged = peers.wait(lambda: (total := run.status()["tokens_total"]) >= told[0] and total, "the told tokens")
        assert merged <= sum(told) + 1

        impostor = run.train("impostor", "--name", NAME, user="eve")["person"]
        nameless = run.train("nameless", user="ben")["person"]
        assert leaders(run.status()) == {ann: (NAME, 3), impostor: (NAME, 1), nameless: ("", 1)}
        own = re.compile(rf"you \(training\): .* rank \d of 3 as {nameless}; .* up and .* down")
        peers.wait(lambda: own.search(run.command("status", tmp_path / "nameless", user="ben")), "its own line")

        assert f"{impostor} (" in run.command("access", founder, "--hide-name", NAME, status=2)
        (machine,) = (each["peer"][:8] for each in run.status()["learners"] if each["person"] == nameless)
        assert nameless in run.command("access", founder, "--hide-name", machine)
        run.command("access", founder, "--show-name", nameless)
        run.command("access", founder, "--hide-name", impostor)
        peers.wait(lambda: len(base_peers(founder)) == 5, "a base with all five machines")
        backup = tmp_path / "backup"
        run.join("standby", "--no-train", "--announce", "127.0.0.1", "--port", 0, "--backup", backup, user="helper")
        peers.wait(lambda: len(run.status()["election"]["roster"]) == 3, "three electors")
        expected = {ann: (NAME, 3), impostor: ("", 1), nameless: ("", 1)}
        peers.wait(lambda: leaders(peers.status("standby")) == expected, "the standby's copy")
        peers.stop("founder", signal.SIGKILL)
        peers.wait_commits(2)
        status = run.status()
        assert leaders(status) == expected
        assert json.dumps(status | {"credit": None, "contributors": None}).count("Ann") == 0
        invited = run.exported(founder / "invite.txt", "by-invite", "--contact", status["served_by"]["address"])
        assert {person: (name, machines) for person, name, _, machines in invited} == expected

        run.command("amend", founder, "--set", "commits=1", "--contact", status["served_by"]["address"])
        assert [peers.ended(name) for name in ("impostor", "nameless")] == [0, 0]
        assert peers.stop("standby") == 0
        ended = json.loads(run.command("status", tmp_path / "standby", "--json").splitlines()[-1])
        assert ended["finished"] and leaders(ended) == expected and ended["credit"]["tokens"] == ended["tokens_total"]
        rows = [tuple(each.values()) for each in ended["credit"]["leaders"]]
        earned = {person: tokens for person, _, tokens, _ in rows}
        assert f"in total: {earned[nameless]:,} tokens merged" in peers.log("nameless")
        assert run.exported(tmp_path / "standby", "model") == rows
        card = (tmp_path / "model" / "README.md").read_text()
        assert "from 3 people" in card and card.count("Ann") == 1 and "<b>" not in card
        assert replay(tmp_path / "standby" / "tape.jsonl").divergence is None

        restored = tmp_path / "restored"
        run.command("restore", backup, "--key", founder / "key.pem", "--run-dir", restored)
        assert run.exported(restored, "restored-model") == rows
        run.launch("restored", "extend", restored, "--set", "commits=1000000", GEO_DILOCO_PORT="0")
        peers.wait(lambda: peers.syncer()[1].get("finished") is False, "the extension")
        run.invite = restored / "invite.txt"
        run.train("later", user="ann")
        run.command("access", restored, "--show-name", NAME)
        shown = {ann: (NAME, 4), impostor: (NAME, 1), nameless: ("", 1)}
        peers.wait(lambda: leaders(run.status()) == shown, "a status with both names")
        run.command("amend", restored, "--set", "commits=1")
        assert peers.ended("later") == 0 and peers.stop("restored") == 0
        assert "nobody in this run has" in run.command("access", restored, "--hide-name", "Zed", status=2)
        run.command("access", restored, "--hide-name", ann)
        names = {person: name for person, name, _, _ in run.exported(restored, "last-model")}
        assert names == {ann: "", impostor: NAME, nameless: ""}


def test_status_answers_while_join_downloads(tmp_path):
    Founder(tiny_manifest(), PeerConfig(run_dir=tmp_path / "founder", port=0)).close()
    with Peers(tmp_path) as peers:
        run = Community(peers)
        run.launch("founder", "start", tmp_path / "founder")
        run.status()
        home = {"XDG_STATE_HOME": str(tmp_path / "ann"), "UNSUPERVISED_GEO_DILOCO": "1"}
        join = "join", run.invite, "--run-dir", tmp_path / "slow", "--device", "cpu"
        peers.launch("slow", PYTHON, "-c", ENDLESS_DOWNLOAD, *join, environment=os.environ | home)
        peers.wait(lambda: "downloading for ever" in peers.log("slow"), "the download")
        assert re.search(r"you \(starting\): 0 tokens merged .* kB down", run.command("status", user="ann"))
