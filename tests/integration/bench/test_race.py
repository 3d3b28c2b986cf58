"""A short heat of the race, with real processes on emulated hosts."""

import sys
import threading

import pytest

from benchmarks.race import plan
from benchmarks.race.heat import Venue, run_heat
from benchmarks.race.task import write_corpus
from benchmarks.support.namespaces import why_no_namespaces

pytestmark = [pytest.mark.integration, pytest.mark.benchmark]


def test_a_heat_reaches_an_easy_target_although_its_coordinator_is_killed(tmp_path, monkeypatch):
    if reason := why_no_namespaces():
        pytest.skip(reason)
    early = plan.Condition(title="", tuned_in="steady", victim="coordinator-0", kills_s=(2,))
    monkeypatch.setitem(plan.CONDITIONS, "early", early)
    write_corpus(corpus := tmp_path / "corpus.npy")
    heat = plan.Heat(tool=plan.OURS, condition="early", seed=0, settings={}, target=3.3, limit_s=360.0)
    venue = Venue(track=plan.TRACKS["moderate"], corpus=corpus, rivals_python=sys.executable, stop=threading.Event())

    record = run_heat(heat, venue, tmp_path / "heat")

    assert 2 < plan.seconds_of(record) < record["duration_s"] < heat.limit_s
    assert record["down_s"][0] >= plan.RESTART_S
    assert min(record["steps"]) > 0 and record["host_0_sent_mb"] > 0
