"""Runs whose syncer goes: another one is elected, nobody stops training, and what was merged stays merged."""

from __future__ import annotations

import asyncio
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from geo_diloco.bench.harness.relay import Flow, Relay
from geo_diloco.config import changed_manifest, load_manifest
from geo_diloco.config.manifest_toml import toml_from_manifest
from geo_diloco.node import export, replay
from geo_diloco.protocol.messages import Open, RosterChange
from tests.support.elected_run import ElectedRun, SmallRun, told_in
from tests.support.ports import free_port
from tests.support.waiting import LIMIT_S

pytestmark = [pytest.mark.integration, pytest.mark.timeout(900), pytest.mark.slow, pytest.mark.paced]


@pytest.fixture
def run(tmp_path: Path) -> Iterator[ElectedRun]:
    made = SmallRun(tmp_path, num_commits=10_000)  # until `finish`
    yield made
    made.close()


def test_when_the_syncer_is_killed_another_goes_on_and_the_killed_one_comes_back_as_a_peer(run: ElectedRun) -> None:
    """The journeys with a takeover have the default codecs."""
    path = run.root / "run.toml"
    legs = {"codec_up": {"name": "sparse"}, "codec_down": {"name": "sparse"}}
    path.write_text(toml_from_manifest(changed_manifest(load_manifest(path), legs, source="test")), "utf-8")
    run.begin()
    old, status = run.wait_syncer()
    run.kill(old)
    first = run.wait_successor(old, status["term"])
    run.restart(old)

    def is_seen_as_standby() -> bool:
        (folder, syncer), follower = run.syncer(without=old), run.status_of(old)
        if folder is None or follower.get("role") != "follower" or follower["seq"] < first.header.seq:
            return False
        standbys = [each["peer"] for each in syncer["election"]["standbys"] if each["here"]]
        served_by = {"peer": syncer["peer"], "address": run.http_of(folder)}
        return follower["peer"] in standbys and follower.get("served_by") == syncer["served_by"] == served_by

    def followed() -> list[str]:
        return [line for line in told_in(run.learner_dir(1)) if line.startswith("syncer: connected ")]

    run.wait(is_seen_as_standby, "the killed syncer to follow, and to be dialled")
    run.wait(lambda: run.wait_syncer()[1]["peer"][:8] in followed()[-1], "the learner to name the new syncer")
    run.finish()
    for ended in (run.root / "founder", run.learner_dir(1)):
        run.wait(lambda at=ended: any("finished: the run is finished (" in line for line in told_in(at)), "the end")
    run.end()
    run.check()
    opened = [entry for entry in run.entries_of(run.standby_dir(1)) if isinstance(entry, Open)]
    assert len({entry.syncer for entry in opened}) >= 2 and opened[1].header.term > 1
    assert export(run.standby_dir(1), run.root / "model").is_dir(), "a standby's folder is as good as the founder's"
    replays = {folder.name: replay(folder / "tape.jsonl") for folder in run.folders()}
    assert [result.divergence for result in replays.values()] == [None, None, None]
    standbys = [replays["standby-1"], replays["standby-2"]]
    assert sum(each.merges_redone for each in standbys) > 0, "merged on what another syncer left"
    assert sum(each.merges_missing for each in standbys) == 0
    assert replays["founder"].merges_redone == 0 < replays["founder"].merges_missing, "it kept no contributions"


def check_handover(run: ElectedRun) -> None:
    old, status = run.wait_syncer()
    run.process_of(old).send_signal(signal.SIGTERM)
    run.wait_successor(old, status["term"])
    assert run.process_of(old).wait(LIMIT_S) == 0
    run.finish()
    run.end()
    run.check()
    changes = [entry for entry in run.entries_of(run.standby_dir(1)) if isinstance(entry, RosterChange)]
    assert 3 in [len(each.roster) for each in changes]


def test_a_syncer_outlasts_two_seconds_without_its_forwarder_and_hands_over_when_told_to_leave(run: ElectedRun) -> None:
    public_port = free_port()
    own_port = free_port()
    forwarder = Relay(own_port, (Flow(), Flow()))
    run.founder_flags = ("--port", str(own_port), "--announce", f"127.0.0.1:{public_port}")

    def begin() -> dict[str, Any]:
        run.begin()
        return run.wait_status_of(run.root / "founder")

    def go_on() -> dict[str, Any]:
        goal = run.commits() + 10
        run.wait(lambda: run.commits() >= goal, "commits after the outage")
        for number in run.standbys:
            told = told_in(run.standby_dir(number))
            assert any("lost the syncer" in line for line in told), "a standby bypassed the forwarder"
        return run.wait_syncer()[1]

    async def interrupt() -> None:
        async with forwarder.running(public_port):
            before = await asyncio.to_thread(begin)
        await asyncio.sleep(2)
        async with forwarder.running(public_port):
            after = await asyncio.to_thread(go_on)
            assert (after["peer"], after["term"]) == (before["peer"], before["term"])
            await asyncio.to_thread(check_handover, run)

    asyncio.run(interrupt())
