"""The figures of the volunteers' benchmark."""

import pytest

from benchmarks.volunteers import history
from benchmarks.volunteers.history import Sighting
from benchmarks.volunteers.outcomes import read_outcomes
from benchmarks.volunteers.timetable import Visit
from benchmarks.volunteers.worth import worth_of


@pytest.mark.parametrize(("loss", "worth"), [(3.5, 2.0), (3.0, 4.0), (2.9, "over 4.00"), (4.1, "under 1.00")])
def test_the_worth_is_never_extrapolated(loss, worth):
    assert worth_of(loss, {100: 4.0, 400: 3.0}, machine_tokens=100) == worth


def test_health_is_weighed_by_time_from_the_first_merge():
    course = [(0, "starting", {"commits": 0}), (50, "healthy", {"commits": 1}), (80, "unknown", None)]
    course += [(90, "finished", {"commits": 9})]
    sightings = [Sighting(at, {"state": state, "problems": []}, status) for at, state, status in course]
    assert history.health_figures(sightings)["healthy_percent"] == 75


def test_the_plans_figures_end_at_the_cooldown():
    def status(rate, cooldown_from=0, **plan):
        values = dict.fromkeys(history.PLANNED, 1) | {"learning_rate": rate, "cooldown_from": cooldown_from}
        rules = {name: {"value": value} for name, value in values.items()}
        return {"rules": rules, "plan": {"text": "at most 2.0 times as soon", "resting": []} | plan}

    figures = history.plan_figures([status(1.0), status(1.1, worth=3.0), status(0.88, worth=4.0), status(0.1, 5)])
    assert [figures[name] for name in ("rate_jump_percent", "plan_changes", "claimed_worth")] == [20, 2, 3]


def test_a_rise_counts_from_the_best_loss():
    statuses = [{"heldout": [(1, 5.0, 0), (2, 4.0, 0)]}, {"heldout": [(2, 4.0, 0), (3, 4.1, 0), (4, 4.2, 0)]}]
    assert history.largest_loss_rise(statuses) == 5


@pytest.mark.parametrize(("budget", "has_fallen"), [(1000, False), (2000, True)])
def test_progress_is_also_judged_as_it_is_shown(budget, has_fallen, monkeypatch):
    monkeypatch.setattr(history, "status_lines", lambda status: [f"{500 / status.schedule.stop_tokens:.0%} done"])
    statuses = [{"progress": 0.5, "schedule": {"stop_tokens": each}} for each in (1000, budget)]
    assert history.has_progress_fallen(statuses) == has_fallen


def test_a_killed_volunteer_counts_from_its_checkpoint_when_it_returns(tmp_path):
    (tmp_path / "logs").mkdir()
    (tmp_path / "logs/0.log").write_text("5 training: on cpu\n")
    (tmp_path / "logs/100.log").write_text("103 resume: back to the checkpoint's 6,000\n104 training: on cpu\n")
    visit = Visit("hazel", "", 0, 50, 400)._asdict()
    records = [
        {"visit": visit, "log": str(at), "joined": at, "left": at + 50, "end": "kill", "received_bytes": 0}
        for at in (0, 100)
    ]
    learner = {"peer": "a", "host": "hazel (cpu), paced to 400 ms a step"}
    sightings = [
        Sighting(at, {}, {"learners": [learner | {"tokens": tokens, "tokens_merged": merged}]})
        for at, tokens, merged in [(20, 4000, 3000), (50, 9000, 7000), (110, 8000, 7000), (130, 16_000, 15_000)]
    ]
    outcomes = read_outcomes(tmp_path, records, sightings)
    rows = [(each.is_return, each.trained, each.merged, each.first_merge_s) for each in outcomes]
    assert rows == [(False, 9000, 7000, 20), (True, 10_000, 8000, 30)]
