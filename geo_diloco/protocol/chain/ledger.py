"""Validate chain entries and accumulate fragment versions, token counts and merged steps.

Every peer applies the same durable entries to a ledger in the same order, so all agree on what may be appended next.
The syncer has a second ledger that includes the entries that are not durable yet. Only a reform rolls a ledger back.

Call `why_not(entry)` before `apply`. The election checks who signed an entry and chooses between forks
(`election/forks.py`).
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field, fields, replace
from itertools import groupby, islice
from typing import Any

from geo_diloco.manifest import BranchId, Digest, FragmentId, PeerId, Seq, Term, Version
from geo_diloco.protocol.amendments import Amended, newest_number, policy_of, with_amendment
from geo_diloco.protocol.ballots import AmendmentSummary, Elector, EntrySummary, Opened
from geo_diloco.protocol.chain.former import ExactWork, FormerContributors
from geo_diloco.protocol.chain.momentum import mu_max
from geo_diloco.protocol.chain.plausibility import LENGTHS_KEPT
from geo_diloco.protocol.chain.series import TIMELINE_ROUNDS, round_of
from geo_diloco.protocol.chain.standings import StandingTable
from geo_diloco.protocol.events import Contributor, SnapshotLoaded, Totals
from geo_diloco.protocol.messages import (
    Amendment,
    Commit,
    ContributionId,
    Entry,
    Finished,
    Found,
    FragmentHead,
    LeaseChange,
    Open,
    Participant,
    PlanChange,
    Record,
    Reform,
    RosterChange,
)
from geo_diloco.protocol.plan import FleetPlan
from geo_diloco.protocol.reasons import Reason, Text, Why
from geo_diloco.protocol.shares.table import LeaseTable
from geo_diloco.protocol.status import RoundStatus

BASES_KEPT = 64
"""The number of recent versions per fragment whose bases are remembered. It limits `staleness_max`."""

MERGED_ROWS_MAX = 32_768
"""The most (learner, fragment) pairs whose last merged step is remembered. MERGED_PEERS_MIN can raise it."""
MERGED_PEERS_MIN = 2048
CONTRIBUTORS_MAX = 2048
"""The most rows in `contributors`. The others move to `former`."""
SERIES_MAX = 2048
"""The most rows in each of the ledger's series, `heldout` and `totals`."""

NO_SEQ = Seq(-1)


@dataclass(slots=True)
class Ledger:
    """The state of the run after the chain's entries up to `seq`. An empty ledger has `seq` -1."""

    seq: Seq = NO_SEQ
    head_digest: Digest = Digest("")
    branch: BranchId = BranchId("")
    lineage: int = 0
    """The number of the reform that began the branch, or 0 for the first branch."""
    term: Term = Term(0)
    opened: Opened | None = None
    """The syncer of `term`, according to its `open` entry."""
    roster: tuple[Elector, ...] = ()
    roster_seq: Seq = NO_SEQ
    layout_digest: Digest = Digest("")
    num_elements: tuple[int, ...] = ()
    heads: list[FragmentHead] = field(default_factory=list)
    contained: list[Version] = field(default_factory=list)
    """Each fragment's version in the loaded snapshot.

    Commits up to that version are counted, but leave `heads` unchanged.
    """
    bases: list[dict[Digest, Version]] = field(default_factory=list)
    """For each fragment, the recent bases that a contribution may name and their versions, oldest first."""
    tokens: list[int] = field(default_factory=list)
    """The number of tokens merged into each fragment."""
    merged_until: dict[tuple[PeerId, FragmentId], int] = field(default_factory=dict)
    consumed: dict[tuple[FragmentId, Digest], dict[PeerId, int]] = field(default_factory=dict)
    """For each remembered base, the learners whose work on it was merged, and the last step of that work."""
    gain_max: float = 0.0
    """The manifest's limit on how much the outer momentum may amplify a step; see `momentum.py`."""
    only: PeerId | None = None
    """On a peer that never serves, the one learner whose merged work is tracked.

    If None, all learners are tracked.
    """
    lengths: dict[FragmentId, deque[float]] = field(default_factory=dict)
    """The L2 norms of each fragment's recently merged deltas, after clipping."""
    leases: LeaseTable = field(default_factory=LeaseTable)
    """Which learner holds which share of the corpus. Only peers that may serve keep it."""
    standings: StandingTable = field(default_factory=StandingTable)
    """Each learner's standing. Only peers that may serve keep it."""
    num_commits: int = 0
    progress: float = 0.0
    heldout: list[tuple[Seq, float]] = field(default_factory=list)
    totals: list[Totals] = field(default_factory=list)
    """The run's counters after each commit. Older rows are thinned out, as in `heldout`."""
    contributors: dict[PeerId, Contributor] = field(default_factory=dict, compare=False)
    """Each learner's totals for status reports, least recently merged first.

    Only peers that may serve keep them.
    """
    exact: dict[PeerId, ExactWork] = field(default_factory=dict, compare=False, repr=False)
    """The same learners' totals before they are rounded down."""
    former: FormerContributors = field(default_factory=FormerContributors, compare=False, repr=False)
    """The totals of all other learners. No decision depends on them."""
    timeline: tuple[RoundStatus, ...] = field(default=(), compare=False)
    amended: tuple[Amended, ...] = ()
    """The amendments that are still in force; see `amendments.rules_at`."""
    plan: FleetPlan | None = None
    finished: Text | None = None
    before_finish: Ledger | None = None
    """A copy of the ledger from just before the `finished` entry, once the run has finished."""

    def load(self, snapshot: SnapshotLoaded) -> None:
        """Start from a snapshot. It does not record which earlier contributions and steps were merged."""
        self.seq, self.head_digest = snapshot.seq, snapshot.head_digest
        self.branch, self.term, self.opened = snapshot.branch, snapshot.term, snapshot.opened
        self.lineage = snapshot.lineage
        self.roster, self.roster_seq = snapshot.roster, snapshot.roster_seq
        self.layout_digest, self.num_elements = snapshot.layout_digest, snapshot.num_elements
        self.heads = list(snapshot.heads)
        self.contained = [head.version for head in snapshot.heads]
        self.bases = [{head.base: head.version} for head in snapshot.heads]
        self.tokens = list(snapshot.tokens_per_fragment)
        self.progress, self.amended = snapshot.progress, snapshot.amended
        self.plan = snapshot.plan
        self.num_commits = sum(head.version for head in snapshot.heads)

    def snapshot(self) -> SnapshotLoaded:
        """Return the event from which `load` would start a ledger at this position."""
        return SnapshotLoaded(
            branch=self.branch,
            term=self.term,
            seq=self.seq,
            head_digest=self.head_digest,
            heads=tuple(self.heads),
            num_elements=self.num_elements,
            layout_digest=self.layout_digest,
            tokens_per_fragment=tuple(self.tokens),
            progress=self.progress,
            roster=self.roster,
            roster_seq=self.roster_seq,
            opened=self.opened,
            amended=self.amended,
            lineage=self.lineage,
            plan=self.plan,
        )

    def copy(self) -> Ledger:
        """Return an independent copy, for example to apply entries that are not durable yet."""
        return replace(
            self,
            heads=list(self.heads),
            contained=list(self.contained),
            bases=[dict(bases) for bases in self.bases],
            tokens=list(self.tokens),
            merged_until=dict(self.merged_until),
            consumed={base: dict(steps) for base, steps in self.consumed.items()},
            lengths={fragment: deque(lengths, maxlen=LENGTHS_KEPT) for fragment, lengths in self.lengths.items()},
            heldout=list(self.heldout),
            totals=list(self.totals),
            contributors=dict(self.contributors),
            exact=dict(self.exact),
            former=self.former.copy(),
            leases=self.leases.copy(),
            standings=StandingTable(self.standings),
        )

    def copy_from(self, other: Ledger) -> None:
        """Take over all fields of `other` in place, so that existing references to this ledger see the change."""
        for each in fields(self):
            setattr(self, each.name, getattr(other, each.name))

    def why_not(self, entry: Entry) -> Reason | None:
        """Return why the entry cannot be applied next, or None."""
        header = entry.header
        if header.seq != self.seq + 1:
            return Why.SEQ_GAP(header.seq, self.seq)
        if header.prev != self.head_digest:
            return Why.OTHER_CHAIN(header.seq, header.prev, self.head_digest)
        if header.branch != self.branch:
            return Why.ENTRY_BRANCH_WRONG(header.branch, self.branch)
        if self.finished is not None and not (isinstance(entry, Open) or _extension_of(entry)):
            return Why.RUN_FINISHED()
        if isinstance(entry, Found) != (self.seq == NO_SEQ):
            return Why.FOUND_MISPLACED()
        if isinstance(entry, Open):
            opens = header.term > self.term or self.opened is None
            return None if opens else Why.TERM_NOT_HIGHER(header.term, self.term)
        if isinstance(entry, Reform):
            follows = entry.lineage > self.lineage
            return None if follows else Why.REFORM_OUT_OF_ORDER(entry.lineage, self.lineage)
        if header.term != self.term and not isinstance(entry, Found):
            return Why.TERM_NOT_CURRENT(header.term, self.term)
        if isinstance(entry, Amendment) and entry.number != newest_number(self.amended) + 1:
            return Why.AMENDMENT_OUT_OF_ORDER(entry.number, newest_number(self.amended))
        return self._why_not_commit(entry) if isinstance(entry, Commit) else None

    def _why_not_commit(self, commit: Commit) -> Reason | None:
        if not 0 <= commit.fragment < len(self.heads):
            return Why.COMMIT_FRAGMENT_UNKNOWN(commit.fragment, len(self.heads))
        head = self.heads[commit.fragment]
        contained = 1 <= commit.version <= self.contained[commit.fragment]
        if commit.version != head.version + 1 and not contained:
            return Why.VERSION_GAP(commit.version, commit.fragment, head.version)
        if not contained and commit.mu > mu_max(self.gain_max, head):
            return Why.MOMENTUM_TOO_HIGH(commit.mu, head.rho, mu_max(self.gain_max, head))
        for participant in commit.participants:
            if participant.first_step < self.merged_until.get((participant.peer, commit.fragment), 0):
                return Why.STEPS_MERGED_TWICE(participant.peer)
        return None

    def recent_contributors(self) -> set[PeerId]:
        """Return the learners in the commits of the last sync interval."""
        commits = groupby(reversed(self.merged_until), key=lambda key: key[1])
        return {peer for _, keys in islice(commits, len(self.heads)) for peer, _ in keys}

    def is_just_extended(self) -> bool:
        """Return whether the roster is that of an extension, after which nothing was merged yet."""
        is_extension = any(each.seq == self.roster_seq for each in self.amended)
        return is_extension and all(each.seq < self.roster_seq for each in self.totals[-1:])

    def apply(self, entry: Entry, digest: Digest) -> None:
        """Apply an entry that `why_not` accepts."""
        if isinstance(entry, Finished) and self.finished is None:
            self.before_finish = self.copy()
        self.seq, self.head_digest = entry.header.seq, digest
        if isinstance(entry, Commit | LeaseChange) and self.only is None:
            self.leases.apply(entry.leases)
            for row in entry.standings:
                self.standings.put(row)
        match entry:
            case Found():
                self._found(entry, digest)
            case Open():
                self.term, self.opened = entry.header.term, opened_of(entry)
            case Reform():
                self.branch, self.lineage, self.term, self.opened = (
                    BranchId(digest),
                    entry.lineage,
                    entry.header.term,
                    None,
                )
                self.roster, self.roster_seq = entry.roster, entry.header.seq
                if entry.extension is not None:
                    self.amended = with_amendment(self.amended, entry.extension)
                    self.finished, self.before_finish, self.progress = None, None, entry.extension.stretch.progress
            case RosterChange():
                self.roster, self.roster_seq = entry.roster, entry.header.seq
            case Commit():
                self._commit(entry, digest)
            case Record():
                _append_thinned(self.heldout, (entry.measured_seq, entry.heldout_loss))
            case Amendment():
                self.standings.pardon(policy_of(self.amended), entry.changes.access)
                self.amended = with_amendment(self.amended, _amended_of(entry))
            case PlanChange():
                self.plan = entry.plan
            case Finished():
                self.finished = entry.reason

    def _found(self, entry: Found, digest: Digest) -> None:
        self.branch, self.term = BranchId(digest), entry.header.term
        self.roster, self.roster_seq = entry.roster, entry.header.seq
        self.layout_digest, self.num_elements = entry.layout_digest, entry.num_elements
        self.heads = [
            FragmentHead(version=Version(0), base=digest, state_digest=state, momentum_digest=momentum)
            for state, momentum in zip(entry.state_digests, entry.momentum_digests, strict=True)
        ]
        self.contained = [Version(0)] * len(self.heads)
        self.bases = [{digest: Version(0)} for _ in self.heads]
        self.tokens = [0] * len(self.heads)

    def _commit(self, entry: Commit, digest: Digest) -> None:
        fragment = entry.fragment
        if entry.version > self.contained[fragment]:
            self.num_commits += 1
            self.heads[fragment] = head_of(entry, digest)
        if entry.restores:  # work on earlier versions must not be admitted any more
            for base in self.bases[fragment]:
                self.consumed.pop((fragment, base), None)
            self.bases[fragment].clear()
        self._remember_base(fragment, digest, entry.version)
        lengths = self.lengths.setdefault(fragment, deque(maxlen=LENGTHS_KEPT))
        for participant in entry.participants:
            lengths.append(participant.norm)
            self.standings.touch(participant.peer)
            self.tokens[fragment] += participant.tokens_unmerged
            if self.only is None or self.only == participant.peer:
                steps = self.consumed.setdefault((fragment, participant.base), {})
                self.merged_until.pop((participant.peer, fragment), None)  # keeps the order of last use
                steps[participant.peer] = self.merged_until[participant.peer, fragment] = participant.last_step
        while len(self.merged_until) > max(MERGED_ROWS_MAX, MERGED_PEERS_MIN * len(self.heads)):
            del self.merged_until[next(iter(self.merged_until))]
        self.progress = entry.progress
        _append_thinned(self.totals, Totals(self.seq, self.num_commits, entry.tokens_total, entry.progress))
        self.timeline = (*self.timeline[1 - TIMELINE_ROUNDS :], round_of(entry))
        if self.only is None:
            self._credit(entry)

    def _credit(self, entry: Commit) -> None:
        size = self.num_elements[entry.fragment]
        total = max(1, sum(self.num_elements))
        for each in entry.participants:
            old = self.exact.get(each.peer) or self.former.pop(each.peer) or ExactWork(each.peer, 0, 0)
            work = self.exact[each.peer] = ExactWork(
                each.peer, old.weighted + size * each.tokens_unmerged, old.rounds + 1
            )
            self.contributors.pop(each.peer, None)  # keeps the order of last use
            self.contributors[each.peer] = Contributor(each.peer, work.weighted // total, work.rounds)
        while len(self.contributors) > CONTRIBUTORS_MAX:
            oldest = self.contributors.pop(next(iter(self.contributors)))
            self.former.add(self.exact.pop(oldest.peer))

    def _remember_base(self, fragment: FragmentId, digest: Digest, version: Version) -> None:
        bases = self.bases[fragment]
        bases[digest] = version
        if len(bases) > BASES_KEPT:
            forgotten = next(iter(bases))
            del bases[forgotten]
            self.consumed.pop((fragment, forgotten), None)

    def is_consumed(self, claim: ContributionId) -> bool | None:
        """Return whether this exact contribution was merged, or None if no work of its learner on that base was."""
        step = self.consumed.get((claim.fragment, claim.base), {}).get(claim.peer)
        return None if step is None else step == claim.last_step

    def tokens_total(self, fragment: FragmentId | None = None, more: int = 0) -> int:
        """Return the fragments' merged tokens, averaged by fragment size, after adding `more` to `fragment`."""
        weighted = sum(n * t for n, t in zip(self.num_elements, self.tokens, strict=True))
        if fragment is not None:
            weighted += self.num_elements[fragment] * more
        return weighted // max(1, sum(self.num_elements))


def _append_thinned[Row: tuple[Any, ...]](series: list[Row], row: Row) -> None:
    """Append a row that starts with a seq. A full series keeps its newest rows and an even sample of the others."""
    series.append(row)
    if len(series) <= SERIES_MAX:
        return
    older = series[: -SERIES_MAX // 8]
    span = max(each[0] for each in older) - min(each[0] for each in older)
    shift = (span // (SERIES_MAX // 2)).bit_length()
    sample: dict[int, Row] = {}
    for each in older:
        sample.setdefault(each[0] >> shift, each)
    series[: len(older)] = sample.values()


def head_of(commit: Commit, digest: Digest) -> FragmentHead:
    """Return a fragment's head after the commit."""
    return FragmentHead(
        version=commit.version,
        base=digest,
        state_digest=commit.state_digest,
        momentum_digest=commit.momentum_digest,
        mu=commit.mu,
        rho=commit.rho,
        rollback=commit.rollback,
    )


def opened_of(entry: Open) -> Opened:
    """Return the syncer and the votes that an `open` entry records."""
    return Opened(entry.syncer, entry.boot, entry.address, entry.votes)


def _amended_of(entry: Amendment) -> Amended:
    return Amended(
        seq=entry.header.seq,
        branch=entry.header.branch,
        owner=entry.owner,
        number=entry.number,
        changes=entry.changes,
        stretch=entry.stretch,
        order=entry.order,
        first_share=entry.first_share,
    )


def _extension_of(entry: Entry) -> Amended | None:
    return entry.extension if isinstance(entry, Reform) else None


def summarize_entry(entry: Entry, digest: Digest, signer: PeerId) -> EntrySummary:
    """Return the parts of an entry that the election needs."""
    header, amendment = entry.header, entry if isinstance(entry, Amendment) else _extension_of(entry)
    return EntrySummary(
        kind=entry.kind,
        branch=BranchId("") if isinstance(entry, Reform) else header.branch,
        term=header.term,
        seq=header.seq,
        prev=Digest(header.prev),
        digest=digest,
        signer=signer,
        opened=opened_of(entry) if isinstance(entry, Open) else None,
        roster=entry.roster if isinstance(entry, Found | RosterChange | Reform) else None,
        lineage=entry.lineage if isinstance(entry, Reform) else 0,
        amendment=None if amendment is None else AmendmentSummary(amendment.owner, amendment.number, amendment.changes),
    )


def id_of(participant: Participant, fragment: FragmentId) -> ContributionId:
    """Return the id of the contribution that a commit merged from this participant."""
    return ContributionId(participant.peer, fragment, participant.base, participant.last_step)
