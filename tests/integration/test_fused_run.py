"""A live run whose servers use the compiled kernels on several threads."""

import threading
import time
from dataclasses import replace

import pytest

import geo_diloco
from geo_diloco.learner.loop.builtin import train
from geo_diloco.manifest import CodecSpec, StopSpec
from geo_diloco.node import hand_over, replay
from geo_diloco.node.resources import estimates as resources
from geo_diloco.numerics import fused
from geo_diloco.protocol.messages import Commit
from geo_diloco.runtime.outer_state import OuterState
from geo_diloco.runtime.storage.chain import read_log
from tests.support.threaded_peers import ThreadedLearner, ThreadedServer, tiny_manifest
from tests.support.waiting import LIMIT_S, wait_until

pytestmark = [pytest.mark.integration, pytest.mark.slow]


def test_updates_from_the_kernels_survive_a_handover_and_replay_with_numpy(tmp_path, monkeypatch):
    monkeypatch.setattr(fused, "ELEMENTS_MIN", 1)
    monkeypatch.setattr(resources, "num_processors", lambda: 2)
    manifest = tiny_manifest()
    election = replace(manifest.election, lease_seconds=15.0)  # outlasts the compilation of the kernels
    manifest = replace(manifest, sync=replace(manifest.sync, num_fragments=4), election=election)
    with ThreadedServer(tmp_path / "founder", manifest) as founder:
        wait_until(lambda: founder.handle, "the founder")
        invite = founder.handle.invite
        with (
            ThreadedServer(tmp_path / "standby", invite) as standby,
            ThreadedLearner(tmp_path / "learner", invite) as learner,
        ):
            wait_until(lambda: standby.commits >= 8 and founder.handle.status()["election"]["standbys"], "a standby")
            hand_over(tmp_path / "founder")
            before = standby.commits
            wait_until(lambda: min(founder.commits, learner.commits) >= before + 8, "the new syncer's commits")
    assert (founder.error, standby.error, learner.error) == (None, None, None)
    monkeypatch.setattr(fused, "ELEMENTS_MIN", 1 << 60)
    results = [replay(tmp_path / name / "tape.jsonl") for name in ("founder", "standby", "learner")]
    assert [each.divergence for each in results] == [None] * 3 and results[0].updates_checked > 0


@pytest.mark.usefixtures("direct_peers")
@pytest.mark.parametrize(
    "codec_up", [CodecSpec(name="int4"), CodecSpec(name="sparse", density=0.25)], ids=["int4", "sparse"]
)
def test_lockstep_gives_the_same_digests_with_one_and_two_merge_threads(tmp_path, monkeypatch, codec_up):
    manifest, merge, threads = tiny_manifest(codec_up=codec_up, codec_up_choices=()), OuterState.merge, set()
    sync = replace(manifest.sync, num_fragments=4, overlap_steps=3, quorum=1, grace=False, lockstep=True)
    manifest = replace(manifest, sync=sync, stop=StopSpec(commits=16))
    monkeypatch.setattr(fused, "ELEMENTS_MIN", 1)

    def slow_merge(*args):
        threads.add(threading.current_thread().name)
        time.sleep(0.5)  # an idle thread would be used again, so the merges must overlap
        return merge(*args)

    monkeypatch.setattr(OuterState, "merge", slow_merge)

    def digests(count):
        folder = tmp_path / str(count)
        monkeypatch.setattr(resources, "num_processors", lambda: count)
        threads.clear()
        with geo_diloco.found(manifest, run_dir=folder / "founder", device="cpu", port=0, port_mapping=False) as run:
            with geo_diloco.join(run.invite, run_dir=folder / "learner", device="cpu", threads=1) as peer:
                train(peer)
            assert run.wait_finished(LIMIT_S)
        assert len(threads) == count
        commits = [entry for _, entry in read_log(folder / "founder" / "chain.jsonl") if isinstance(entry, Commit)]
        # Fragments finish in any order, so the last versions differ in which of them the run still commits.
        return {
            (each.fragment, each.version): (each.state_digest, each.momentum_digest)
            for each in commits
            if each.version <= 3
        }

    one, two = digests(1), digests(2)
    assert one == two and len(one) == 12
