"""Format a run's status for the terminal, removing control characters from the text that peers supplied."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from geo_diloco.cli.wrapping import wrapped
from geo_diloco.common.observability import printable
from geo_diloco.errors import RemoteProtocolError
from geo_diloco.monitoring.changes import amendment_lines, change_text, cooldown_seq, value_text
from geo_diloco.monitoring.health import Health, assess
from geo_diloco.monitoring.outlook import setback_lines, share_done, share_text, standby_advice
from geo_diloco.monitoring.problems import bootstraps_silent_since, is_election_overdue
from geo_diloco.monitoring.relay import load_text
from geo_diloco.monitoring.report import report_lines, report_of
from geo_diloco.runtime.discovery.directory import silence_text
from geo_diloco.runtime.wire.status import ElectionInfo, RunStatus, SeatInfo, WaitInfo
from geo_diloco.runtime.wire.urls import is_relayed

STANDINGS_LISTED = 20
LEADERS_LISTED = 10
RECENT_SHARE = 0.9
"""A held-out loss counts as current if it was measured after this share of the merged tokens."""
_REQUIRED = ("run", "name", "term", "seq", "finished", "progress", "commits", "tokens_total", "heldout", "learners")


def status_text(raw: Mapping[str, Any], *, verbose: bool = True) -> str:
    """Format the result of `fetch_status`. Raises RemoteProtocolError if it is not a status."""
    status = RunStatus.parse(raw, _REQUIRED)
    lines = status_lines(status, verbose=verbose)
    if skipped := sorted(raw.keys() & RunStatus.model_fields.keys() - status.model_fields_set):
        lines.append(f"warning: could not read {', '.join(skipped)}; the peer may run another release (see --json)")
    return "\n".join(lines)


def status_lines(status: RunStatus, *, verbose: bool = True) -> list[str]:
    """Return the title, the verdict and the details. Raises RemoteProtocolError for numbers that are out of range."""
    try:
        title, *details = map(printable, _lines(status) if verbose else _plain_lines(status))
    except OverflowError as exc:
        raise RemoteProtocolError(f"the response is not a run's status: {exc}") from exc
    report = report_of(status)
    judgement = [] if report is None else ["", *(wrapped(printable(line)) for line in report_lines(report))]
    return [title, *verdict_lines(assess(status)), *setback_lines(status.setbacks), "", *details, *judgement]


def verdict_lines(health: Health) -> list[str]:
    lines = [] if health.problems and health.state != "finished" else [f"{health.state}: {health.summary}"]
    for each in health.problems:
        lines += [f"{each.severity} ({each.code}): {each.cause}", f"  {each.remedy}"]
    if health.state != "unknown":
        lines += [] if health.learning.text in (each.cause for each in health.problems) else [health.learning.text]
        lines += [] if health.state == "finished" else [health.eta_text]
    if health.failover.possible is False and health.failover.is_expected:
        lines.append(f"Failover is not possible. {health.failover.text}")
    return list(map(printable, lines))


def _plain_lines(status: RunStatus) -> list[str]:
    """Return the default, non-verbose details: progress, loss, amendments and learners."""
    unit = status.unit if status.is_language_model or status.is_script_run else "tokens or samples"
    commits = "" if status.commits is None else f" in {status.commits:,} commits"
    lines = [*_title_lines(status), f"{status.tokens_total:,} {unit} merged{commits}", *_loss_lines(status)]
    lines += map(plain_text, amendment_lines(status.rules))
    if cooldown_seq(status.rules):
        lines.append("a cooldown has ended the run" if status.finished else "the learning rate is falling to zero")
    lines += [change_text(each, status.unit) for each in status.changes if each.kind == "rollback"][-3:]
    if status.from_folder:
        sites = [
            f"  {status.peer_names.id_of(each.peer)}  {plain_text(each.host)}: held-out {each.heldout:.4f}"
            for each in status.learners
            if each.heldout
        ]
        return [*lines, *sites, *_credit_lines(status), _export_text(status)]
    lines += [*_plan_lines(status), *_relay_lines(status), *_learner_lines(status, verbose=False)]
    lines += [*_named(status, _slow_standby_lines(status)), *_standing_lines(status), *_credit_lines(status)]
    return lines + _named(status, _refused_lines(status), keeps_ids=True)


def _named(status: RunStatus, lines: Sequence[str], *, keeps_ids: bool = False) -> list[str]:
    """Call the peers in these lines by their names. The verbose lists keep the ids, which the owner's commands take."""
    return [status.peer_names.in_text(line, keeps_ids=keeps_ids) for line in lines]


def _plan_lines(status: RunStatus) -> list[str]:
    plan = [] if status.plan is None else [f"plan: {status.plan.text[:500]}"]
    places = [f"places: {status.places}, with {status.num_waiting} on the waiting list"] if status.places else []
    return [] if status.finished else [*plan, *places]


def _relay_lines(status: RunStatus) -> list[str]:
    """Describe the reporting peer's relay, and name the servers behind any relay. Learners are marked in their rows."""
    lines = []
    if status.relay is not None:
        lines.append(f"relay {plain_text(status.relay.address)} {load_text(status, status.relay)}")
    standbys = (status.election.standbys or []) if status.election else []
    servers = {each.peer: "standby" for each in standbys if is_relayed(each.address)}
    if status.served_by and is_relayed(status.served_by.address):
        servers[status.served_by.peer] = "syncer"
    if servers:
        lines.append(f"behind a relay: {', '.join(f'{role} {peer[:8]}' for peer, role in servers.items())}")
    return _named(status, lines, keeps_ids=True)


def _title_lines(status: RunStatus) -> list[str]:
    lines = [f"run {status.run} ({plain_text(status.name)}): {_state(status)}"]
    lines[0] += "" if status.epoch is None else f", epoch {status.epoch:.2f}"
    if status.from_folder:
        lines.append(f"no peer is online; showing what {plain_text(status.from_folder)} holds")
    return lines


def _loss_lines(status: RunStatus, *, verbose: bool = False) -> list[str]:
    lines = []
    if status.heldout:
        seq, loss, _ = status.heldout[-1]
        first = "" if status.commits is None else f" (first {status.heldout[0].loss:.4f})"
        unit = " nats per token" * status.is_language_model
        lines.append(f"held-out loss {loss:.4f}{unit}{f' at entry {seq}' * verbose}{_loss_age(status)}{first}")
        if names := [plain_text(peer[:8]) for peer in status.heldout_measured_by[:8]]:
            who = f"learner{'s' * (len(names) > 1)} {', '.join(names)}"
            lines += _named(status, [f"  measured by {who}, as the syncer is too slow"])
    lines += [f"  {plain_text(name)}: {value:.4g}" for name, value in list(status.metrics.items())[:32]]
    for each in status.heldout_sources[:32]:
        measured = "no held-out data" if each.loss is None else f"{each.loss:.4f}"
        lines.append(f"  {plain_text(each.name)} (weight {each.weight:.0%}): {measured}")
    if status.heldout and (excluded := status.rules.get("exclude")) and excluded.value:
        lines.append("  excluded files are still among the held-out data, so that the losses stay comparable")
    if reported := status.reported_values:
        lines.append("reported by the learners (median):")
        lines += [f"  {plain_text(name)}: {value:.4g}" for name, value in reported.items()]
    if status.loss_warning:
        lines.append(f"warning: {status.loss_warning[:400]}")
    if status.loss_files:
        lines.append(status.loss_files[:2000])
    return lines


def _loss_age(status: RunStatus) -> str:
    """Say when the newest held-out loss was measured, if the model has changed much since."""
    if status.current_loss is None:
        return ", measured before the rollback"
    if status.curve and (tokens := status.curve[-1].tokens) < RECENT_SHARE * status.tokens_total:
        return f", measured at {tokens:,} of {status.tokens_total:,} tokens"
    return ""


def _export_text(status: RunStatus) -> str:
    from geo_diloco.node.folder.finished import model_text, unfinished_page_advice
    from geo_diloco.node.folder.rundir import RunDir

    return "\n".join(filter(None, (unfinished_page_advice(RunDir(Path(status.from_folder))), model_text(status))))


def _refused_lines(status: RunStatus) -> list[str]:
    return [f"refused peer {each.peer[:8] or 'without an id'}: {each.reason[:200]}" for each in status.refused[:16]]


def _lines(status: RunStatus) -> list[str]:
    lines = _title_lines(status)
    counts = f"{status.tokens_total} {status.unit} merged (average over fragments)"
    counts = counts if status.commits is None else f"{status.commits} commits, {counts}"
    lines.append(f"term {status.term}, log entry {status.seq}: {counts}")
    if status.lineage:
        lines.append(f"continuing from the owner's reform {status.lineage}")
    if status.election:
        lines += _named(status, _election_lines(status, status.election), keeps_ids=True)
    lines += amended_lines({name: dict(rule) for name, rule in status.rules.items()})
    lines += [*_bootstrap_lines(status), *_loss_lines(status, verbose=True)]
    if status.rollback:
        lines.append(f"the owner rolled the model back at entry {status.rollback}")
    if status.from_folder:
        return [*lines, *_credit_lines(status), _export_text(status)]
    lines += [*_plan_lines(status), *_relay_lines(status), _bytes_text(status)]
    if status.disk_bytes:
        whose = "the syncer" if status.role == "syncer" else status.peer[:8]
        lines += _named(status, [f"{status.disk_bytes / 1e6:.1f} MB on {whose}'s disk"])
    lines += [*_learner_lines(status), *_standing_lines(status), *_credit_lines(status)]
    rest = [*_access_lines(status), *_round_lines(status), *_refused_lines(status), *_bulk_lines(status)]
    return [*lines, *_named(status, rest, keeps_ids=True)]


def _access_lines(status: RunStatus) -> list[str]:
    if (access := status.access) is None or not access.roles:
        return []
    groups: dict[str, dict[str, str]] = {}
    for each in access.peers:
        unnamed = "full invite" if each.role == "standby" else "no invite"
        invite = f"invite {each.name[:64]!r}" if each.name else unnamed
        role = "syncer" if status.served_by and each.peer == status.served_by.peer else each.role
        groups.setdefault(f"{role}, {invite}", {})[status.peer_names.machine_of(each.peer)] = each.peer[:8]
    heading = f"roles ({access.revoked} revoked):" if access.revoked else "roles:"
    return [heading, *(f"  {group}: {' '.join(peers.values())}" for group, peers in sorted(groups.items()))]


def _bytes_text(status: RunStatus) -> str:
    moved = f"in {status.bytes_in / 1e6:.1f} MB, out {status.bytes_out / 1e6:.1f} MB"
    if not (status.bytes_per_param_up or status.bytes_per_param_down):
        return moved  # of a peer that has not served: only who merges knows
    return (
        f"{moved}; per parameter and contribution {status.bytes_per_param_up:.3f} bytes up, "
        f"{status.bytes_per_param_down:.3f} down"
    )


def _state(status: RunStatus) -> str:
    if not status.finished:
        share = share_done(status.schedule, status.tokens_total, status.progress)
        return f"{share_text(share)} done" if status.has_end else "no end is set"
    return f"finished: {plain_text(status.finish_reason)}" if status.finish_reason else "finished"


# ---- who serves, and who could -----------------------------------------------------------------------------------


def _election_lines(status: RunStatus, election: ElectionInfo) -> list[str]:
    roles = {each.peer: " (standby)" for each in election.standbys or ()}
    roles |= {each.peer: " (learner)" for each in status.learners}
    roles |= {status.served_by.peer: " (syncer)"} if status.served_by else {}
    names = ", ".join(peer[:8] + roles.get(peer, "") for peer in election.roster)
    count = "1 elector" if len(election.roster) == 1 else f"{len(election.roster)} electors"
    lines = [*_served_lines(status, election), f"{count}: {names}"]
    if status.finished:
        return lines
    if election.role == "syncer" and election.roster_plan and not election.append:
        lines[-1] += f"; {plain_text(election.roster_plan)}"
    lines += [*_missing_lines(status, election), *_standby_lines(status, election), *_unreachable_lines(election)]
    return [*lines, *_collector_lines(status), *_slow_standby_lines(status)]


def _collector_lines(status: RunStatus) -> list[str]:
    if not status.collectors:
        return []
    own = len(status.versions) - sum(len(each.fragments) for each in status.collectors)
    others = ", ".join(f"{len(each.fragments)} by standby {plain_text(each.peer[:8])}" for each in status.collectors)
    return [f"fragments merged: {own} by the syncer, {others}"]


def _slow_standby_lines(status: RunStatus) -> list[str]:
    return [
        f"standby {plain_text(each.peer[:8])} is slow, and was cut to {each.fragments_max} of the "
        f"{len(status.versions)} fragments: its rounds took {each.round_ms / 1000:.1f} s, "
        f"the syncer's {each.syncer_round_ms / 1000:.1f} s"
        for each in status.slow_standbys
    ]


def _served_lines(status: RunStatus, election: ElectionInfo) -> list[str]:
    served = status.served_by
    who = "" if not served else f"served by {served.peer[:8]}{_at(served.address)}"
    if election.role == "syncer":
        if status.finished:  # whoever serves tells of the end, and needs nobody for that
            return [f"{who or 'syncer'}: term {election.term}"]
        lease = "no lease" if election.lease_ms is None else _lease_text(election.lease_ms)
        durable = "-" if election.durable_seq is None else election.durable_seq
        lines = [f"{who or 'syncer'}: term {election.term}, {lease}, durable up to entry {durable}"]
        return lines + ([f"commits are paused: {plain_text(election.append)}"] if election.append else [])
    asked = f"{status.peer[:8]}, a standby"
    if who:
        return [f"{who}, according to {asked} that follows it: the syncer did not answer ({plain_text(election.vote)})"]
    follows = election.follows
    if follows is not None:
        return [f"{asked}, follows {follows[:8]}, which did not answer: {plain_text(election.vote)}"]
    return [f"{asked}, reaches no syncer: {plain_text(election.candidacy)}"]


def _lease_text(lease_ms: int) -> str:
    return f"lease {lease_ms / 1000:.1f} s" if lease_ms >= 0 else f"no lease for {-lease_ms / 1000:.1f} s"


def _at(address: str) -> str:
    return f" at {plain_text(address)}" if address else ""


def _missing_lines(status: RunStatus, election: ElectionInfo) -> list[str]:
    """List the electors that are offline.

    Return nothing if the reporting peer follows another syncer, because it has no contact with the electors then.
    """
    seats = election.electors
    if not seats or (election.role != "syncer" and election.follows is not None):
        return []
    is_syncer = election.role == "syncer"
    gone = [_absence_text(each, " in this term" if is_syncer else "") for each in seats if not each.here]
    needed = len(seats) // 2 + 1
    if not gone:
        return []
    said = f"electors that do not answer: {', '.join(gone)}"
    if len(seats) - len(gone) >= needed or not is_election_overdue(status):
        return [said]
    back = needed - (len(seats) - len(gone))
    return [
        said,
        f"this peer reaches no majority, and commits nothing until {back} of them {'is' if back == 1 else 'are'} back. "
        "If it is cut off, the run may be going on without it. Only if they are permanently lost should the owner "
        "replace them: geo-diloco reform RUN_DIR --electors all-live",
    ]


def _absence_text(seat: SeatInfo, never: str) -> str:
    heard = seat.heard_ms
    since = f"no contact{never}" if heard is None else f"no contact for {heard / 1000:.0f} s"
    return f"{seat.peer[:8]} ({since}{', was' + _at(seat.address) if seat.address else ''})"


def _standby_lines(status: RunStatus, election: ElectionInfo) -> list[str]:
    serving = status.served_by.peer if status.served_by else None
    found = [each for each in election.standbys or () if each.peer != serving]
    if found:
        names = ", ".join(f"{each.peer[:8]}{_at(each.address)}" for each in found)
        return [f"{'standby' if len(found) == 1 else 'standbys'} ready to take over: {names}"]
    if election.standbys is None or election.role != "syncer":
        return []
    return ["no standby: nobody can take over from the syncer", f"  to add one, {standby_advice(status)}"]


def _unreachable_lines(election: ElectionInfo) -> list[str]:
    names = [f"standby {each.peer[:8]}{_at(each.address)}" for each in election.unreachable]
    if election.dialled is False and election.role != "syncer":
        names.append("this standby")
    return [
        f"{name} is unreachable and can't take over: check its firewall and --announce, or its relay" for name in names
    ]


def _bootstrap_lines(status: RunStatus) -> list[str]:
    if (since := bootstraps_silent_since(status)) is None:
        return []
    if not status.bootstraps.count:
        return ["the DHT address in this peer's invite does not answer; new peers may need --contact HOST:PORT"]
    return [silence_text(since)]


# ---- learners and rounds -----------------------------------------------------------------------------------------


def _learner_lines(status: RunStatus, *, verbose: bool = True) -> list[str]:
    if not status.learners and status.role != "syncer":
        return []  # only the syncer knows them
    lines = ["learners:" if status.learners else "no learners yet"]
    shown = [each for each in status.learners if each.connected or each.step or each.host or verbose]
    for learner in shown:
        loss = "-" if learner.loss is None else f"{learner.loss:.4f}"
        loss += "" if learner.heldout is None else f", held-out {learner.heldout:.4f}"
        decimals = 2 if status.is_script_run else 0
        pace = f"{learner.tokens_per_s:.{decimals}f} {status.unit}/s, loss {loss}, {plain_text(learner.doing)}"
        if learner.state == "silent" and learner.idle_s is not None:
            pace += f" for {learner.idle_s:.0f} s"
        if status.relay is not None:
            pace += ", relayed" if learner.peer in status.relay.peers else ", direct"
        state = f"step {learner.step}, {pace}" if learner.connected else f"away, step {learner.step}, loss {loss}"
        lines.append(f"  {status.peer_names.id_of(learner.peer)}  {plain_text(learner.host)}  {state}")
        lines += [f"    {plain_text(learner.lag)}"] if learner.lag else []
        lines += [f"    {plain_text(learner.uplink)}"] if learner.uplink and (verbose or learner.lag) else []
    if unseen := len(status.learners) - len(shown):
        lines.append(f"  {unseen:,} earlier learner(s) have not connected since this syncer started")
    return lines


def _credit_lines(status: RunStatus) -> list[str]:
    """Return the leaderboard, unless it has only one person, without a name."""
    credit = status.credit
    if credit.people < 2 and not any(each.name for each in credit.leaders):
        return []
    lines = ["credit, to 1 person:" if credit.people == 1 else f"credit, to {credit.people:,} people:"]
    for person in credit.leaders[:LEADERS_LISTED]:
        rank = 1 + sum(each.tokens > person.tokens for each in credit.leaders)
        machines = f" from {person.machines:,} machines" if person.machines > 1 else ""
        work = f"{person.tokens:,} {status.unit}{machines}"
        lines.append(f"  {rank:>2}. {plain_text(person.id)}  {work}  {plain_text(person.name)}".rstrip())
    return lines


def _standing_lines(status: RunStatus) -> list[str]:
    lines = ["learners with rejected work:"] if status.standings else []
    for each in status.standings[:STANDINGS_LISTED]:
        state = f"suspect, at {each.weight:.0%} of its weight" if each.state == "suspect" else plain_text(each.state)
        who = f"{status.peer_names.id_of(each.peer)}  {plain_text(each.host)}".rstrip()
        lines.append(f"  {who}  {state}; {each.rejected} rejected, last: {plain_text(each.reason)}")
    if len(status.standings) > STANDINGS_LISTED:
        lines.append(f"  and {len(status.standings) - STANDINGS_LISTED} more (see --json)")
    if any(each.state == "excluded" for each in status.standings):
        lines.append("  the owner can let one back in: geo-diloco pardon RUN_DIR PEER")
    return lines


def _round_lines(status: RunStatus) -> list[str]:
    lines = [
        f"  round {item.round}, fragment {item.fragment}: {item.participants} of {item.live} learners, "
        f"quorum after {item.quorum_wait_ms} ms, grace {item.grace_ms} ms: {plain_text(item.reason)}"
        for item in status.rounds[-4:]
    ]
    return lines + _waiting_lines(status.waiting)


def _waiting_lines(waiting: Sequence[WaitInfo]) -> list[str]:
    """Return one line for each reason why fragments are waiting, and one for the next scheduled round."""
    due = [(item.due_ms, item.fragment) for item in waiting if item.due_ms is not None]
    fragments: dict[str, list[str]] = {}
    for item in waiting:
        if item.due_ms is None:
            fragments.setdefault(plain_text(item.reason), []).append(str(item.fragment))
    lines = [
        f"  fragment {each[0]} waits: {reason}" if len(each) == 1 else f"  fragments {', '.join(each)} wait: {reason}"
        for reason, each in fragments.items()
    ]
    if due:
        due_ms, fragment = min(due)
        lines.append(f"  the next round, of fragment {fragment}, is due in {due_ms / 1000:.1f} s")
    return lines


# ---- transfers ---------------------------------------------------------------------------------------------------


def _bulk_lines(status: RunStatus) -> list[str]:
    """Describe the reporting peer's bandwidth limits and active transfers."""
    limits = status.limits
    rates = {"up": limits.max_up, "down": limits.max_down}
    said = [f"max {direction} {rate * 8 / 1e6:g} Mbit/s" for direction, rate in rates.items() if rate]
    if limits.quota:
        said.append(f"{limits.quota_used / 1e9:.2f} of {limits.quota / 1e9:g} GB used today")
    if status.mirror:
        said.append(f"not mirroring: {plain_text(status.mirror)}")
    whose = status.peer[:8]
    lines = [f"limits of {whose}: {', '.join(said)}"] if said else []
    for item in status.transfers:
        left = "stalled" if item.left_s is None else f"{item.left_s:.0f} s left"
        resumed = f", resumed {item.resumed} times" if item.resumed else ""
        peers = ", ".join(each.removeprefix("http://") for each in item.addresses)  # transfers use TLS
        moved = f"{item.bytes / 1e6:.1f} of {item.bytes_total / 1e6:.1f} MB"
        lines.append(
            f"  {item.direction} {plain_text(item.what)}: {moved}, {item.bytes_per_s * 8 / 1e6:.2f} Mbit/s, "
            f"{left}, with {plain_text(peers) or 'no peer yet'}{resumed}"
        )
    return lines


def amended_lines(rules: Mapping[str, Any]) -> list[str]:
    """Return one line for each amended rule, with its value and the sequence number of the amendment."""
    return [
        f"{name} {plain_text(value_text(rule['value']))} (amended at seq {rule['amended_at']})"
        for name, rule in rules.items()
        if rule["amended_at"] is not None
    ]


def plain_text(text: object) -> str:
    return printable(str(text))[:200]
