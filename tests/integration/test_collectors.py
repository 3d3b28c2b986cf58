"""Live runs in which standbys share the merge."""

import asyncio
import threading
from contextlib import ExitStack, closing, contextmanager
from dataclasses import replace

import pytest

from geo_diloco import tape
from geo_diloco.bench.harness.relay import Flow, LinkQueue, Relay
from geo_diloco.cli.monitor.status_text import status_text
from geo_diloco.config import PeerConfig, load_manifest
from geo_diloco.config.manifest_toml import toml_from_manifest
from geo_diloco.manifest import ElectionSpec, StopSpec
from geo_diloco.node import replay
from geo_diloco.node.api.standby import Standby
from geo_diloco.node.roles import base
from geo_diloco.protocol.events import Received, UploadDone, UploadFailed
from geo_diloco.protocol.messages import Commit, Decision, DeltaReport, MergeReport
from geo_diloco.runtime.storage.chain import read_entries
from geo_diloco.runtime.wire.invite import Invite
from tests.support.elected_run import ElectedRun
from tests.support.forks import PYTHON
from tests.support.ports import free_port
from tests.support.threaded_peers import ThreadedLearner, ThreadedServer, health_of, tiny_manifest
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.integration, pytest.mark.slow]

ONE_ELECTOR = ElectionSpec(lease_seconds=120.0, electors=1, one_machine=True)
SHARING = """
import runpy, sys
from geo_diloco.node.roles import base

base.COLLECTED_ELEMENTS_MIN = 0
del sys.argv[1:4]
runpy.run_module("geo_diloco", run_name="__main__")
"""
ASCENDING = """
import runpy, sys, torch
backward = torch.Tensor.backward
torch.Tensor.backward = lambda loss: backward(-loss)
del sys.argv[1:4]
runpy.run_module("geo_diloco", run_name="__main__")
"""


def events_of(folder):
    return [record.event for boot in tape.read_tape(folder / "tape.jsonl") for record in boot.events]


def received(folder, kind):
    return [each for each in events_of(folder) if isinstance(each, Received) and isinstance(each.message, kind)]


def lockstep_digests(root, num_standbys):
    manifest = tiny_manifest()
    sync = replace(manifest.sync, interval_steps=6, num_fragments=3, quorum=1, grace=False, lockstep=True)
    manifest = replace(manifest, sync=sync, stop=StopSpec(commits=12), election=ONE_ELECTOR)
    with ExitStack() as peers:
        founder = peers.enter_context(ThreadedServer(root / "founder", manifest))
        wait_until(lambda: founder.handle, "the founder")
        for number in range(num_standbys):
            peers.enter_context(ThreadedServer(root / f"standby-{number}", founder.handle.invite))
        wait_until(lambda: len(founder.handle.status()["collectors"]) == num_standbys, "the collectors")
        if num_standbys:
            assert "fragments merged: 1 by the syncer, 1 by standby" in status_text(founder.handle.status())
        peers.enter_context(ThreadedLearner(root / "learner", founder.handle.invite))
        wait_until(lambda: founder.handle.status()["finished"], "the end")
    assert len(received(root / "founder", MergeReport)) == 4 * num_standbys
    assert [replay(each).divergence for each in root.glob("*/tape.jsonl")] == [None] * (2 + num_standbys)
    commits = (each for each in read_entries(root / "founder" / "chain.jsonl") if isinstance(each, Commit))
    return {(each.fragment, each.version): (each.state_digest, each.momentum_digest) for each in commits}


@pytest.mark.usefixtures("direct_peers")
def test_lockstep_gives_the_same_digests_with_one_server_and_with_three(tmp_path, monkeypatch):
    monkeypatch.setattr(base, "COLLECTED_ELEMENTS_MIN", 0)
    alone = lockstep_digests(tmp_path / "alone", 0)
    assert len(alone) == 12 and lockstep_digests(tmp_path / "shared", 2) == alone


@pytest.mark.usefixtures("direct_peers")
def test_a_learner_uploads_to_a_standby_that_joins_after_it(tmp_path, monkeypatch):
    monkeypatch.setattr(base, "COLLECTED_ELEMENTS_MIN", 0)
    manifest = replace(tiny_manifest(admission="token"), election=ONE_ELECTOR)
    with ThreadedServer(tmp_path / "founder", manifest) as founder:
        wait_until(lambda: founder.handle, "the founder")
        with ThreadedLearner(tmp_path / "learner", founder.handle.invite) as learner:
            wait_until(lambda: learner.commits, "a commit")
            with ThreadedServer(tmp_path / "standby", founder.handle.invite):
                wait_until(lambda: founder.handle.status()["collectors"], "a collector")
                goal = founder.commits + 8
                wait_until(lambda: founder.commits >= goal, "commits")
    uploads = [each for each in events_of(tmp_path / "learner") if isinstance(each, UploadDone | UploadFailed)]
    assert next(type(each) for each in uploads if each.collector) is UploadDone


@contextmanager
def home_link(target_port):
    """Yield a port that forwards to a server at 100 kbit/s towards it and 20 kbit/s from it."""
    loop = asyncio.new_event_loop()
    thread = threading.Thread(target=loop.run_forever, daemon=True)
    thread.start()
    running = Relay(target_port, (Flow(LinkQueue(12_500, 0.02)), Flow(LinkQueue(2_500, 0.02)))).running()
    try:
        yield asyncio.run_coroutine_threadsafe(running.__aenter__(), loop).result()
    finally:
        asyncio.run_coroutine_threadsafe(running.__aexit__(None, None, None), loop).result()
        loop.call_soon_threadsafe(loop.stop)
        thread.join()
        loop.close()


def test_a_standby_on_a_slow_link_loses_its_fragment_and_is_named(tmp_path):
    manifest = tiny_manifest()
    manifest = replace(manifest, model=replace(manifest.model, factory_arguments={"width": 160}), election=ONE_ELECTOR)
    port = free_port()
    with ExitStack() as peers:
        founder = peers.enter_context(ThreadedServer(tmp_path / "founder", manifest))
        wait_until(lambda: founder.handle, "the founder")
        peers.enter_context(ThreadedLearner(tmp_path / "learner", founder.handle.invite))
        wait_until(lambda: founder.commits >= 8, "commits")
        address = f"127.0.0.1:{peers.enter_context(home_link(port))}"
        config = PeerConfig(run_dir=tmp_path / "standby", announce=address, port=port, port_mapping=False)
        standby = peers.enter_context(Standby(Invite.parse(founder.handle.invite), config))
        wait_until(lambda: founder.handle.status()["slow_standbys"], "the end of the trial")
        status = founder.handle.status()
        assert [(each["peer"], each["fragments_max"]) for each in status["slow_standbys"]] == [
            (standby.status()["peer"], 0)
        ]
        assert "standby_slow" in [each.code for each in health_of(status).problems]
        wait_until(lambda: min(founder.handle.status()["versions"]) > max(status["versions"]) + 4, "every fragment")
    assert "refused" not in {each.message.verdict for each in received(tmp_path / "learner", Decision)}
    assert replay(tmp_path / "founder" / "tape.jsonl").divergence is None


class SharingRun(ElectedRun):
    """A run whose servers share the merge of a tiny model."""

    keeps_contributions = False

    def __init__(self, root, **sync):
        super().__init__(root, num_commits=10_000)
        manifest = load_manifest(root / "run.toml")
        manifest = replace(manifest, election=ONE_ELECTOR, sync=replace(manifest.sync, **sync))
        (root / "run.toml").write_text(toml_from_manifest(manifest), "utf-8")

    def launcher(self, name):
        if name.startswith("learner"):
            return (PYTHON, "-c", ASCENDING) if name == "learner-3" else ()
        return PYTHON, "-c", SHARING

    def wait_more_commits(self, count):
        self.wait(lambda: self.status()["commits"] >= 0, "a status")
        goal = self.status()["commits"] + count
        self.wait(lambda: self.status()["commits"] >= goal, "commits")


def test_gradient_ascent_is_screened_out_across_a_change_of_collector(tmp_path):
    with closing(SharingRun(tmp_path, interval_steps=24)) as run:
        run.start_founder()
        run.start_standby(1)
        run.start_learner(1)
        run.start_learner(2)
        run.wait(lambda: run.status().get("collectors"), "a collector")
        run.wait_more_commits(6)
        run.start_standby(2)
        run.start_learner(3)
        run.wait(lambda: any(each["rejected"] for each in run.status().get("standings", ())), "a rejection")
        run.standbys[1].kill()
        run.wait(lambda: run.learners[3].poll() is not None, "the exclusion")
        assert run.learners[3].returncode == 4 and run.learners[1].poll() is run.learners[2].poll() is None
    assert len({each.sender for each in received(tmp_path / "founder", DeltaReport)}) == 2
