"""Hand fragments to collectors, send them their merges and audits, and replace a collector that fails.

The syncer keeps every decision: admission, screening, weights and the chain. It also downloads each update and verifies
its digests before it commits it. Losing a collector therefore costs only the uploads that it held, which the learners
repeat, and the residuals of its fragments. See docs/design/protocol.md.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from geo_diloco.manifest import FragmentId, MonoMs, PeerId
from geo_diloco.protocol.chain.ledger import Ledger
from geo_diloco.protocol.effects import Effect, Note, Send, StageUpdate
from geo_diloco.protocol.messages import (
    Audit,
    Audited,
    AuditRequest,
    Collector,
    CollectorTable,
    ContributionChecked,
    DeltaReport,
    Hello,
    Merge,
    Merged,
    MergeFailed,
    MergeRequest,
    Message,
)
from geo_diloco.protocol.reasons import Text, Why
from geo_diloco.protocol.status import SeatStatus, SlowStandby
from geo_diloco.protocol.syncer.assignment import Assignment, ServerId
from geo_diloco.protocol.syncer.inbox import Inbox, blob_size_max
from geo_diloco.protocol.syncer.membership import Membership
from geo_diloco.protocol.syncer.open_rounds import OpenRounds
from geo_diloco.protocol.syncer.rounds import Round
from geo_diloco.protocol.syncer.trials import FragmentLoad, Trials

CHECK_MS = 1_000
"""The interval at which the syncer checks its collectors and plans the assignment."""
REPEAT_MS = 10_000
"""The interval at which unanswered requests for checks are repeated."""
ELEMENTS_PER_MS = 20_000
"""The slowest acceptable merge speed: 50 ns for each element of each delta, over ten times the usual cost."""
STEP_DELTAS = 4
"""The cost of the outer step, counted in deltas."""
FIRST_MERGE_MS = 60_000
"""The extra time for a collector's first merge, which may have to compile its kernels."""
AUDIT_MS_MAX = 600_000


@dataclass(slots=True)
class _RemoteMerge:
    merge: Merge
    collector: PeerId
    until: MonoMs | None
    """When the collector's report is overdue. None once it has arrived and the syncer is verifying the update."""


class Collectors:
    """Manages one term's collectors. The assignment in force is `Inbox.collector_of`."""

    def __init__(
        self,
        own: PeerId,
        ledger: Ledger,
        membership: Membership,
        inbox: Inbox,
        rounds: OpenRounds,
        standbys: Callable[[MonoMs], Sequence[SeatStatus]] | None,
    ) -> None:
        """See `TermInfo.standbys` for `standbys`."""
        self._own, self._ledger, self._membership = own, ledger, membership
        self._inbox, self._rounds, self._standbys = inbox, rounds, standbys
        self._assignment = Assignment()
        self._trials = Trials()
        self._moved_at: dict[FragmentId, MonoMs] = {}
        self._waited_ms: Counter[FragmentId] = Counter()
        """How long each fragment's round has waited for its server to receive, merge and deliver."""
        self._checked_at: MonoMs | None = None
        self._informed: dict[PeerId, None] = {}
        """The connected peers that get the table."""
        self._offers: dict[PeerId, str] = {}
        """The addresses of the connected standbys that offer to collect, oldest first."""
        self._has_merged: set[PeerId] = set()
        self._eligible: list[PeerId] = []
        self._plan: list[ServerId] = []
        self._merges: dict[FragmentId, _RemoteMerge] = {}
        self._audit: tuple[PeerId, FragmentId, int] | None = None
        """The collector, fragment and deadline of the running audit, if it is remote."""
        self._repeat_at = 0
        self.table: tuple[Collector, ...] = ()
        self.deadline: MonoMs | None = None

    # -- peers ----------------------------------------------------------------------------------------------------

    def hello(self, peer: PeerId, hello: Hello, now: MonoMs) -> list[Effect]:
        """Register a peer and send it the table. A collector that connects again has dropped its work."""
        effects = self.disconnected(peer, now)
        if self._standbys is None:
            return effects
        self._informed[peer] = None
        if hello.collectors == "offers" and hello.address:
            self._offers[peer], self.deadline = hello.address, self.deadline or now
        return [*effects, self._send(peer, CollectorTable(collectors=self.table))]

    def disconnected(self, peer: PeerId, now: MonoMs) -> list[Effect]:
        self._informed.pop(peer, None)
        self._has_merged.discard(peer)
        is_gone = self._offers.pop(peer, None) is not None and self._ledger.finished is None
        return self._drop(peer, Why.COLLECTOR_GONE(), now) if is_gone else []

    # -- assignment -----------------------------------------------------------------------------------------------

    def advance(self, now: MonoMs) -> list[Effect]:
        """When due, drop failed collectors, plan the assignment and move the fragments that have no contributions."""
        if self._standbys is None or self.deadline is None or now < self.deadline:
            return []
        self.deadline = MonoMs(now + CHECK_MS) if self._offers else None
        stored = {each.elector.peer: each.stored_seq or 0 for each in self._standbys(now)}
        effects: list[Effect] = []
        for peer in [each for each in self._eligible if each not in stored]:
            effects += self._drop(peer, Why.COLLECTOR_GONE(), now)
        effects += self._drop_overdue(now)
        if self._audit is not None and now >= self._audit[2]:
            effects += self._abandon_audit(now)
        caught_up = self._ledger.seq - len(self._ledger.heads)
        self._eligible += [
            peer for peer in self._offers if peer not in self._eligible and peer in stored and stored[peer] >= caught_up
        ]
        for peer in self._eligible:
            if stored[peer] >= caught_up:
                self._trials.retry_if_due(peer, now)
        effects += self._replan(now)
        idle = [FragmentId(p) for p in range(len(self._plan)) if not self._inbox.of_fragment(FragmentId(p))]
        effects += self._move_as_planned(idle, now)
        if now >= self._repeat_at:
            self._repeat_at = now + REPEAT_MS
            effects += self._inbox.repeat_requests()
        return effects

    def _drop_overdue(self, now: MonoMs) -> list[Effect]:
        """Drop the collectors whose merge, or whose whole round, has exceeded its time limit."""
        overdue = {each.collector for each in self._merges.values() if each.until and now >= each.until}
        waits = self._count_waits(now)
        for peer in sorted(set(self._inbox.collector_of.values())):
            load = self._load_of(peer)
            patience_ms = self._trials.patience_ms(load, waits[None]) + CHECK_MS
            is_first_trial = self._runs_trials and not self._trials.has_kept_up(peer)
            if not is_first_trial or load.interval_ms == 0:
                patience_ms += self._lease_ms
            if peer in overdue or waits[peer] > patience_ms:
                self._trials.timed_out(peer, waits[peer], load, now)
                overdue.add(peer)
        return [effect for peer in sorted(overdue) for effect in self._drop(peer, Why.COLLECTOR_TIMED_OUT(), now)]

    def _count_waits(self, now: MonoMs) -> Counter[ServerId]:
        """Add the time since the last check to the rounds that wait for a server. Return each server's longest wait.

        A late check adds no more than a punctual one, since the syncer itself was stalled.
        """
        elapsed_ms = 0 if self._checked_at is None else min(now - self._checked_at, CHECK_MS)
        self._checked_at = now
        waits: Counter[ServerId] = Counter()
        for fragment in map(FragmentId, range(len(self._plan))):
            if self._rounds.get(fragment) is None:  # a rollback cancels rounds
                self._waited_ms[fragment] = 0
            elif self._waits_for_server(fragment):
                self._waited_ms[fragment] += elapsed_ms
            server = self._inbox.collector_of.get(fragment)
            waits[server] = max(waits[server], self._waited_ms[fragment])
        return waits

    def _waits_for_server(self, fragment: FragmentId) -> bool:
        """Return whether the fragment's round waits for an upload, a merge or the download of an update."""
        round_ = self._rounds.get(fragment)
        if round_ is None or round_.merged_at is not None:
            return False
        remote = self._merges.get(fragment)
        if remote is not None:
            return remote.collector in self._has_merged  # a first merge may compile, and has its own limit
        unchecked = (peer for peer, item in self._inbox.of_fragment(fragment).items() if not item.ready)
        return round_.closing is not None or any(map(self._membership.live_member, unchecked))

    def _load_of(self, collector: PeerId) -> FragmentLoad:
        owners = list(self._inbox.collector_of.values())
        total = len(self._ledger.heads)
        return FragmentLoad(owners.count(collector), total - len(owners), total, self._interval_ms)

    @property
    def _runs_trials(self) -> bool:
        """Whether collectors earn their fragments. In lockstep they cannot, because fragments must not move."""
        return not self._rounds.rules.sync.lockstep

    def slow_standbys(self) -> tuple[SlowStandby, ...]:
        """Return the connected standbys that have lost fragments because they were too slow."""
        return tuple(filter(None, map(self._trials.result, self._offers))) if self._runs_trials else ()

    def _replan(self, now: MonoMs) -> list[Effect]:
        standbys = self._eligible
        limits: dict[ServerId, int] = {}
        if self._runs_trials:
            limits = {peer: self._trials.fragments_max(peer) for peer in standbys}
        before = self._plan
        self._plan = self._assignment.plan(self._ledger.num_elements, standbys, limits, now)
        added = [peer for peer in standbys if self._plan.count(peer) > before.count(peer)]
        if not self._runs_trials:
            added = [peer for peer in added if peer not in before]
        return [
            Note("collectors", Why.COLLECTOR_ADDED(peer, self._plan.count(peer), len(self._plan))) for peer in added
        ]

    def _move_as_planned(self, fragments: Sequence[FragmentId], now: MonoMs) -> list[Effect]:
        """Move fragments to their planned servers. In lockstep, only before their first merge.

        Lockstep's result must not depend on when a standby joins, and a later move would discard a residual.
        """
        is_lockstep = self._rounds.rules.sync.lockstep
        movable = (p for p in fragments if not is_lockstep or self._ledger.heads[p].version == 0)
        moves = {p: self._plan[p] for p in movable if self._plan[p] != self._inbox.collector_of.get(p)}
        return self._move(moves, now)

    def _move(self, moves: dict[FragmentId, ServerId], now: MonoMs) -> list[Effect]:
        if not moves:
            return []
        for fragment in moves:
            self._moved_at[fragment] = now
            self._waited_ms[fragment] = 0
        effects = [effect for fragment, server in moves.items() for effect in self._inbox.move(fragment, server)]
        owners = sorted(self._inbox.collector_of.items())
        self.table = tuple(
            Collector(peer, address, fragments)
            for peer, address in self._offers.items()
            if (fragments := tuple(fragment for fragment, owner in owners if owner == peer))
        )
        self._rounds.pacer.num_servers = self._num_servers()
        table = CollectorTable(collectors=self.table)
        return effects + [self._send(peer, table) for peer in self._informed]

    def _num_servers(self) -> float:
        """Return how many servers share the traffic. One that has few fragments counts only in part."""
        if not self._runs_trials:
            return 1 + len(self.table)
        counts = [len(each.fragments) for each in self.table]
        num_fragments = len(self._ledger.heads)
        return num_fragments / max([num_fragments - sum(counts), *counts])

    def _drop(self, peer: PeerId, reason: Text, now: MonoMs) -> list[Effect]:
        """Abandon a collector's work, and give its fragments to the other servers at once."""
        self._eligible = [each for each in self._eligible if each != peer]
        fragments = [fragment for fragment, owner in sorted(self._inbox.collector_of.items()) if owner == peer]
        if not fragments:
            return self._replan(now)
        self._assignment.penalize(peer, 0, now, 0 if Why.COLLECTOR_GONE.matches(reason) else self._interval_ms)
        effects: list[Effect] = [Note("collectors", Why.COLLECTOR_DROPPED(peer, reason))]
        for fragment in fragments:
            if self._merges.pop(fragment, None) is not None:
                self._rounds.reopen(fragment)
        if self._audit is not None and self._audit[0] == peer:
            effects += self._abandon_audit(now)
        effects += self._replan(now)
        return effects + self._move({fragment: self._plan[fragment] for fragment in fragments}, now)

    @property
    def _interval_ms(self) -> int:
        return self._rounds.rules.sync.interval_steps * (self._membership.pace_us() or 0) // 1000

    @property
    def _lease_ms(self) -> int:
        return round(1000 * self._rounds.rules.election.lease_seconds)

    def committed(self, round_: Round, now: MonoMs) -> list[Effect]:
        """Judge the server of a committed round. Then move the fragment if planned, while it has few contributions."""
        fragment, closed = round_.fragment, round_.closing
        server = self._inbox.collector_of.get(fragment)
        self._waited_ms[fragment] = 0
        effects = self._measure(round_, server, now)
        if not self._plan or closed is None:
            return []
        is_bypassed = 2 * sum(item.is_local for item in closed.taken) > len(closed.taken)
        if server is not None and self._assignment.is_bypassed(server, in_this_round=is_bypassed):
            return effects + self._drop(server, Why.COLLECTOR_BYPASSED(), now)
        round_ms = now - round_.opened_at - max(round_.sampled.values(), default=0)  # from the last sample on
        others = [each for each in dict.fromkeys(self._plan) if each != server]
        if others and server == self._plan[fragment] and not self._rounds.rules.sync.lockstep:
            lag = None
            if self._runs_trials and server is not None:
                self._assignment.observe_round(server, round_ms)  # only to judge the syncer by
            else:
                lag = self._assignment.record_round(server, round_ms, others, now, self._interval_ms)
            if lag is not None:
                effects += [Note("collectors", Why.SERVER_LAGS(server or self._own, *lag)), *self._replan(now)]
        return effects + self._move_as_planned([fragment], now)

    def _measure(self, round_: Round, server: ServerId, now: MonoMs) -> list[Effect]:
        """Time a round from its last sample on, and plan anew if that changes its collector's limit."""
        if not round_.sampled:
            return []
        began_at = max(round_.opened_at + max(round_.sampled.values()), self._moved_at.get(round_.fragment, 0))
        if server is None:
            self._trials.syncer_committed(began_at, now, len(self._ledger.heads))
            return []
        load = self._load_of(server)
        is_losing_fragments = load.collector > self._plan.count(server)
        if not self._runs_trials or is_losing_fragments or load.interval_ms == 0:
            return []
        slow = self._trials.collector_committed(server, began_at, now, load)
        notes = [Note("collectors", Why.SERVER_LAGS(server, slow.round_ms, slow.syncer_round_ms))] if slow else []
        return [*notes, *self._replan(now)]

    # -- requests -------------------------------------------------------------------------------------------------

    def route(self, effects: list[Effect], now: MonoMs) -> list[Effect]:
        """Replace each merge and audit of a collector's fragment with a request to that collector."""
        if not self._inbox.collector_of:
            return effects
        return [self._request(each, now) if isinstance(each, Merge | Audit) else each for each in effects]

    def _request(self, work: Merge | Audit, now: MonoMs) -> Effect:
        fragment = work.fragment
        if (collector := self._inbox.collector_of.get(fragment)) is None:
            return work
        if isinstance(work, Audit):
            self._audit = collector, fragment, now + AUDIT_MS_MAX
            return self._send(collector, AuditRequest(audit=work))
        # The collector's merges share its cores, so all running ones count.
        running = [work, *(each.merge for each in self._merges.values() if each.collector == collector)]
        elements = sum(self._ledger.num_elements[each.fragment] * (len(each.inputs) + STEP_DELTAS) for each in running)
        allowed_ms = self._lease_ms + elements // ELEMENTS_PER_MS
        allowed_ms += 0 if collector in self._has_merged else FIRST_MERGE_MS
        # It may first have to download the fragment's last update.
        allowed_ms += self._trials.patience_ms(self._load_of(collector), syncer_waited_ms=0)
        self._merges[fragment] = _RemoteMerge(work, collector, MonoMs(now + allowed_ms))
        return self._send(collector, MergeRequest(base=self._ledger.heads[fragment].base, merge=work))

    def _send(self, to: PeerId, message: Message) -> Send:
        return Send(to, self._ledger.branch, self._ledger.term, message)

    # -- results --------------------------------------------------------------------------------------------------

    def delta_reported(
        self, sender: PeerId, report: DeltaReport, now: MonoMs
    ) -> tuple[ContributionChecked | None, list[Effect]]:
        """Return the result of the check if the syncer awaits it, or else any effects."""
        if (item := self._inbox.awaiting(sender, report)) is None:
            return None, []
        if report.is_missing:
            return None, self._drop(sender, report.result.reason, now)
        item.arrived = True
        return report.result, []

    def merge_reported(self, sender: PeerId, result: Merged | MergeFailed, now: MonoMs) -> list[Effect]:
        remote = self._merges.get(result.fragment)
        if remote is None or remote.collector != sender or remote.until is None or not self._rounds.merging(result):
            return []
        remote.until = None
        self._has_merged.add(sender)
        if isinstance(result, MergeFailed):
            return self.merge_failed(result, now)
        size_max = blob_size_max(self._ledger.num_elements[result.fragment])
        if not 0 < result.update.size <= size_max:
            return self._drop(sender, Why.SIZE_INVALID(result.update.size, size_max), now)
        return [StageUpdate(sender, self._offers[sender], remote.merge, result)]

    def accept_merged(self, event: Merged) -> bool:
        """Return whether a local result may be committed. A stale one must not stand in for a collector's."""
        remote = self._merges.get(event.fragment)
        if remote is not None and remote.until is None and self._rounds.merging(event):
            del self._merges[event.fragment]
        return event.fragment not in self._merges

    def merge_failed(self, event: MergeFailed, now: MonoMs) -> list[Effect]:
        """Retry a failed merge. If it was remote and no contribution is to blame, drop the collector."""
        if (remote := self._merges.get(event.fragment)) is not None:
            if remote.until is not None or not self._rounds.merging(event):
                return []
            if event.culprit is None:
                return self._drop(remote.collector, event.reason, now)
            del self._merges[event.fragment]
        return self._rounds.merge_failed(event, now)

    def audit_reported(self, sender: PeerId, result: Audited, now: MonoMs) -> list[Effect]:
        if self._audit is None or self._audit[:2] != (sender, result.fragment):
            return []
        self._audit = None
        return self._rounds.audited(result, now)

    def _abandon_audit(self, now: MonoMs) -> list[Effect]:
        assert self._audit is not None
        return self.audit_reported(self._audit[0], Audited(self._audit[1], ()), now)
