"""`benchmarks.parts overhead`: what its figures count, and a short real measurement."""

from __future__ import annotations

from dataclasses import replace

import pytest

from benchmarks.parts import overhead
from benchmarks.parts.overhead import TurnUsage, compare, measure_overhead, window_alone
from geo_diloco.errors import GeoDilocoError
from tests.support.commands import CLI

ALONE = TurnUsage(steps=100, wall_s=10.0, work_s=10.0, thread_s=10.0, process_s=10.0)
JOINED = TurnUsage(
    steps=90, wall_s=10.0, work_s=9.0, thread_s=9.1, queued_s=0.6, inside_s=0.1, process_s=9.8, children_s=0.2
)
SPARE = TurnUsage(steps=96, wall_s=10.0, work_s=9.6, thread_s=9.7, inside_s=0.1, process_s=10.5)


def test_the_loss_is_divided_by_its_cause():
    assert compare(ALONE, JOINED, SPARE) == pytest.approx(
        {
            "lost": 0.10,
            "waiting": 0.09,
            "waiting_interpreter": 0.03,
            "waiting_processor": 0.06,
            "inside": 0.01,
            "slower": 0.0,
            "own": 0.10,
            "spare_lost": 0.04,
            "spare_own": 0.04,
        }
    )


@pytest.mark.parametrize("change", [{"steps": 50}, {"wall_s": 20.0, "queued_s": 10.0}], ids=["drift", "other programs"])
def test_the_own_cost_does_not_depend_on_the_machines_speed(change):
    before, after = compare(ALONE, JOINED, SPARE), compare(replace(ALONE, **change), JOINED, SPARE)
    assert after["lost"] < 0
    assert (after["own"], after["spare_own"]) == pytest.approx((before["own"], before["spare_own"]))


def test_turns_add_up():
    total = replace(JOINED, threads_s={"a": 1.0}) + replace(JOINED, threads_s={"a": 2.0, "b": 4.0})
    assert (total.steps, total.tree_s, total.threads_s) == (180, 20.0, {"a": 3.0, "b": 4.0})


def test_a_failed_process_is_reported_with_its_output(monkeypatch):
    monkeypatch.setattr(overhead, "PROGRAM", ("sh", "-c", "echo no memory >&2; exit 1"))
    with pytest.raises(GeoDilocoError, match="a benchmark process failed: no memory"):
        window_alone(1.0)


@pytest.mark.slow
def test_a_learner_is_measured_while_it_takes_part_in_a_run(monkeypatch):
    monkeypatch.setattr("geo_diloco.demo.processes.PROGRAM", CLI)
    said = []
    result = measure_overhead(num_pairs=2, seconds=3.0, say=said.append)
    assert len(result["rows"]) == 2 and len(said) == 3
    assert result["rows"][-1]["adoptions"] > 0
    assert 0 < result["own_median"] < 1 and result["inside_median"] > 0 and result["syncer_median"] > 0
    assert {"lost_median", "waiting_median", "spare_own_median"} <= set(result)
