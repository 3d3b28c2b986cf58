"""When a syncer replaces the plan that it has found."""

from dataclasses import replace

import pytest

from geo_diloco.planning.rules.links import FleetLinks
from geo_diloco.planning.rules.schedule import best_schedule
from geo_diloco.planning.rules.scripts import ScriptRun
from geo_diloco.planning.rules.sharing import manifest_plan
from geo_diloco.planning.rules.tuner import _TermTuner
from geo_diloco.protocol.plan import rules_with_plan
from geo_diloco.protocol.syncer.fleet import FleetView, LearnerView
from tests.support.script_runs import script_manifest


@pytest.mark.parametrize(("planned", "present", "mu"), [(1, 2, 0.5), (4, 2, 0.75)])
def test_a_script_runs_plan_grows_at_once_but_waits_for_missing_learners(planned, present, mu):
    rules = script_manifest().rules()
    learner = LearnerView(
        peer="",
        is_expected=True,
        step_tokens=0,
        proven_rate=0,
        upload_bytes_per_s=0,
        download_bytes_per_s=0,
        round_trip_ms=0,
        workload=None,
    )
    fleet = FleetView(
        term=2,
        rules=rules,
        plan=ScriptRun(rules).fitted(dict.fromkeys(range(planned), 1.0), manifest_plan(rules), is_sticky=False),
        is_at_servers=False,
        learners=tuple(replace(learner, peer=str(number)) for number in range(present)),
        has_begun=True,
        progress=0.1,
        num_commits=4,
        num_elements=100,
        pace_us=None,
        merge_ms=0,
        update_share=1.0,
        num_servers=1,
    )
    assert _TermTuner(fleet, 0).plan(fleet, 0).mu == mu


def test_a_short_script_run_of_quick_steps_keeps_eight_merges():
    rules = script_manifest().rules()
    plan = replace(manifest_plan(rules), budget=1200, step_samples=8)
    rules = rules_with_plan(rules, plan)
    job = ScriptRun(rules).job(plan, learners=3, num_elements=100, step_s=0.02, step_tokens=8)
    job = replace(job, usual_steps=100)
    assert best_schedule(job, FleetLinks(learners=3)).interval_steps == 1200 // 8 // 3 // 8


@pytest.mark.parametrize(("interval", "begins_at"), [(2, 0.85), (8, 0.68), (40, 0.5)])
def test_outer_momentum_ends_two_intervals_before_a_script_run_does(interval, begins_at):
    rules = script_manifest().rules()
    rules = rules_with_plan(rules, replace(manifest_plan(rules), budget=1200, step_samples=8, interval_steps=interval))
    assert not ScriptRun(rules).is_settling(begins_at - 0.01, 0, learners=3)
    assert ScriptRun(rules).is_settling(begins_at + 0.01, 0, learners=3)
