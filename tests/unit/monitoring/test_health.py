"""Each cause of a stall gets its code, and slow or new runs raise no alarm."""

import io
import json
import re
from pathlib import Path

import pytest
from rich.console import Console

from geo_diloco.cli.monitor.status_text import status_lines
from geo_diloco.cli.monitor.watch import json_line, log_line, screen_text
from geo_diloco.common.wording import text_of
from geo_diloco.monitoring.health import CODES, Observation, assess
from geo_diloco.protocol.reasons import Why, all_of
from geo_diloco.runtime.wire.status import RunStatus
from tests.support.election_status import A, B, C, election, seat

ALONE = [seat(A), seat(B, here=False), seat(C, here=False)]


def learner(doing="training", **fields):
    facts = {"doing": doing, "doing_code": Why.UPLOADING.name if "uploading" in doing else doing}
    return {"learners": [{"peer": B, "connected": doing != "away", **facts, "step_time_ms": 100.0} | fields]}


def beside(doing, others=1, **fields):
    working = [learner(peer=f"{number:064x}")["learners"][0] for number in range(others)]
    return {"learners": working + learner(doing, host="north (cpu)", step=9, **fields)["learners"]}


def volunteers(*doing, site=None, **fields):
    """A run that has merged in this term, with a volunteer for each activity, and perhaps a site."""
    facts = {"step": 9, "idle_s": 900.0} | fields
    rows = [learner(each, peer=f"{number:064x}", is_volunteer=True, **facts) for number, each in enumerate(doing)]
    rows += [learner(site, host="north (cpu)", **facts)] if site else []
    return {"learners": [each["learners"][0] for each in rows], "rounds": [{}]}


def overloaded(code):
    return {"bottleneck": {"code": code, "for_s": 900.0, "cause": "Links are slow.", "remedy": "Wait longer."}}


def waited(seconds, reason="quorum: 0 of 1 fresh, 1 live"):
    code = Why.BELOW_QUORUM.name if reason.startswith("quorum") else reason
    return {
        "activity": {"idle_s": seconds, "commit_age_s": seconds, "no_syncer_s": seconds},
        "waiting": [{"reason": reason, "reason_code": code, "open_ms": seconds * 1000}],
    }


def pending(seconds):
    electors = [seat(A) | {"stored_seq": 9}, seat(B) | {"stored_seq": 7}, seat(C) | {"stored_seq": 7}]
    return {"election": election(electors=electors) | {"pending_ms": seconds * 1000, "durable_seq": 7, "head_seq": 9}}


def damaged(kind, **fields):
    return {"damage": {"kind": kind, "seq": 8, "last_seq": 9, "file": "blobs/abc"} | fields} | waited(90)


def relayed(**fields):
    return {"relay": {"address": "192.0.2.9:31331", "measured_s": 60.0, "limit_bytes_per_s": 10**6} | fields}


ONE_FRAGMENT_WAITS = {"waiting": waited(90)["waiting"]}
RELAY_DOWN = relayed(problem="the relay does not answer")


def losses(*values):
    return {"heldout": [(seq, loss, 0.0) for seq, loss in enumerate(values)]}


def status(changes):
    base = {
        "role": "syncer",
        "commits": 50,
        "tokens_total": 1000,
        "election": election(),
        "schedule": {"interval_steps": 24},
    }
    activity = {"tokens_per_s": 10.0, "commits_per_s": 1.0, "commit_age_s": 1.0}
    return RunStatus.model_validate(base | learner() | {"activity": activity} | changes)


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({}, "healthy"),
        (waited(900) | learner(step_time_ms=60_000.0), "healthy"),
        (waited(900) | {"timeline": [{"quorum_wait_ms": 800_000}]}, "healthy"),
        ({"activity": {"idle_s": 9000}, "waiting": [{"due_ms": 5}]}, "healthy"),
        (learner("away") | {"schedule": {"deadline_s": 0}}, "healthy"),
        (learner("away") | {"finished": True}, "finished"),
        ({"reported": {"latest": {"idle_experts": 0.01}}}, "healthy"),
        ({"reported": {"latest": {"idle_experts": 0.875}}}, "degraded experts_idle"),
        ({"commits": 0}, "starting"),
        (learner("starting"), "starting starting"),
        ({"commits": 0, "learners": [], "activity": {"idle_s": 300}}, "starting no_learners"),
        ({"commits": 0, "learners": [], "activity": {"idle_s": 900}}, "stalled no_learners"),
        (learner("away"), "stalled no_learners"),
        ({"term": 2, "learners": []}, "degraded new_syncer"),
        ({"term": 2, "learners": []} | waited(90), "stalled no_learners"),
        (learner("paused"), "stalled learners_paused"),
        (learner("silent") | waited(90), "stalled learners_silent"),
        (beside("silent", idle_s=10.0), "healthy"),
        (beside("silent", idle_s=40.0), "degraded learners_silent"),
        (beside("silent"), "degraded learners_silent"),
        (beside("silent", others=40, idle_s=40.0), "healthy"),
        (beside("away", idle_s=40.0), "degraded learners_silent"),
        (beside("away", idle_s=40.0, has_left=True), "healthy"),
        (beside("away", idle_s=100_000.0), "healthy"),
        (beside("paused", idle_s=900.0), "healthy"),
        (beside("starting", idle_s=90.0), "healthy"),
        (beside("starting", idle_s=900.0), "degraded learners_silent"),
        *((volunteers("training", each), "healthy") for each in ("away", "silent", "starting", "paused")),
        *((volunteers("away", each), "healthy") for each in ("away", "silent", "starting", "paused", "leaving")),
        (volunteers("away") | waited(90), "stalled no_learners"),
        (volunteers("silent") | waited(90), "stalled learners_silent"),
        (volunteers("away") | {"term": 2, "rounds": []}, "degraded new_syncer"),
        (volunteers(*["training"] * 40, site="away"), "degraded learners_silent"),
        (volunteers("away", "away", site="silent"), "degraded learners_silent"),
        (volunteers("away", site="training"), "healthy"),
        (volunteers("training", "excluded"), "degraded work_rejected"),
        (volunteers("training, uploading fragment 0") | ONE_FRAGMENT_WAITS, "healthy"),
        (volunteers("training, uploading fragment 0") | waited(90), "degraded slow_uploads"),
        (volunteers("training") | {"waiting": waited(90, "merging")["waiting"]}, "degraded round_overdue"),
        (volunteers("training") | overloaded("downlinks"), "healthy"),
        (volunteers("training") | overloaded("merging"), "degraded overloaded"),
        (volunteers(site="training") | overloaded("downlinks"), "degraded overloaded"),
        (volunteers(site="away", idle_s=1.0), "stalled no_learners"),
        (losses(26.6, 3.68, 3.79) | {"rollback": 1}, "healthy"),
        (losses(26.6, 3.68, 4.2) | {"rollback": 1}, "degraded loss_rising"),
        (losses(3.68, 3.68, 3.68, 3.68, 3.79, 3.79), "degraded loss_rising"),
        (learner("excluded"), "stalled work_rejected"),
        (beside("excluded", idle_s=10.0), "degraded work_rejected"),
        (beside("excluded", idle_s=100_000.0), "healthy"),
        (beside("excluded", others=40, idle_s=10.0), "healthy"),
        (waited(90) | {"standings": [{"peer": B, "state": "suspect"}]}, "stalled work_rejected"),
        ({"schedule": {"quorum": 2}}, "stalled below_quorum"),
        (learner("training, uploading fragment 0") | waited(90), "degraded slow_uploads"),
        (learner("training, uploading fragment 0") | waited(4000), "stalled slow_uploads"),
        (waited(900) | {"activity": {"idle_s": 900, "shortage_age_s": 5}}, "healthy"),
        (waited(900) | {"activity": {"idle_s": 900, "shortage_age_s": 90}}, "stalled round_overdue"),
        (waited(90, "merging"), "stalled round_overdue"),
        (waited(90) | {"election": election(append="electors behind")}, "stalled commits_blocked"),
        ({"election": election(electors=ALONE)}, "stalled no_majority"),
        (pending(5), "healthy"),
        (pending(20) | waited(20), "degraded not_durable"),
        (pending(90) | waited(90), "stalled not_durable"),
        (damaged("update"), "stalled data_damaged"),
        (damaged("update", has_state=True) | pending(90), "stalled data_damaged"),
        (damaged("entries"), "stalled data_damaged"),
        (damaged("state"), "stalled state_lost"),
        (damaged("vote"), "stalled vote_lost"),
        (damaged("old_copy"), "stalled history_lost"),
        ({"role": "follower", "election": election(role="peer")}, "stalled no_syncer"),
        ({"role": "follower", "election": election(role="peer", electors=ALONE, follows=A)}, "healthy"),
        ({"role": "follower", "election": election(electors=ALONE), "activity": {}}, "starting no_syncer"),
        ({"role": "follower", "election": election(electors=ALONE)} | waited(90), "stalled no_majority"),
        ({"role": "learner", "election": None, "connected": False}, "degraded disconnected"),
        (losses(2, 3) | {"disk_full": "1 MB left"}, "stalled disk_full loss_rising"),
        ({"election": election(unreachable=[seat(C)])}, "degraded standby_unreachable"),
        ({"bootstraps": {"count": 1, "silent_since": 1.0}}, "degraded bootstraps_silent"),
        ({"bootstraps": {"count": 0, "silent_since": 1.0}}, "healthy"),
        (relayed(held_share=0.5, busy_share=0.5), "healthy"),
        (relayed(held_share=0.9, measured_s=5.0), "healthy"),
        (relayed(held_share=0.9), "degraded relay_slow"),
        (relayed(busy_share=0.9), "degraded relay_slow"),
        (relayed(held_share=0.5) | {"bottleneck": {"code": "egress", "for_s": 900.0}}, "degraded relay_slow"),
        (relayed() | {"bottleneck": {"code": "egress", "for_s": 900.0}}, "degraded overloaded"),
        (RELAY_DOWN | {"bootstraps": {"count": 1, "silent_since": 1.0}}, "degraded relay_down"),
        (relayed(returned_s=90.0) | {"bootstraps": {"count": 1, "silent_since": 1.0}}, "healthy"),
        (RELAY_DOWN | learner("away"), "stalled relay_down"),
        (RELAY_DOWN | {"role": "follower", "election": election(role="peer")}, "stalled relay_down"),
        (RELAY_DOWN | {"disk_full": "1 MB left"}, "stalled disk_full relay_down"),
        ({"kept": {"short_servers": ["ab" * 32]}}, "degraded no_room_for_snapshots"),
        ({"backup": {"pending_s": 9000}}, "degraded backup_overdue"),
        ({"schedule": {"stop_tokens": 10**400}}, "unknown invalid_status"),
    ],
)
def test_verdict(changes, expected):
    health = assess(status(changes))
    assert [health.state, *(each.code for each in health.problems)] == expected.split()


def test_problems_call_sites_by_their_names():
    assert assess(status(beside("silent", idle_s=390.0))).summary == "Learner north has reported no step for 6 min."
    names = {"peer": A, "names": {A: "owner", B: "north", C: "south"}}
    cut_off = assess(status(names | {"election": election(electors=ALONE)}))
    assert cut_off.summary == "Peer owner reaches none of the other electors: 2 of 3 missing (north, south)."
    assert cut_off.failover.text.endswith("restart north, south, or add a standby.")
    assert f"north ({B[:8]})" in "\n".join(line for line in status_lines(status(names)) if "electors: " in line)


@pytest.mark.parametrize(
    ("rule", "state"),
    [({}, "no end is set"), ({"stop_tokens": 2000}, "50% done"), ({"stop_tokens": 10**6}, "0.10% done")],
)
def test_the_title_has_the_share_of_the_limit(rule, state):
    assert status_lines(status({"schedule": rule, "progress": 0.33}))[0].endswith(state)


def test_a_healthy_run_of_volunteers_still_names_its_slow_links():
    summary = assess(status(volunteers("training") | overloaded("ingress"))).summary
    assert summary.endswith("ago. Links are slow. Wait longer.")


def test_a_slow_relays_remedy_has_the_interval_that_would_fit():
    (found,) = assess(status(relayed(held_share=0.9) | {"bottleneck": {"interval_steps": 96}})).problems
    assert "interval_steps=96`" in found.remedy


@pytest.mark.parametrize(("held_share", "verdict"), [(0.0, "is not the bottleneck"), (0.9, "is the bottleneck")])
def test_the_status_says_whether_the_relay_is_the_bottleneck(held_share, verdict):
    lines = status_lines(status(relayed(held_share=held_share, bytes_per_s=10**6, peers=[B])), verbose=False)
    assert f"relay 192.0.2.9:31331 carries 8.00 Mbit/s for this run, and {verdict}" in lines
    assert [line for line in lines if B[:8] in line and ", relayed" in line]


@pytest.mark.parametrize("role", ["follower", "syncer"])
def test_reform_is_advised_only_after_an_election_had_time(role):
    def text(no_syncer_s):
        activity = {"idle_s": 180.0, "commit_age_s": 180.0, "no_syncer_s": no_syncer_s}
        changes = {"role": role, "election": election(role=role, electors=ALONE), "activity": activity}
        return screen_text(Observation(status(changes))).plain

    assert "reform" not in text(2.0) and "reform" in text(90.0)


@pytest.mark.parametrize(
    ("changes", "advice"), [({"election": election(electors=ALONE)}, "reform"), ({"learners": []}, "Start a learner")]
)
def test_peers_get_time_to_reconnect_after_a_relays_outage(changes, advice):
    def remedy(returned_s):
        activity = {"idle_s": 180.0, "commit_age_s": 180.0, "no_syncer_s": 180.0}
        return assess(status(changes | relayed(returned_s=returned_s) | {"activity": activity})).problems[0].remedy

    assert remedy(2.0).startswith("Wait")
    assert advice in remedy(90.0)


@pytest.mark.parametrize("role", ["follower", "syncer"])
@pytest.mark.parametrize("no_syncer_s", [20.0, 90.0])
@pytest.mark.parametrize(
    ("electors", "reach"),
    [(ALONE, "none of the other electors"), ([*ALONE, seat("12" * 32), seat("34" * 32, here=False)], "too few")],
)
def test_a_peer_that_is_cut_off_does_not_speak_for_the_run(role, no_syncer_s, electors, reach):
    activity = {"idle_s": no_syncer_s, "commit_age_s": no_syncer_s, "no_syncer_s": no_syncer_s}
    view = election(role=role, electors=electors)
    cut_off = status({"role": role, "peer": A, "election": view, "activity": activity})
    (found,) = assess(cut_off).problems
    assert found.cause.startswith(f"Peer abababab reaches {reach}") and "that machine's connection" in found.remedy
    assert "run has no syncer" not in screen_text(Observation(cut_off)).plain


def test_a_standby_that_lost_the_syncer_is_not_blamed():
    changes = {"role": "follower", "peer": C, "connected": False, "election": election(role="peer", follows=A)}
    (found,) = assess(status(changes)).problems
    assert found.cause == "Syncer abababab does not answer standby efefefef." and "doctor" not in found.remedy


@pytest.mark.parametrize("changes", [{}, pending(20), waited(90), losses(1, 2)])
def test_a_rollback_explains_the_pause_without_hiding_a_problem(changes):
    health = assess(status(changes | {"rollback_progress": "rolling back: 3 of 24 fragments"}))
    assert health.summary.endswith("Rolling back: 3 of 24 fragments.")
    assert health.state == assess(status(changes)).state


def test_the_guide_lists_every_code():
    guide = (Path(__file__).parents[3] / "docs/guides/monitoring.md").read_text()
    assert [code for code in CODES if f"`{code}`" not in guide] == []


def test_the_trend_ignores_noise_and_losses_before_a_rollback():
    cases = losses(5), losses(5, 4), losses(*[2] * 8, 2.1), losses(1, 1, 1, 1, 3, 2) | {"rollback": 4}
    assert [assess(status(each)).learning.state for each in cases] == ["unknown", "improving", "flat", "improving"]
    assert assess(status(losses(5, 5))).learning.state == "unknown"


def test_the_trend_after_a_rollback_keeps_the_first_loss():
    def text(*after):
        return assess(status(losses(7, 4, 5, *after) | {"rollback": 3})).learning.text

    assert text(3.5, 3) == "Held-out loss fell from 3.5000 to 3.0000 since the rollback; it began at 7.0000."
    assert text(*[3.5] * 9) == "Held-out loss is level at 3.5000; it began at 7.0000."


def test_a_pause_for_a_full_disk_says_so():
    (found,) = assess(status(learner("paused_for_disk"))).problems
    assert found.code == "learners_paused" and "1 paused (1 by a full disk)" in found.cause


def test_a_run_without_an_end_is_pointed_to_the_cooldown():
    assert "finish RUN --cooldown" in assess(status({})).eta_text


def test_learners_of_which_nothing_is_known_are_only_counted():
    known = status({}).model_dump()["learners"]
    text = "\n".join(status_lines(status({"learners": [*known, {"peer": A}, {"peer": C}]}), verbose=False))
    assert "away" not in text and "2 earlier learner(s) have not connected" in text


def test_the_held_out_loss_says_that_it_keeps_excluded_files():
    excluded = {"rules": {"exclude": {"value": "bad.jsonl", "amended_at": 4}}}
    said = ["still among the held-out data" in str(status_lines(status(losses(5) | each))) for each in ({}, excluded)]
    assert said == [False, True]


def test_a_falling_loss_stays_falling_when_a_new_syncer_repeats_an_evaluation():
    curve = [(1, 0, 0, 3.1337), (5, 1, 468, 3.1335), (37, 31, 13060, 3.07), (79, 71, 24576, 3.0661)]
    for repeats in range(6):
        again = [(82 + n, 71, 24576, 3.0661) for n in range(repeats)]
        assert assess(status({"curve": curve + again})).learning.state == "improving"
    assert assess(status(losses(3.1, 3.0, 2.9999))).learning.state == "improving"


def test_the_nearest_limit_ends_the_run_and_only_minutes_pass_in_a_stall():
    rule = {"schedule": {"stop_tokens": 2000, "stop_commits": 500, "stop_minutes": 9, "deadline_s": 300}}
    assert [assess(status(each)).eta_s for each in ({}, rule, rule | learner("away"))] == [None, 100, 300]


def test_failover_needs_a_standby_and_a_majority_without_the_syncer():
    cases = election(), election(standbys=[]), election(electors=[seat(A), seat(B, here=False), seat(C)]), None
    assert [assess(status({"election": each})).failover.possible for each in cases] == [True, False, False, None]


@pytest.mark.parametrize(
    ("electors", "plan", "advice"),
    [
        ([seat(A)], "needs_third_peer", "failover needs a learner or a second standby."),
        ([seat(A)], "needs_third_machine", "a learner or a second standby on a third machine."),
        ([seat(A), seat(B)], "", "failover needs three electors."),
        ([seat(A), seat(B, here=False), seat(C)], "", f"restart {B[:8]}, or add a standby."),
    ],
)
def test_failover_advice_asks_for_a_machine_only_if_the_roster_needs_one(electors, plan, advice):
    given = election(electors=electors) | {"roster_plan_code": plan}
    assert assess(status({"election": given})).failover.text.endswith(advice)


def test_the_verdict_names_lost_failover_but_not_in_a_run_without_standbys():
    cases = election(), election(standbys=[]), election(standbys=[], electors=[seat(A)])
    lines = [log_line(Observation(status({"election": each}))) for each in cases]
    assert ["Failover is not possible" in line for line in lines] == [False, True, False]


def test_a_stale_status_is_never_shown_as_healthy():
    seen = Observation(status({}), age_s=40, stale=True, error="refused")
    assert screen_text(seen).plain.startswith("unknown (unreachable): No status for 40 s: refused.")
    assert json.loads(json_line(seen))["health"]["state"] == "unknown"


def test_names_stay_text():
    name = "[/red]:smile:\x1b[2J\u202e\n"
    seen = Observation(status(learner(host=name) | {"name": name, "disk_full": name}))
    Console(file=(out := io.StringIO()), width=200, color_system=None).print(screen_text(seen))
    assert out.getvalue().count("[/red]:smile:?[2J??") == 3
    assert log_line(seen).isprintable() and json_line(seen).isprintable()


def test_a_stall_names_the_entry_that_is_not_durable_and_who_lacks_it():
    summary = assess(status(pending(90) | waited(90))).summary
    assert "Entry 8 " in summary and f"{B[:8]}, {C[:8]}" in summary and A[:8] not in summary


@pytest.mark.parametrize(("codec", "advice"), [("fp32:64", "int4"), ("int4:64", "sparse"), ("sparse:12", None)])
def test_slow_uploads_never_get_a_codec_that_sends_as_much_or_more(codec, advice):
    changes = learner("training, uploading fragment 0") | waited(90) | {"rules": {"codec_up": {"value": codec}}}
    [problem] = assess(status(changes)).problems
    assert f"codec_up={advice}`" in problem.remedy if advice else "codec_up" not in problem.remedy


def test_the_closing_round_is_not_reported_as_training():
    closing = status({"waiting": [{"reason_code": Why.CLOSING.name}]})
    assert "Training is over" in assess(closing).summary
    after_last_round = status({"schedule": {"deadline_s": 0}})
    assert "Training is over" in assess(after_last_round).summary


def test_a_restarted_founder_is_not_warned_about_failover_but_a_standby_that_took_over_is():
    alone = {"election": election(standbys=[], electors=[seat(A)]) | {"term": 2}, "term": 2}
    found = [assess(status(alone | {"is_founder": each})).failover for each in (True, False)]
    assert [each.is_expected for each in found] == [False, True]
    assert "geo-diloco join invite.txt --no-train" in found[0].text


@pytest.mark.parametrize("reason", [Why.BELOW_QUORUM(0, 1, 1), Why.GRACE(5, 9), all_of(Why.GRACE(5, 9), "more")])
def test_a_wait_is_explained_without_the_protocols_words(reason):
    waiting = [{"reason": text_of(reason), "reason_code": reason.code, "open_ms": 90_000}]
    (found,) = assess(status(waited(90) | {"waiting": waiting})).problems
    assert found.code == "round_overdue" and not re.search("quorum|grace", found.cause + found.remedy)
