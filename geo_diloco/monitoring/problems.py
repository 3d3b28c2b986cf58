"""Diagnose why a run is delayed or at risk. Each problem has a stable code and a remedy."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, replace
from itertools import takewhile
from statistics import median_high
from typing import Literal

from geo_diloco.common.observability import printable
from geo_diloco.common.wording import brief_sentence
from geo_diloco.monitoring.outlook import duration_text
from geo_diloco.monitoring.relay import bottleneck_texts
from geo_diloco.protocol.chain.series import TIMELINE_ROUNDS
from geo_diloco.protocol.metrics import IDLE_EXPERTS, IDLE_SHARE
from geo_diloco.protocol.reasons import Why
from geo_diloco.runtime.wire.status import LearnerInfo, RunStatus

Severity = Literal["stalled", "unknown", "degraded", "starting"]
StoppedRole = Literal["founder", "standby", "peer"]

PATIENCE_S = 60.0
"""How long a run may go without progress before that is a problem. `_patience_s` raises this limit for slow runs."""
STARTUP_S = 600.0
"""How long a run without commits may wait for learners before it counts as stalled."""
PENDING_S = 15.0
"""How long an entry may take to become durable before the delay is reported as a problem."""
UPLOAD_S = 3600.0
"""How long uploads may hold up a round before the run counts as stalled."""
SILENCE_S = 30.0
"""How long a learner may be silent or disconnected before that is a problem. A checkpoint or a restart takes less."""
MISSING_S = 86_400.0
"""After this long, a learner that was disconnected without a goodbye is no longer missed."""
SILENT_SHARE = 0.05
"""The share of the sites whose silence degrades a run. Among very many, some are always silent."""
IDLE_EXPERTS_MAX = 0.05
METRIC_SWEEPS = 2
"""After this many merges of each fragment, the selected metric should be among the reported ones."""
_EVALUATION_PREFIXES = ("eval", "val", "test")
_REFORM = "`geo-diloco reform RUN_DIR --electors all-live --force`"
_CUT_OFF = "Check that machine's connection: if it is cut off, the run may be going on without it."
_CONNECTION_CODES = frozenset(
    {
        *("no_syncer", "new_syncer", "no_majority", "disconnected", "commits_blocked", "not_durable"),
        *("no_learners", "learners_silent", "below_quorum", "overloaded", "slow_uploads", "round_overdue"),
        *("standby_unreachable", "bootstraps_silent"),
    }
)
"""The problems that a relay's failure causes. Their own remedies would not help."""

REMEDIES = {
    "unreachable": "Check that the founder or a standby is running; `geo-diloco doctor INVITE` tests the connection.",
    "peer_stopped": "Start the peer again in its folder.",
    "invalid_status": "Run the same release of geo-diloco here and on the syncer.",
    "starting": "Loading a large model or corpus takes minutes; if it takes longer, check the logs.",
    "no_syncer": "Wait for the election. If it does not end, restart the founder or a standby in its folder.",
    "new_syncer": "Wait; running learners reconnect by themselves.",
    "no_majority": f"{_CUT_OFF} Otherwise restart the missing electors. Only if they are lost for good: "
    "`geo-diloco reform RUN_DIR --electors all-live`.",
    "disconnected": "Wait; the syncer may be changing. If this lasts, run `geo-diloco doctor INVITE` on that machine.",
    "commits_blocked": "Check the disks and links of the syncer and the other electors.",
    "not_durable": "Check the disks and links of those electors. Restart a standby that is stuck, or stop it.",
    "data_damaged": f"Start any peer that took part; it sends its copy. To continue without those entries: {_REFORM}.",
    "state_lost": "Start a standby of the run, or use `geo-diloco restore URL`. Otherwise save the model with "
    "`geo-diloco export RUN_DIR --to my-model --merge` on any peer, and begin a new run from it.",
    "vote_lost": "Leave this peer running, and run `geo-diloco reform RUN_DIR --electors all-live`.",
    "history_lost": "To keep the newer model, first run `geo-diloco export --merge` on a learner's folder. Then "
    f"continue from this peer's older state, which the learners follow: {_REFORM}.",
    "disk_full": "Free space on that peer's disk, and it continues by itself; or raise its --max-disk.",
    "upgrade_needed": "Install the run's version of geo-diloco on that peer, and start it again in its folder.",
    "no_learners": "Start a learner with `geo-diloco join INVITE`; it can take a minute or two to appear.",
    "learners_paused": "Run `geo-diloco resume` on their machines, free their disks, wait for their hours, or add "
    "learners.",
    "learners_silent": "Check those machines, and their logs for a hung training loop or data source. A machine that "
    "may come and go should join with --volunteer.",
    "work_rejected": "Check their data and hardware; `geo-diloco pardon RUN_DIR PEER` readmits an excluded learner.",
    "below_quorum": "Add learners, or lower the quorum with `geo-diloco amend RUN_DIR --set quorum=N`.",
    "overloaded": "Lengthen the interval with `geo-diloco amend RUN_DIR --set interval_steps=N`, or add a standby.",
    "slow_uploads": "Raise the learners' --max-up, or use faster links.",
    "round_overdue": "Check the logs of the syncer and the learners for failed transfers or merges.",
    "rollback_interrupted": "Repeat `geo-diloco rollback RUN_DIR`. Without a snapshot, continue from the current "
    "weights with `geo-diloco rollback RUN_DIR --cancel`.",
    "loss_rising": "If it does not recover, `geo-diloco rollback RUN_DIR` restores the best weights.",
    "weights_unchanged": "Check the learners' logs for skipped steps. If they train in float16, use bfloat16 or "
    "float32. In a script, check the learning rate, the gradients, and that the optimizer steps.",
    "experts_idle": "Early in a run this often passes. If it lasts, lower the rate with `geo-diloco amend RUN_DIR "
    "--set learning_rate=X`, or begin a run with fewer experts or a larger router_aux_loss_coef.",
    "metric_missing": "Log that name in the script, or pass it to `learner.report_metrics`. Training goes on without "
    "it, but no snapshot is the best.",
    "standby_unreachable": "Check the standby's firewall and its --announce address, or its relay.",
    "relay_down": "Check the bootstrap that relays; this peer registers again by itself.",
    "relay_slow": "Raise the bootstrap's --max-up, or lengthen the interval.",
    "standby_slow": "Give it a faster link or more cores, or restart it with --no-mirror so that it only stands by.",
    "bootstraps_silent": "Check that peer's connection. Then restart a bootstrap, or give new peers --contact "
    "HOST:PORT of the syncer.",
    "publishing_failed": "The syncer's log says why. Check the bucket, its credentials, and --public-url.",
    "no_room_for_snapshots": "Free space on that machine or raise its --max-disk, or ask for fewer with "
    "`geo-diloco amend RUN_DIR --set keep_every=N`.",
    "backup_overdue": "Check the syncer's log, and the space and credentials of the backup location.",
}


@dataclass(frozen=True)
class Problem:
    code: str
    severity: Severity
    cause: str
    remedy: str


def problem(code: str, severity: Severity, cause: str, remedy: str = "") -> Problem:
    return Problem(code, severity, printable(cause[:400]), remedy or REMEDIES[code])


def resume_text(role: StoppedRole, folder: str = "RUN_DIR") -> str:
    """Return a sentence that tells the user how to restart a stopped peer."""
    if role == "founder":
        return f"Resume it with `geo-diloco start {folder}`."
    if role == "standby":
        command = f"geo-diloco join invite.txt --no-train --run-dir {folder}"
        return f"Resume it with `{command}`, giving the founder's invite.txt and the address flags that it had."
    return f"Once the founder or a standby is running, rejoin with `geo-diloco join INVITE --run-dir {folder}`."


def is_election_overdue(status: RunStatus) -> bool:
    """Return whether the run has had no syncer for at least `PATIENCE_S`.

    Before that, an elector that seems to be missing may only be reconnecting.
    """
    if _has_relay_just_returned(status):
        return False
    return (status.activity.no_syncer_s or 0.0) >= PATIENCE_S


def _has_relay_just_returned(status: RunStatus) -> bool:
    returned_s = status.relay.returned_s if status.relay else None
    return returned_s is not None and returned_s < PATIENCE_S


def bootstraps_silent_since(status: RunStatus) -> float | None:
    """Return since when no bootstrap has answered, or None.

    A relay is a bootstrap. A peer notices its return within seconds, but pings the bootstraps only once a minute.
    """
    since = status.bootstraps.silent_since
    has_relay = status.relay is not None and not status.relay.problem
    return since if since is not None and 0 < since < 1e11 and not has_relay else None


def find_problems(status: RunStatus) -> Iterator[Problem]:
    """Yield the root cause if the run is delayed, and then risks such as an unreachable standby or a late backup."""
    found = list(_run_problems(status))
    if (relay := status.relay) and relay.problem:
        is_stalled = any(each.severity == "stalled" and each.code in _CONNECTION_CODES for each in found)
        cause = f"Peer {status.peer[:8]} can't be reached through {relay.address}: {relay.problem}."
        remedy = printable(relay.remedy[:200])
        remedy = remedy and f"{remedy[0].upper()}{remedy[1:]}."
        yield problem("relay_down", "stalled" if is_stalled else "degraded", cause, remedy)
        found = [each for each in found if each.code not in _CONNECTION_CODES]
    elif texts := bottleneck_texts(status):
        yield problem("relay_slow", "degraded", *texts)
    if relay and relay.down and not relay.problem:
        down = printable(", ".join(relay.down)[:200])
        cause = f"Peer {status.peer[:8]} can't be reached through {down}, but it can through {relay.address}."
        yield problem("relay_down", "degraded", cause, "Start that relay again, or name another in its place.")
    yield from found


def _run_problems(status: RunStatus) -> Iterator[Problem]:
    checks = (_follower_problem, _disk_problem) if status.role != "syncer" else _SYNCER_CHECKS
    if cause := next(filter(None, (check(status) for check in (damage_problem, *checks))), None):
        yield cause
    else:
        yield from filter(None, (_silence_problem(status), _exclusion_problem(status)))
    if (election := status.election) and (
        election.unreachable or (election.dialled is False and status.role != "syncer")
    ):
        names = ", ".join(each.peer[:8] for each in election.unreachable[:4]) or status.peer[:8]
        yield problem("standby_unreachable", "degraded", f"The syncer cannot reach standby {names}.")
    if missing := _metric_problem(status):
        yield missing
    if (idle := status.reported_values.get(IDLE_EXPERTS, 0.0)) >= IDLE_EXPERTS_MAX:
        cause = f"{idle:.0%} of the experts are idle: they get under {IDLE_SHARE:.0%} of an even share of the tokens."
        yield problem("experts_idle", "degraded", cause)
    if names := ", ".join(each.peer[:8] for each in status.slow_standbys if each.fragments_max == 0):
        yield problem("standby_slow", "degraded", f"Standby {names} is too slow to share the merge.")
    if status.bootstraps.count and bootstraps_silent_since(status):
        yield problem("bootstraps_silent", "degraded", "No bootstrap answers, so new peers may not find the run.")
    if (backup := status.backup) and backup.pending_s > 3 * backup.every_s + 600:
        yield problem("backup_overdue", "degraded", f"No backup has succeeded for {duration_text(backup.pending_s)}.")
    if status.kept and (names := ", ".join(peer[:8] for peer in status.kept.short_servers[:4])):
        yield problem("no_room_for_snapshots", "degraded", f"Server {names} can't keep all the requested snapshots.")
    if status.publishing and status.publishing.problem:
        cause = f"The servers carry all downloads, because the public location fails: {status.publishing.problem}."
        yield problem("publishing_failed", "degraded", cause)


def silent_learners(status: RunStatus) -> list[LearnerInfo]:
    """Return the learners that should be training, and have not been heard of for a while."""
    is_over = status.finished or (status.schedule is not None and status.schedule.deadline_s == 0)
    resting = status.plan.resting if status.plan else []
    present = {each.host for each in status.learners if each.connected}

    def is_silent(learner: LearnerInfo) -> bool:
        if learner.idle_s is None:
            return learner.connected and learner.state == Why.SILENT.name
        if learner.state == Why.AWAY.name:
            is_replaced = learner.host in present
            return SILENCE_S <= learner.idle_s < MISSING_S and not (learner.has_left or is_replaced)
        if learner.state == Why.STARTING.name:  # as a hung learner looks to a new syncer
            return learner.step > 0 and learner.idle_s >= STARTUP_S
        return learner.state == Why.SILENT.name and learner.idle_s >= SILENCE_S

    return [] if is_over else [each for each in status.learners if is_silent(each) and each.peer not in resting]


def silent_sites(status: RunStatus) -> list[LearnerInfo]:
    """Return the silent learners that the run counts on. A volunteer may vanish at any time."""
    return [each for each in silent_learners(status) if not each.is_volunteer]


def silence_text(status: RunStatus, silent: list[LearnerInfo]) -> str:
    def fact(learner: LearnerInfo) -> str:
        what = "has reported no step" if learner.connected else "has been out of reach"
        since = "" if learner.idle_s is None else f" for {duration_text(learner.idle_s)}"
        return f"{status.name_of(learner)} {what}{since}"

    more = [f"{len(silent) - 3} more are silent"] if len(silent) > 3 else []
    return "; ".join([*map(fact, silent[:3]), *more])


def _are_missed(learners: list[LearnerInfo], among: list[LearnerInfo]) -> bool:
    return bool(learners) and len(learners) >= SILENT_SHARE * sum(each.connected for each in among)


def _is_merging(status: RunStatus) -> bool:
    age_s = status.activity.commit_age_s
    return age_s is not None and age_s < _patience_s(status)


def _merges_volunteers(status: RunStatus) -> bool:
    """Return whether most learners are volunteers, and this syncer has merged lately.

    Such a run is as fast as whoever is present, so it is no fault that it waits for them or for their links.
    """
    are_most_volunteers = 2 * sum(each.is_volunteer for each in status.learners) > len(status.learners)
    return are_most_volunteers and bool(status.rounds) and _is_merging(status)


def _silence_problem(status: RunStatus) -> Problem | None:
    silent = silent_sites(status)
    if not _are_missed(silent, among=[each for each in status.learners if not each.is_volunteer]):
        return None
    return problem("learners_silent", "degraded", f"Learner {silence_text(status, silent)}.")


def _exclusion_problem(status: RunStatus) -> Problem | None:
    recent = (each for each in status.learners if each.idle_s is not None and each.idle_s < MISSING_S)
    excluded = [each for each in recent if each.state == Why.EXCLUDED.name]
    if not _are_missed(excluded, among=status.learners):
        return None
    names = ", ".join(map(status.name_of, excluded[:4]))
    return problem("work_rejected", "degraded", f"Learner {names} sent bad work, and is excluded.")


def unchanged_problem(status: RunStatus) -> Problem | None:
    """Report that the learners' deltas were all zero for two sweeps, or in every known merge of a finished run."""
    empty = list(takewhile(lambda each: each.is_empty, reversed(status.timeline)))
    fragments = len(status.versions) or len({each.fragment for each in status.timeline})
    needed = min(2 * fragments, len(status.timeline) if status.finished else TIMELINE_ROUNDS)
    if not empty or len(empty) < needed:
        return None
    cause = f"The learners report steps, but their work in the last {len(empty)} merges changed no weight."
    return problem("weights_unchanged", "degraded", cause)


def _metric_problem(status: RunStatus) -> Problem | None:
    """Report a selected metric that nobody sends. One from an evaluation is missed only once others like it came."""
    reported = status.reported
    if reported is None or not reported.selected or reported.curve or reported.selected in reported.latest:
        return None
    names = list(status.reported_values)
    if reported.selected.startswith(_EVALUATION_PREFIXES):
        names = [name for name in names if name.startswith(_EVALUATION_PREFIXES)]
    if not names or min(status.versions, default=0) < METRIC_SWEEPS:
        return None
    cause = f"No learner reports {reported.selected[:100]}, by which the run is judged. They report "
    return problem("metric_missing", "degraded", f"{cause}{', '.join(sorted(names, key=len))}.")


def damage_problem(status: RunStatus) -> Problem | None:
    """Return the problem caused by lost or damaged files on the peer that sent `status`, if any.

    Nothing is reported for a standby that follows a syncer, because it recovers the data automatically.
    """
    damage, election = status.damage, status.election
    if damage is None or election is None or election.follows is not None:
        return None
    peer = f"Peer {status.peer[:8]}"
    if damage.kind == "old_copy":
        cause = f"{peer} runs from an old copy of its folder: another peer has entry {damage.seq}, which it forgot."
        return problem("history_lost", "degraded" if _is_merging(status) else "stalled", cause)
    if damage.kind == "vote":
        return problem("vote_lost", "stalled", f"{peer} is the only elector, but its vote.json was lost or replaced.")
    if status.role != "syncer" and len(election.roster) > 1 and not is_election_overdue(status):
        return None  # another elector is likely to have the data
    if damage.kind == "state":
        cause = f"{peer} has no snapshot that its {damage.file} leads to, so it cannot serve."
        return problem("state_lost", "stalled", cause)
    cause = (
        f"{peer} has lost entry {damage.seq}: {damage.file} is damaged or missing, and no peer has sent a copy. "
        f"Entries {damage.seq} to {damage.last_seq} depend on it."
    )
    if damage.has_state:
        cause = f"{peer} has lost {damage.file}, the update of entry {damage.seq}, and is saving a snapshot instead."
        if len(election.roster) == 1:
            return problem("data_damaged", "degraded", cause, "Wait; merging continues once the snapshot is on disk.")
        return _durability_problem(status)
    return problem("data_damaged", "stalled", cause)


def _durability_problem(status: RunStatus) -> Problem | None:
    """Return a problem if an entry is taking too long to become durable.

    Learners adopt only durable commits, so this delay also stalls them. It is therefore checked before
    `_learner_problem`.
    """
    election = status.election
    if election is None or (pending_s := (election.pending_ms or 0) / 1000) < PENDING_S:
        return None
    seq = election.head_seq if election.durable_seq is None else election.durable_seq + 1
    names = ", ".join(each.peer[:8] for each in election.electors if (each.stored_seq or 0) < seq)
    cause = f"Entry {seq} is not durable after {duration_text(pending_s)}: electors {names} have not stored it."
    severity: Severity = "stalled" if pending_s > _patience_s(status) else "degraded"
    if (damage := status.damage) is not None and damage.kind == "update":
        cause += f" The syncer's {damage.file} is damaged, and entries {damage.seq} to {damage.last_seq} depend on it."
        return problem("data_damaged", severity, cause)
    return problem("not_durable", severity, cause)


def _rollback_problem(status: RunStatus) -> Problem | None:
    if not status.rollback_interrupted:
        return None
    cause = "A rollback was interrupted, and nothing is merged while only some fragments are rolled back."
    return problem("rollback_interrupted", "stalled", cause)


def _disk_problem(status: RunStatus) -> Problem | None:
    if not status.disk_full:
        return None
    severity: Severity = "stalled" if status.role == "syncer" else "degraded"
    return problem("disk_full", severity, f"Peer {status.peer[:8]} cannot store data: {status.disk_full}.")


def _majority_problem(status: RunStatus) -> Problem | None:
    electors = status.election.electors if status.election else []
    missing = [each.peer[:8] for each in electors if not each.here]
    if not missing or 2 * len(missing) < len(electors):
        return None
    remedy = "" if is_election_overdue(status) else f"Wait a minute; electors reconnect by themselves. {_CUT_OFF}"
    is_alone = all(each.peer == status.peer for each in electors if each.here)
    reach = "none of the other electors" if is_alone else "too few electors for a majority"
    cause = f"Peer {status.peer[:8]} reaches {reach}: {len(missing)} of {len(electors)} missing ({', '.join(missing)})."
    return problem("no_majority", "stalled", cause, remedy)


def _follower_problem(status: RunStatus) -> Problem | None:
    if not status.role:
        return problem("starting", "starting", "The peer is still starting.")
    if (election := status.election) and election.follows is None:
        is_recent = not is_election_overdue(status)
        if status.activity.idle_s < PATIENCE_S and status.activity.commit_age_s is None:
            return problem("no_syncer", "starting", f"Standby {status.peer[:8]} is looking for the syncer.")
        why = brief_sentence(election.candidacy, election.candidacy_code, otherwise="an election has yet to succeed")
        if (minority := _majority_problem(status)) is None:
            return problem("no_syncer", "stalled", f"The run has no syncer: {why}.")
        return replace(minority, code="no_syncer") if is_recent else minority
    if status.connected is False and election and election.follows:
        cause = f"Syncer {election.follows[:8]} does not answer standby {status.peer[:8]}."
        remedy = "Wait. If the syncer is down, an election begins when its lease expires."
        return problem("disconnected", "degraded", cause, remedy)
    if status.connected is False:
        return problem("disconnected", "degraded", f"Peer {status.peer[:8]} is not connected to the syncer.")
    if status.activity.commits_per_s == 0 and status.activity.idle_s > PATIENCE_S:
        cause = f"This peer has seen no commit for {duration_text(status.activity.idle_s)}."
        return problem("round_overdue", "degraded", cause)  # only the syncer knows whether steps got slower
    return None


def _learner_problem(status: RunStatus) -> Problem | None:
    """Explain why too few learners are training to reach the quorum."""
    quorum, idle_s = status.schedule.quorum if status.schedule else 1, status.activity.idle_s
    doing = Counter(each.state for each in status.learners if each.connected)
    lacking = quorum - doing["training"]
    is_over = status.schedule is not None and status.schedule.deadline_s == 0
    if lacking <= 0 or is_over or _merges_volunteers(status):
        return None
    if status.refused and doing["starting"] + doing["paused"] + doing["silent"] < lacking:
        last = status.refused[-1]
        cause = f"Too few learners, and peer {last.peer[:8] or 'without an id'} was refused: {last.reason}."
        return problem("upgrade_needed", "stalled", cause)
    if doing["starting"] >= lacking:
        if idle_s < STARTUP_S:
            return problem("starting", "starting", "Learners are connected and have not finished their first step.")
        return problem("starting", "degraded", f"No commit for {duration_text(idle_s)}; learners are still loading.")
    is_new = not status.commits and idle_s < STARTUP_S
    counts = f"{doing['training']} training, and a round needs {quorum}"
    if doing["paused"] >= lacking:
        full = sum(each.doing_code == Why.PAUSED_FOR_DISK.name for each in status.learners)
        paused = f"{doing['paused']} paused" + (f" ({full} by a full disk)" if full else "")
        return problem("learners_paused", "stalled", f"Learners are paused: {paused}, {counts}.")
    if doing["excluded"] >= lacking:
        return problem("work_rejected", "stalled", f"Learners sent bad work: {doing['excluded']} excluded, {counts}.")
    if doing["silent"] >= lacking:
        cause = f"Learners report no progress: {doing['silent']} silent, {counts}."
        if silent := silent_learners(status):
            cause += f" Learner {silence_text(status, silent)}."
        return problem("learners_silent", "stalled" if idle_s > _patience_s(status) else "degraded", cause)
    if status.term > 1 and status.commits and not status.rounds and idle_s < PATIENCE_S:
        return problem("new_syncer", "degraded", f"The syncer has changed or restarted; learners: {counts}.")
    if status.commits and _has_relay_just_returned(status):
        return problem("new_syncer", "degraded", f"The syncer's relay is back; learners: {counts}.")
    if doing.total() == doing["leaving"]:
        return problem("no_learners", "starting" if is_new else "stalled", "No learner is connected.")
    remedy = REMEDIES["below_quorum" if quorum > 1 else "no_learners"]
    return problem("below_quorum", "starting" if is_new else "stalled", f"Too few learners: {counts}.", remedy)


def _patience_s(status: RunStatus) -> float:
    """Return how long this run may go without progress before that is a problem.

    This is the longest of `PATIENCE_S`, two sync intervals at the median step time, and three median rounds.
    """
    step_ms = median_high([each.step_time_ms for each in status.learners if each.connected] or [0.0])
    steps = 2 * max(2, status.schedule.interval_steps if status.schedule else 0)
    round_ms = median_high([each.quorum_wait_ms + each.grace_ms for each in status.timeline] or [0])
    step_ms *= status.bottleneck.slowdown if status.bottleneck else 1
    return max(PATIENCE_S, steps * step_ms / 1000, 3 * round_ms / 1000)


def _round_problem(status: RunStatus) -> Problem | None:
    """Explain a round that is open for too long although enough learners train."""
    idle_s, patience_s = status.activity.idle_s, _patience_s(status)
    if status.election and status.election.append and idle_s > patience_s:
        why = brief_sentence(status.election.append, status.election.append_code, otherwise="it waits for the electors")
        return problem("commits_blocked", "stalled", f"The syncer cannot commit: {why}.")
    oldest = max(status.waiting, key=lambda each: each.open_ms or 0, default=None)
    if oldest is None or (open_s := (oldest.open_ms or 0) / 1000) <= patience_s:
        return None
    if (ready_s := status.activity.shortage_age_s) is not None and (open_s := min(open_s, ready_s)) <= patience_s:
        return None  # the round stayed open while learners were paused or away
    if oldest.is_below_quorum and _merges_volunteers(status):
        return None
    severity: Severity = "stalled" if idle_s > patience_s else "degraded"
    waited = f"Fragment {oldest.fragment} has waited {duration_text(open_s)}"
    suspects = {each.peer for each in status.standings if each.state != "accepted"}
    trusted = [each for each in status.learners if each.state == "training" and each.peer not in suspects]
    if suspects and len(trusted) < (status.schedule.quorum if status.schedule else 1):
        return problem("work_rejected", severity, f"{waited}, because the learners' work is rejected.")
    if oldest.is_below_quorum and (uploads := sum(each.is_uploading for each in trusted)):
        cause = f"{waited} for uploads ({uploads} in progress)."
        return problem("slow_uploads", severity if open_s > UPLOAD_S else "degraded", cause, _upload_remedy(status))
    why = brief_sentence(oldest.reason, oldest.reason_code, otherwise="some learners' work is still missing")
    return problem("round_overdue", severity, f"{waited}: {why}.")


def overload(status: RunStatus) -> Problem | None:
    """Describe a bottleneck that has lasted, unless it is the relay."""
    if (found := status.bottleneck) is None or found.for_s < PATIENCE_S or bottleneck_texts(status):
        return None
    return problem("overloaded", "degraded", found.cause, printable(found.remedy[:400]))


def _overload_problem(status: RunStatus) -> Problem | None:
    """Volunteers' links are often slow, and the syncer cannot tell equally slow ones from a slow link of its own."""
    is_at_links = status.bottleneck is not None and status.bottleneck.code != "merging"
    return None if is_at_links and _merges_volunteers(status) else overload(status)


def _upload_remedy(status: RunStatus) -> str:
    """Return advice for slow uploads. It suggests another codec only if one compresses more than the current one."""
    rule = status.rules.get("codec_up")
    name = str(rule.value).partition(":")[0] if rule else "sparse"
    if name == "sparse":
        return REMEDIES["slow_uploads"]
    amend = f"geo-diloco amend RUN_DIR --set codec_up={'sparse' if name == 'int4' else 'int4'}"
    return f"Raise the learners' --max-up, or compress more: `{amend}`."


_SYNCER_CHECKS = (
    _majority_problem,
    _disk_problem,
    _durability_problem,
    _rollback_problem,
    _learner_problem,
    _round_problem,
    _overload_problem,
)
