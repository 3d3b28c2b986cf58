"""Replace a run's electors after a majority of them is permanently lost.

The owner signs a new roster on top of the highest chain head among the remaining peers, which then elect a syncer.
Later entries are abandoned, so a reform is refused while a majority of the old electors is online.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path

from geo_diloco.common.peer_names import PeerNames
from geo_diloco.errors import ConfigError, DirectoryError, RefusedError, RemoteProtocolError, TransferError
from geo_diloco.manifest import BranchId, Digest, PeerId, Seq, Term
from geo_diloco.node.search import POLL_S
from geo_diloco.protocol.ballots import ELECTORS_MAX, Elector, Rank
from geo_diloco.protocol.election.roster import RosterInputs, target_roster
from geo_diloco.protocol.messages import EntryHeader, Found, Reform
from geo_diloco.runtime.net.client import fetch_entries, plain_text
from geo_diloco.runtime.wire.signed import Signed, open_entry, seal_entry
from geo_diloco.runtime.wire.status import ElectionInfo, ElectorInfo, HeadRow, OfferInfo
from geo_diloco.runtime.wire.urls import address_from_url
from geo_diloco.tools.admin.locate import LocatedPeer, names_known_to
from geo_diloco.tools.admin.owner import (
    FIND_S,
    RECHECK_S,
    VERIFY_S,
    KeyNotProven,
    OwnedRun,
    VerifyingFinder,
    check_head,
    load_owned_run,
    open_finder,
    send_order,
)

SURVEY_S = 12.0
OFFERED_S = 6.0
"""How long a peer counts as online after its last offer to be an elector. Offers arrive at least every 5 s and stay in
a status for 4 s, so a lost peer expires before the survey ends.
"""
CATCH_UP_S = 30.0
"""How long to wait for the peers that can serve to fetch another entry from the others."""
ELECTION_S = 120.0
ALL_LIVE = "all-live"
LINEAGE_LEAP_MAX = 1000
"""The largest plausible gap between a peer's reform number and the chosen head's.

Larger claims are ignored, because they could exhaust the range of reform numbers.
"""


Offers = dict[str, tuple[float, OfferInfo]]
"""Each peer's offer to be an elector, and when that offer was last seen."""


@dataclass(frozen=True, kw_only=True)
class PeerReport(LocatedPeer):
    """A reachable peer's view of the election. `_verify_report` replaces its roster with the chain's."""

    election: ElectionInfo
    enrolments: Mapping[str, str] = field(default_factory=dict)


@dataclass(frozen=True, kw_only=True)
class LiveElector:
    """An online peer that could be on the new roster."""

    elector: Elector
    held: Rank
    """The rank of the newest entry that the peer has stored."""
    url: str
    """The peer's base URL, or empty if it accepts no connections and is known only from other peers."""
    head: tuple[Rank, Digest] | None = None
    """The newest entry that the peer has stored with all its data, or None if the peer has no URL."""


@dataclass(frozen=True, kw_only=True)
class ReformPlan:
    """A reform before it is signed."""

    parent: tuple[Rank, Digest]
    lineage: int
    roster: tuple[LiveElector, ...]
    gone: tuple[str, ...]
    """The old electors that are offline."""
    num_old: int
    left_out: tuple[str, ...] = ()
    """The old electors that only the current syncer reports as online. They follow it and make no offers."""

    def text(self) -> str:
        names = ", ".join(each.elector.peer[:8] for each in self.roster)
        gone = ", ".join(peer[:8] for peer in self.gone)
        rank = self.parent[0]
        ahead = [each.elector.peer[:8] for each in self.roster if each.held > rank]
        lines = [
            f"reform {self.lineage}: the run goes on after entry {rank.seq} of term {rank.term}",
            f"new electors: {names}",
            f"{len(self.gone)} of {self.num_old} electors will be treated as permanently lost: {gone}"
            if self.gone
            else "no elector is missing",
            "any later entries are discarded, along with the training work in them",
        ]
        if self.left_out:
            names = ", ".join(peer[:8] for peer in self.left_out)
            lines.insert(3, f"removed as electors because they still follow the current syncer: {names}")
        return "\n".join(lines + ([f"warning: {', '.join(ahead)} has entries after that one"] if ahead else []))


def reform(
    where: str,
    electors: Sequence[str],
    *,
    key: Path | None = None,
    contacts: Sequence[str] = (),
    dry_run: bool = False,
    force: bool = False,
    confirm: Callable[[str], bool],
) -> str:
    """Replace a run's electors after a majority of them is permanently lost.

    The run continues from the newest entry that a reachable new elector can serve. Later entries are discarded, along
    with the training work in them.

    Args:
        where: The folder of a founder or standby, or the run's invite.
        electors: The new electors' names or ids, or `["all-live"]` to choose among all online peers.
        key: The owner's `key.pem`. Defaults to the one in the folder, and is required with an invite.
        contacts: Addresses of peers, as `HOST:PORT`, to try if no bootstrap answers.
        dry_run: Whether to return the plan without applying it.
        force: Whether to reform even if the run is finished, has a syncer, or has a majority of its electors online.
        confirm: Called with the text of the plan. The reform is applied only if it returns True.

    Returns:
        A message that describes the outcome, or the plan with `dry_run`.

    Raises:
        ConfigError: The key is not the owner's, `electors` is invalid, or the run needs no reform.
        InviteError: `where` is neither a folder nor a valid invite.
        RunDirError: The folder has no readable invite.
        DirectoryError: No founder or standby answers.
        TransferError: The entry to continue from could not be verified, or no syncer was elected in time.
    """
    run = load_owned_run(where, key, contacts)
    return asyncio.run(_reform(run, electors, dry_run=dry_run, force=force, confirm=confirm))


async def _reform(
    run: OwnedRun, electors: Sequence[str], *, dry_run: bool, force: bool, confirm: Callable[[str], bool]
) -> str:
    async with open_finder(run) as finder:
        offers: Offers = {}
        reports = await _survey(finder, offers)
        finder.check_owner(run.identity)
        verified = await _verified_reports(finder, run, reports)
        if (ended := next((url for url, report in verified.items() if report.status.finished), "")) and not force:
            raise ConfigError(
                f"{ended} reports that the run is finished: there is nothing to reform; use --force to try anyway"
            )
        if (served := await _describe_syncer(finder, verified)) and not force:
            if dry_run:
                return f"{served}: there is nothing to reform"
            raise ConfigError(f"{served}: a reform would discard durable commits; use --force to do it anyway")
        plan = await _plan_when_caught_up(finder, run, electors, offers)
        present = plan.num_old - len(plan.gone)
        if 2 * present > plan.num_old and not force:
            raise ConfigError(
                f"{present} of {plan.num_old} electors are online, which is a majority: the run needs no "
                "reform, which would discard durable commits; use --force to do it anyway"
            )
        text = names_known_to(verified.values()).in_text(plan.text(), keeps_ids=True)
        if dry_run:
            return text
        if not await asyncio.to_thread(confirm, text):
            return "nothing is reformed"
        signed = await _sign_reform(finder, run, plan)
        await _send_reform(finder, run, plan, signed)
        return await _wait_for_new_syncer(finder, run, plan, signed)


async def _describe_syncer(finder: VerifyingFinder, reports: Mapping[str, PeerReport]) -> str:
    """Describe the run's working syncer, or return an empty string if it has none."""
    for report in reports.values():
        if not (text := _syncer_claim(report)):
            continue
        claim_error = await finder.claim_error(report)
        if claim_error is None:
            return text
        if isinstance(claim_error, TransferError):  # it may be the syncer despite a network failure
            return f"{text}; this claim could not be verified ({claim_error})"
    return ""


def _syncer_claim(report: PeerReport) -> str:
    """Describe the peer's unverified claim to be the syncer, or return an empty string if it makes none."""
    election = report.election
    lease_ms = election.lease_ms
    if report.status.role != "syncer" or lease_ms is None or lease_ms <= 0:
        return ""
    here, num = len(_reported_online(report)), len(election.roster)
    name = report.status.peer_names.in_text(report.status.peer[:8])
    return f"{name} serves the run, and {here} of {num} electors answer it, a majority"


def _reported_online(report: PeerReport) -> set[str]:
    """Return the electors that the peer reports as online."""
    return {each.peer for each in report.election.electors if each.here}


# ---- surveying the peers -----------------------------------------------------------------------------------------


async def _survey(finder: VerifyingFinder, offers: Offers, *, for_s: float = SURVEY_S) -> dict[str, PeerReport]:
    """Poll peers for at least `for_s`, return their reports by URL, and record the offers in `offers`.

    Raises DirectoryError if no peer answers.
    """
    started = time.monotonic()
    while True:
        reports = {
            each.url: PeerReport(url=each.url, status=each.status, election=each.status.election)
            for each in await finder.answers()
            if each.status.election
        }
        for report in reports.values():
            offers |= {each.peer: (time.monotonic(), each) for each in report.election.offers}
        waited_s = time.monotonic() - started
        if reports and waited_s >= finder.scaled(for_s):
            return reports
        is_over = not reports and waited_s >= finder.scaled(FIND_S + for_s)
        if is_over and not finder.allow_slow_answers():
            raise DirectoryError(
                f"no founder or standby of this run answers: {finder.why_nobody}",
                remedy="start one, or name it with --contact",
            )
        await asyncio.sleep(POLL_S)


def _online_peers(reports: Mapping[str, PeerReport], offers: Mapping[str, OfferInfo]) -> dict[PeerId, LiveElector]:
    """Return all online peers, starting with those that accept connections."""
    found: dict[PeerId, LiveElector] = {}
    for url, report in sorted(reports.items()):
        election = report.election
        elector, best = _elector(election.seat), election.best
        head = (_rank(best[:3]), Digest(best[3]))
        found[elector.peer] = LiveElector(elector=elector, held=_rank(election.held), url=url, head=head)
    for _, offer in sorted(offers.items()):
        elector = _elector(offer)
        if elector.peer not in found:
            found[elector.peer] = LiveElector(elector=elector, held=_rank(offer.held), url="")
    return found


def _elector(info: ElectorInfo) -> Elector:
    return Elector(PeerId(info.peer), info.enrolment, info.host, info.address)


def _rank(info: Sequence[int]) -> Rank:
    return Rank(info[0], Term(info[1]), Seq(info[2]))


async def _verified_reports(
    finder: VerifyingFinder, run: OwnedRun, reports: Mapping[str, PeerReport]
) -> dict[str, PeerReport]:
    """Return the reports that the peers' own chains do not contradict."""
    async with asyncio.TaskGroup() as group:
        tasks = {url: group.create_task(_verify_report(finder, run, url, report)) for url, report in reports.items()}
    verified: dict[str, PeerReport] = {}
    for url, task in tasks.items():
        result = task.result()
        if isinstance(result, RemoteProtocolError | RefusedError):
            finder.why_not = f"{address_from_url(url)} is left out: {result}"
        else:
            verified[url] = result
    return verified


async def _verify_report(
    finder: VerifyingFinder, run: OwnedRun, url: str, report: PeerReport
) -> PeerReport | RemoteProtocolError | RefusedError:
    """Return the report with the roster from the peer's chain, or the error that contradicts the report.

    A failed check is repeated once, because a chain may grow between two requests. A report that can't be checked is
    accepted.
    """
    for pause_s in (0.0, RECHECK_S):
        await asyncio.sleep(pause_s)
        try:
            if _syncer_claim(report):
                claim_error = await finder.claim_error(report)
                if isinstance(claim_error, RemoteProtocolError | RefusedError):
                    raise claim_error
            roster = await _verified_roster(finder, run, url, report.election.best)
        except (RemoteProtocolError, RefusedError) as exc:
            contradiction = exc
            continue
        if roster is None:
            return report
        return replace(report, election=report.election.model_copy(update={"roster": list(roster)}), enrolments=roster)
    return contradiction


async def _verified_roster(finder: VerifyingFinder, run: OwnedRun, url: str, best: HeadRow) -> dict[str, str] | None:
    """Return each elector's enrolment at the peer's claimed head, or None if the head has changed or is unavailable.

    Raises RemoteProtocolError if the head is not of this run or not of the claimed rank.
    """
    try:
        async with asyncio.timeout(finder.request_s(VERIFY_S)):
            signed = await _entry_at(finder, url, max(0, best[2]))
            if signed is None or signed.digest != best[3]:
                return None
            founder = run.identity.peer_id
            authority = await check_head(finder.session, url, signed, _rank(best[:3]), run=run.run, founder=founder)
    except (TimeoutError, TransferError):
        return None
    return {elector.peer: elector.enrolment for elector in authority.rosters[-1][1]}


# ---- planning ----------------------------------------------------------------------------------------------------


async def _plan_when_caught_up(
    finder: VerifyingFinder, run: OwnedRun, electors: Sequence[str], offers: Offers
) -> ReformPlan:
    """Return a plan once no new elector has entries beyond the chosen head, or that head has stopped advancing."""
    one_machine = finder.manifest.election.one_machine
    newest: Rank | None = None
    deadline = 0.0
    while True:
        reports = await _verified_reports(finder, run, await _survey(finder, offers, for_s=0.0))
        recent = {peer: info for peer, (at, info) in offers.items() if time.monotonic() - at < OFFERED_S}
        plan = _make_plan(reports, _online_peers(reports, recent), electors, one_machine=one_machine)
        if newest is None or plan.parent[0] > newest:
            newest = plan.parent[0]
            deadline = time.monotonic() + finder.scaled(CATCH_UP_S)
        ahead = any(each.held > plan.parent[0] for each in plan.roster)
        if not ahead or time.monotonic() >= deadline:
            return plan
        await asyncio.sleep(1.0)


def _make_plan(
    reports: Mapping[str, PeerReport],
    present: Mapping[PeerId, LiveElector],
    electors: Sequence[str],
    *,
    one_machine: bool,
) -> ReformPlan:
    roster = (
        _all_live(present, one_machine=one_machine)
        if list(electors) == [ALL_LIVE]
        else _match_electors(electors, present, names_known_to(reports.values()))
    )
    heads = [each.head for each in roster if each.head is not None]
    if not heads:
        raise ConfigError(
            "none of the named electors can become the syncer; name at least one reachable founder or standby"
        )
    parent = max(heads)
    newest = max(reports.values(), key=lambda report: report.election.best[:3])
    old = newest.election.roster
    number = parent[0].lineage
    lineages = [each.held.lineage for each in present.values() if each.held.lineage <= number + LINEAGE_LEAP_MAX]
    reported_online = {peer for report in reports.values() for peer in _reported_online(report)}
    enrolments = newest.enrolments
    missing = [peer for peer in old if not _is_same_elector(present.get(PeerId(peer)), enrolments.get(peer))]
    return ReformPlan(
        parent=parent,
        lineage=1 + max([number, *lineages]),
        roster=tuple(roster),
        gone=tuple(peer for peer in missing if peer not in reported_online),
        num_old=len(old),
        left_out=tuple(peer for peer in missing if peer in reported_online),
    )


def _is_same_elector(present: LiveElector | None, enrolment: str | None) -> bool:
    """Return whether an elector is online and still has its enrolment, the identifier of its vote record.

    A new disk or a lost `vote.json` gives the peer a new enrolment.
    """
    return present is not None and enrolment in (None, present.elector.enrolment)


def _all_live(present: Mapping[PeerId, LiveElector], *, one_machine: bool) -> list[LiveElector]:
    """Choose electors among the online peers as a syncer would, preferring serving peers with the newest entries."""
    heads = {each.elector: each.head for each in present.values() if each.head is not None}
    servers = sorted(heads, key=lambda elector: heads[elector], reverse=True)
    if not servers:
        return []
    inputs = RosterInputs(
        roster=(),
        syncer=servers[0],
        standbys=tuple(servers[1:]),
        learners=tuple(each.elector for each in present.values() if each.head is None),
        online=frozenset(each.elector for each in present.values()),
        size_max=ELECTORS_MAX,
        one_machine=one_machine,
    )
    chosen = target_roster(inputs)
    return [each for each in present.values() if each.elector in chosen]


def _match_electors(
    electors: Sequence[str], present: Mapping[PeerId, LiveElector], names: PeerNames
) -> list[LiveElector]:
    """Of a machine with several peers, choose the one that can serve, which comes first in `present`."""
    chosen = dict.fromkeys(names.find(each, present)[0] for each in electors)
    if not 1 <= len(chosen) <= ELECTORS_MAX:
        raise ConfigError(f"--electors: name 1 to {ELECTORS_MAX} of the machines that are online")
    return [present[each] for each in chosen]


# ---- signing and sending -----------------------------------------------------------------------------------------


async def _sign_reform(finder: VerifyingFinder, run: OwnedRun, plan: ReformPlan) -> Signed:
    """Fetch and verify the parent entry, and sign the reform on top of it."""
    rank, digest = plan.parent
    for each in plan.roster:
        entry = await _entry_at(finder, each.url, rank.seq)
        if entry is None or entry.digest != digest:
            continue
        parent = open_entry(entry)
        try:
            founder = run.identity.peer_id
            await check_head(finder.session, each.url, entry, rank, run=run.run, founder=founder)
        except (TransferError, RemoteProtocolError) as exc:
            finder.why_not = plain_text(exc)
            continue
        begins = isinstance(parent, Found | Reform)
        branch = BranchId(digest) if begins else parent.header.branch
        header = EntryHeader(run=run.run, branch=branch, term=Term(1), seq=Seq(rank.seq + 1), prev=digest)
        roster = tuple(elector.elector for elector in plan.roster)
        return seal_entry(Reform(header=header, lineage=plan.lineage, roster=roster), run.identity)
    raise TransferError(
        f"could not verify that entry {rank.seq} belongs to this run: {finder.why_not or 'try again'}; "
        "--electors may name the remaining peers, without the one that claims this entry"
    )


async def _entry_at(finder: VerifyingFinder, url: str, seq: int) -> Signed | None:
    if not url:
        return None
    try:
        found = await fetch_entries(finder.session, url, seq, limit=1)
    except (TransferError, RemoteProtocolError) as exc:
        finder.why_not = plain_text(exc)
        return None
    return found[0] if found else None


async def _send_reform(finder: VerifyingFinder, run: OwnedRun, plan: ReformPlan, signed: Signed) -> None:
    """Send the reform to the new electors that have its parent entry. They pass it on to the others."""
    rank, digest = plan.parent
    for each in plan.roster:
        entry = await _entry_at(finder, each.url, rank.seq)
        if entry is not None and entry.digest == digest:
            with contextlib.suppress(TransferError):
                await send_order(finder.session, each.url, run, "reform", signed.to_line())


async def _wait_for_new_syncer(finder: VerifyingFinder, run: OwnedRun, plan: ReformPlan, signed: Signed) -> str:
    """Wait until the new branch has a verified syncer, resending the reform meanwhile."""
    limit_s = finder.scaled(ELECTION_S)
    deadline = time.monotonic() + limit_s
    while time.monotonic() < deadline:
        for each in await finder.answers():
            serves = each.status.lineage >= plan.lineage and each.status.role == "syncer"
            if serves and isinstance(await finder.claim_error(each), KeyNotProven | None):
                name = each.status.peer_names.in_text(each.status.peer[:8])
                return f"reformed: {name} serves the run from entry {plan.parent[0].seq} on"
        await _send_reform(finder, run, plan, signed)
        await asyncio.sleep(1.0)
    raise TransferError(
        f"the reform was sent, but no syncer was elected within {limit_s:.0f} s: {finder.why_not}; "
        "the election goes on, so see `geo-diloco status` before you reform again"
    )
