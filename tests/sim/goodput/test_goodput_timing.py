"""A fleet's rounds, as simulated with the production core and as recovered from a tape."""

from __future__ import annotations

from dataclasses import replace
from functools import cache
from pathlib import Path
from typing import Any

import pytest

from geo_diloco.manifest import MonoMs
from geo_diloco.manifest.codecs import CODECS
from geo_diloco.protocol.effects import Effect
from geo_diloco.protocol.events import Event, Received
from geo_diloco.protocol.messages import Commit, Progress
from geo_diloco.protocol.peer import PeerMachine
from geo_diloco.sim.goodput.fleet import BLOB_S, HANDLER_TIMES, Fleet, Machine, Timing, by_rates, predict
from geo_diloco.sim.goodput.replay import PHASES, ReplayedRounds, replay_rounds
from geo_diloco.sim.goodput.tapes import fleet_from_tape
from geo_diloco.sim.goodput.timing import (
    AHEAD_BYTES,
    LEARNERS_MAX,
    STEP_MS_MAX,
    plan_from_fleet,
    time_rounds,
    time_shifts,
)
from geo_diloco.sim.protocol.disk import SignedEntry
from geo_diloco.sim.protocol.plans import HandlerTimes
from geo_diloco.sim.protocol.process import Process
from geo_diloco.sim.protocol.world import Watch, World
from geo_diloco.tape import Boot, TapeBoot, TapeEvent, TapeWriter
from tests.support.tiers import weekly

GOOD = Machine(name="good", step_s=0.4, up_mbit=50.0, down_mbit=100.0, fails_every_s=1e12, back_after_s=0.0)
EQUAL = Fleet(machines=(GOOD,) * 4, params=1e6, tokens_per_step=100, interval_steps=24, fragments=8)
MODEL_MBIT = 1e6 * CODECS["int4"].typical_bits / 1e6


def speeds(*shares: float) -> Fleet:
    return replace(EQUAL, machines=tuple(replace(GOOD, step_s=0.4 / share) for share in shares))


@cache
def timed(fleet: Fleet, seeds: tuple[int, ...] = (0,)) -> Timing:
    """Time the rounds, by default with one seed, which is enough unless tenths of a participant matter."""
    return time_rounds(fleet, seeds=seeds)


# ---- what the fleet becomes


def test_each_machine_is_a_learner_with_its_own_times() -> None:
    slow = replace(GOOD, step_s=0.5, held_up=0.5, up_mbit=MODEL_MBIT, down_mbit=2 * MODEL_MBIT, rtt_s=0.1)
    plan = plan_from_fleet(replace(EQUAL, quorum=2), (GOOD, slow), quorum=2, seed=3)
    syncer, _, host = plan.hosts
    assert (syncer.step_ms, syncer.serves) == (0, True)
    assert host.step_ms == 1000, "half of its time is others'"
    assert host.upload_ms == 50 + 5, "half a round trip, both ends' disks"
    assert host.uplink_ms == 125, "an eighth of the model in a second"
    assert host.ahead_ms == round(8e-3 * AHEAD_BYTES / MODEL_MBIT)
    assert (host.download_ms, host.delay_ms, host.elects) == (62, 50, True)
    assert (plan.sync.interval_steps, plan.sync.num_fragments, plan.sync.quorum, plan.seed) == (24, 8, 2, 3)
    assert (plan.times, plan.step_spread) == (HANDLER_TIMES, (-5, 5))


# ---- what comes of it


def test_rounds_are_due_by_the_token_weighted_median() -> None:
    timing = timed(speeds(1.0, 0.8, 0.5, 0.2))
    assert timing.rounds_per_s == pytest.approx(8 / (24 * 0.5), rel=0.03)
    fast, good, half, fifth = timing.joins
    assert fast > 0.95 and good > 0.9
    assert 0.4 < fifth < half < 1.0, "whose step ends late is late, and its work rides with a later round"
    assert timing.fresh[3] < 0.5 * timing.joins[3]
    assert timing.participants == sum(timing.joins)


@pytest.mark.slow
def test_rounds_wait_for_slow_uplinks_that_keep_up_regardless_of_tau() -> None:
    """An upload takes them three quarters of a step."""
    thin = replace(GOOD, up_mbit=MODEL_MBIT / 8 / 0.3)
    fleet = replace(EQUAL, machines=(GOOD, GOOD, thin, thin), interval_steps=96)
    hasty, patient = (timed(replace(fleet, overlap_steps=steps)) for steps in (2, 6))
    assert min(*hasty.fresh[2:], *patient.fresh[2:]) > 0.85


@pytest.mark.slow
def test_equal_learners_out_of_phase_miss_some_rounds() -> None:
    timing = timed(EQUAL)
    assert timing.rounds_per_s == pytest.approx(8 / (24 * 0.4), rel=0.02)
    assert 3.2 < timing.participants < 3.95
    everybody = timed(replace(EQUAL, quorum=4))
    assert everybody.participants > 3.95
    assert everybody.rounds_per_s == pytest.approx(timing.rounds_per_s, rel=0.05), "a round waits for less than a step"


@pytest.mark.slow
def test_a_slow_uplink_delays_rounds_only_if_the_quorum_needs_it() -> None:
    thin = replace(GOOD, up_mbit=MODEL_MBIT / (3 * 24 * 0.4))  # three times too slow
    fleet = replace(EQUAL, machines=(GOOD, GOOD, GOOD, thin))
    timing = timed(fleet)
    assert timing.rounds_per_s == pytest.approx(8 / (24 * 0.4), rel=0.03)
    assert 0.2 < timing.joins[3] < 0.5 < min(timing.joins[:3])
    assert timed(replace(fleet, quorum=4)).rounds_per_s < 0.5 * timing.rounds_per_s


@pytest.mark.slow
def test_speeding_up_a_slow_fleet_does_not_change_the_result() -> None:
    """Round trips and handler times are scaled too. The next test covers a fleet in which they are not."""
    long = round(10 * STEP_MS_MAX / 1000 / 0.4)
    slow = replace(GOOD, step_s=0.4 * long, up_mbit=50 / long, down_mbit=100 / long, rtt_s=0.04 * long)
    (d, e), (f, g), (c, h), (m, n) = HANDLER_TIMES.disk, HANDLER_TIMES.codec, HANDLER_TIMES.check, HANDLER_TIMES.merge
    shell = HandlerTimes(
        disk=(long * d, long * e), codec=(long * f, long * g), check=(long * c, long * h), merge=(long * m, long * n)
    )
    real, scaled = timed(EQUAL), timed(replace(EQUAL, machines=(slow,) * 4, shell=shell))
    assert scaled.rounds_per_s == pytest.approx(real.rounds_per_s / long, rel=0.02)
    assert scaled.participants == pytest.approx(real.participants, rel=0.1)


@pytest.mark.costly
def test_delays_much_shorter_than_a_step_exclude_nobody() -> None:
    shell = HandlerTimes(disk=(10, 40), codec=(15, 50), check=(5, 30), merge=(45, 100))
    hasty = replace(EQUAL, shell=shell, step_spread=0.1)
    patient = replace(hasty, machines=(replace(GOOD, step_s=20.0),) * 4)
    in_haste, quick_shell, long_steps = (
        timed(fleet, seeds=(0, 1)).participants for fleet in (hasty, replace(hasty, shell=HANDLER_TIMES), patient)
    )
    assert min(quick_shell, long_steps) > 3.8
    assert in_haste > 3.7, "rounds wait for work that is being encoded and sent"


@pytest.mark.slow
def test_a_large_fleet_is_simulated_by_representatives() -> None:
    many = replace(EQUAL, machines=EQUAL.machines * LEARNERS_MAX, quorum=8)
    many = replace(many, machines=(*many.machines[:-4], *(replace(GOOD, step_s=4.0),) * 4))
    timing = time_rounds(many, seeds=(0,))
    assert len(timing.joins) == len(timing.fresh) == 4 * LEARNERS_MAX
    assert timing.participants > 0.6 * len(timing.joins)
    assert max(timing.joins[-4:]) < min(timing.joins[:-4]), "each is told by those that are as fast"


@pytest.mark.parametrize(
    ("fast", "slow"),
    [*weekly((12, 12), (13, 13)), (13, 14)],
)
def test_the_representatives_keep_the_pace_of_the_fleet(fast: int, slow: int) -> None:
    """Half of the machines are slow, and the faster half sets the pace."""
    halves = replace(EQUAL, machines=(GOOD,) * fast + (replace(GOOD, step_s=1.2),) * slow)
    timing = time_rounds(halves, seeds=(0,))
    assert timing.rounds_per_s == pytest.approx(8 / (24 * GOOD.step_s), rel=0.06)
    assert len(timing.joins) == fast + slow


def test_an_expensive_fleet_is_simulated_reproducibly_with_one_seed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("geo_diloco.sim.goodput.timing.COST_MAX", 1500)
    assert time_rounds(EQUAL) == timed(EQUAL)


@pytest.mark.parametrize(
    "fleet",
    [
        replace(EQUAL, params=1e15),
        replace(EQUAL, interval_steps=100_000),
        replace(EQUAL, fragments=10_000),
        replace(EQUAL, machines=(replace(GOOD, step_s=1e-3),) * 4),
        replace(EQUAL, machines=(*EQUAL.machines, replace(GOOD, step_s=1e5)), quorum=5),
    ],
)
def test_a_fleet_too_expensive_to_simulate_is_estimated_by_rates(fleet: Fleet) -> None:
    assert time_rounds(fleet) == by_rates(fleet)


@pytest.mark.slow
def test_a_shift_is_timed_without_those_who_are_off() -> None:
    night = replace(GOOD, step_s=4.0, on_from=22.0, on_until=6.0)
    (shift, timing), *others = time_shifts(replace(EQUAL, machines=(GOOD, night, GOOD, night))).items()
    assert shift == (True, False, True, False) and not others, "all together are timed anyway"
    assert timing.rounds_per_s == pytest.approx(8 / (24 * 0.4), rel=0.05) and timing.is_followed
    assert min(timing.joins[0], timing.joins[2]) > 0.8 and timing.joins[1] == timing.fresh[3] == 0.0


def test_an_unreachable_quorum_gives_no_rounds() -> None:
    fleet = replace(EQUAL, quorum=5)
    timing = time_rounds(fleet, seeds=(0,))
    found = predict(fleet, timing, days=0.01, seeds=(0,))
    assert timing.rounds_per_s == found.rounds_per_hour == found.participants == 0.0


@pytest.mark.slow
def test_another_seed_gives_another_timing() -> None:
    assert time_rounds(EQUAL, seeds=(1,)) != timed(EQUAL)


@pytest.mark.slow
def test_phase_durations_are_scaled_back_to_real_time() -> None:
    long = replace(EQUAL, machines=(replace(GOOD, step_s=10 * STEP_MS_MAX / 1000),) * 4)
    phases = time_rounds(long, seeds=(0,)).phases_ms
    assert phases["sampling"] > STEP_MS_MAX, "half a step of ten times that"
    assert set(phases) == set(PHASES)
    assert HANDLER_TIMES.merge[0] - 10 <= phases["merging"] <= HANDLER_TIMES.merge[1] + 10, (
        "in tens of milliseconds, at this scale"
    )


# ---- read off a tape again


class RecordingCore(PeerMachine):
    """A core that keeps its constructor's arguments."""

    def __init__(self, **facts: Any) -> None:
        super().__init__(**facts)
        self.facts = facts


class SyncerRecorder(Watch):
    """Record the syncer's events and the commits that it sealed."""

    def __init__(self) -> None:
        self.events: list[TapeEvent] = []
        self.commits: list[Commit] = []

    def handled(self, process: Process, event: Event, effects: list[Effect]) -> None:
        if process.host.index == 0:
            self.events.append(TapeEvent(len(self.events) + 2, process.local_time(), event))

    def sealed(self, process: Process, signed: SignedEntry) -> None:
        if isinstance(signed.entry, Commit):
            self.commits.append(signed.entry)


@cache
def run_of(fleet: Fleet, *, seconds: int) -> tuple[SyncerRecorder, Boot]:
    world = World(plan_from_fleet(fleet, fleet.machines, quorum=fleet.quorum, seed=1), RecordingCore)
    taping = SyncerRecorder()
    world.watches = (taping,)
    world.begin()
    process = world.hosts[0].process
    assert process is not None and isinstance(process.core, RecordingCore)
    world.clock.run(1000 * seconds)
    facts = process.core.facts
    return taping, Boot(**facts)


def test_replaying_a_tape_recovers_the_commits() -> None:
    fleet = replace(EQUAL, machines=(GOOD, replace(GOOD, rtt_s=0.2), replace(GOOD, step_s=0.8)))
    taping, boot = run_of(fleet, seconds=120)
    lived = replay_rounds(TapeBoot(1, boot, taping.events))
    asked_for = [commit for _, commit in lived.commits]
    assert asked_for[: len(taping.commits)] == taping.commits
    assert len(asked_for) <= len(taping.commits) + 1, "one may be being sealed"
    assert lived.participants == pytest.approx(sum(len(each.participants) for each in asked_for) / len(asked_for))
    near, far = (lived.rtt_s(world_peer) for world_peer in (peer_of(taping, 1), peer_of(taping, 2)))
    assert near is not None and far is not None
    assert near == pytest.approx(0.04, abs=0.02) and far == pytest.approx(0.2, abs=0.02)
    shell = lived.shell()
    assert shell.check == pytest.approx(HANDLER_TIMES.check, abs=1), "nearly all of it"
    assert HANDLER_TIMES.merge[0] <= shell.merge[0] <= shell.merge[1] <= HANDLER_TIMES.merge[1] + 10, (
        "some had to wait for another"
    )
    half = lived.between(lived.commits[0][0], lived.commits[len(lived.commits) // 2][0])
    assert half.commits == lived.commits[: len(half.commits)] and len(half.commits) < len(lived.commits)
    assert (ReplayedRounds().participants, ReplayedRounds().shell(), ReplayedRounds().rtt_s(boot.peer)) == (
        None,
        HANDLER_TIMES,
        None,
    )


def test_phase_durations_match_machine_and_handler_times() -> None:
    taping, boot = run_of(EQUAL, seconds=60)
    phases = replay_rounds(TapeBoot(1, boot, taping.events)).medians()
    assert set(phases) == set(PHASES)
    assert 40 < phases["sampling"] < 440, "a round trip and up to a step"
    assert HANDLER_TIMES.codec[0] <= phases["encoding"] <= HANDLER_TIMES.codec[1]
    line_ms = 1000 * MODEL_MBIT / GOOD.up_mbit / EQUAL.fragments
    assert phases["uploading"] == pytest.approx(line_ms + 1000 * BLOB_S, abs=2)
    assert HANDLER_TIMES.check[0] <= phases["checking"] <= HANDLER_TIMES.check[1]
    assert phases["sampling"] < phases["closing"] < 800
    assert HANDLER_TIMES.merge[0] <= phases["merging"] <= HANDLER_TIMES.merge[1]
    assert HANDLER_TIMES.disk[0] <= phases["sealing"] <= HANDLER_TIMES.disk[1] + 5
    assert phases["spreading"] == 0, "without a standby, the founder is the only elector"


def test_learners_report_each_step_time() -> None:
    taping, _ = run_of(EQUAL, seconds=60)
    told = {
        each.event.message.step_time_us
        for each in taping.events
        if isinstance(each.event, Received) and isinstance(each.event.message, Progress)
    }
    assert len(told) > 10 and 1000 * 380 <= min(told) < max(told) <= 1000 * 420


def peer_of(taping: SyncerRecorder, host: int) -> Any:
    from geo_diloco.sim.protocol.disk import fake_peer

    return fake_peer(f"host {host}")


@pytest.mark.costly
def test_the_first_half_of_a_run_predicts_the_second(tmp_path: Path) -> None:
    fleet = replace(speeds(1.0, 0.8, 0.5, 0.2), params=800.0)  # as many as the simulator's fragments have elements
    taping, boot = run_of(fleet, seconds=240)
    writer = TapeWriter(tmp_path / "tape.jsonl", boot)
    for each in taping.events:
        writer.event(each.event, MonoMs(each.at))
    writer.close()
    found, actual = fleet_from_tape(tmp_path / "tape.jsonl", hold_out=0.5)
    assert [machine.pace_s for machine in sorted(found.machines, key=lambda each: each.step_s)] == pytest.approx(
        [0.4, 0.5, 0.8, 2.0], rel=0.03
    )
    assert actual.hours == pytest.approx(0.5 * (taping.events[-1].at - taping.events[0].at) / 3.6e6, rel=0.15)
    timing = time_rounds(found)
    assert timing.rounds_per_s * 3600 == pytest.approx(actual.rounds_per_hour, rel=0.05)
    assert actual.participants is not None
    assert timing.participants == pytest.approx(actual.participants, rel=0.1)
    whole, all_of_it = fleet_from_tape(tmp_path / "tape.jsonl")
    begins_late = all_of_it.hours / 2 - actual.hours
    assert 0 <= begins_late < 2 / actual.rounds_per_hour, "with the first merge after the half"
    assert len(whole.machines) == 4
