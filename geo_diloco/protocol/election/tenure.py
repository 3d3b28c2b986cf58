"""Start and end this peer's service as the syncer.

A higher term, a later branch, an expired lease and a handover all end the service here, so the outcome does not depend
on which message reported the change.
"""

from __future__ import annotations

from dataclasses import dataclass

from geo_diloco.manifest import BranchId, MonoMs, PeerId, Term
from geo_diloco.protocol.ballots import EntrySummary, Rank, SignedVote
from geo_diloco.protocol.election.candidacy import Candidacy
from geo_diloco.protocol.election.elector import ElectorDuty
from geo_diloco.protocol.election.events import SealFound, SealOpen, ServiceEnded
from geo_diloco.protocol.election.service import Service
from geo_diloco.protocol.election.state import ElectionState
from geo_diloco.protocol.reasons import Reason, Why

CONNECT_REFORM_MS = 5_000
"""How long a peer tries to fetch the entries that connect its chain to a later reform, with the default lease."""

RESEND_RELEASE_MS = 500
RELEASE_SENDS = 4


@dataclass(slots=True)
class _SentRelease:
    """A finished handover whose `Release` is resent.

    If it were lost, the electors would wait for their promises to expire.
    """

    service: Service
    to: PeerId
    resend_at: MonoMs
    needs_our_vote: bool
    left: int = RELEASE_SENDS - 1


class Tenure:
    """Creates and ends this process's `Service`."""

    def __init__(self, state: ElectionState, elector: ElectorDuty, candidacy: Candidacy) -> None:
        self.service: Service | None = None
        self.stranded: Reason | None = None
        self._unconnected_since: MonoMs | None = None
        """When this peer first saw a later reform whose parent it does not have."""
        self._sent_release: _SentRelease | None = None
        self._state = state
        self._elector = elector
        self._candidacy = candidacy

    # -- ending a service -----------------------------------------------------------------------------------------

    def end(self, reason: Reason) -> None:
        if self.service is not None:
            self._state.drop_seals()
            self._state.emit(ServiceEnded(self.service.term, reason))
            self._state.note("election", Why.SERVICE_ENDED(reason))
            self.service = None

    def end_if_expired(self, now: MonoMs) -> None:
        """Step down if the lease ended too long ago (rule 17).

        This runs before every event, as the process may have been suspended.
        """
        reason = None if self.service is None else self.service.why_expired(now)
        if reason is not None:
            self.end(reason)
            self._candidacy.reset(reason)

    def raise_term(self, term: Term, now: MonoMs, why: Reason) -> None:
        """Enter a higher term, which ends any service or attempt (rule 2).

        A syncer whose lease is still valid immediately asks for votes in the next term (rule 18).
        """
        renews = self.service is not None and self.service.has_lease(now) and self._state.departure is None
        self._state.raise_term(term)
        self.end(Why.TERM_RAISED(why, term))
        self._candidacy.give_up(Why.TERM_RAISED(why, term))
        if renews:
            self._candidacy.start_attempt(now)
            self.serve_if_elected(now)

    def adopt_chain_term(self, now: MonoMs) -> None:
        """Move to the term or branch of the chain's head, if that is later than the vote record's (rule 3)."""
        state, head = self._state, self._state.forks.head.rank
        if head.seq < 0:
            return
        if head.lineage > state.record.lineage or (self.stranded and head.lineage == state.record.lineage):
            self.stranded = self._unconnected_since = None
        if head.lineage > state.record.lineage or state.record.branch == "":
            self._enter_branch(state.forks.branch, head, now)
        elif head.lineage == state.record.lineage and head.term > state.record.term:
            self.end(Why.TERM_OPENED(head.term))
            self._candidacy.give_up(Why.TERM_OPENED(head.term))
            state.raise_term(head.term)

    def _enter_branch(self, branch: BranchId, head: Rank, now: MonoMs) -> None:
        """Switch to a later branch (rules 28 and 29).

        A syncer steps down and directs its electors to that branch's syncer.
        """
        state, record = self._state, self._state.record
        first = record.branch == ""
        opened = state.forks.opened(branch, head.term)
        self._leave_branch(branch, opened.syncer if opened is not None else state.forks.roster[0].peer, now)
        term = Term(max(head.term, record.term)) if first else head.term
        voted_for = record.voted_for if first and term == record.term else None
        state.enter_branch(branch, head.lineage, term)
        if voted_for is not None:
            state.vote_for(voted_for)
        if not first:
            self._elector.promise = None

    def _leave_branch(self, branch: BranchId, to: PeerId, now: MonoMs) -> None:
        if self.service is not None:
            self.service.release(to, now)
        self.end(Why.BRANCH_REPLACED(branch))
        self._candidacy.give_up(Why.OTHER_BRANCH())
        self._sent_release = None

    def on_unconnected_reform(self, reform: EntrySummary, now: MonoMs) -> None:
        """Handle a later reform whose parent entry this peer lacks.

        If the missing entries do not arrive within `CONNECT_REFORM_MS`, enter the reform's branch anyway, trusting the
        owner's signature. This peer then needs a snapshot of that branch.
        """
        state, branch = self._state, BranchId(reform.digest)
        assert reform.roster
        if self._unconnected_since is None:
            self._unconnected_since = now
        # An earlier process may have entered that branch without saving a snapshot of it.
        entered = state.record.lineage >= reform.lineage
        is_fetching = now - self._unconnected_since < state.rules.stretched(CONNECT_REFORM_MS)
        if is_fetching or (entered and self.stranded is not None):
            return
        if not entered:
            self._leave_branch(branch, reform.roster[0].peer, now)
            state.enter_branch(branch, reform.lineage, reform.term)
            self._elector.promise = None
        self.stranded = Why.BRANCH_UNCONNECTED(branch)
        state.note("chain", self.stranded, alarm=True)

    def defer_to_new_syncer(self, new: tuple[EntrySummary, ...], now: MonoMs) -> None:
        """Postpone this peer's candidacy if one of the new entries opens the current term or a later one."""
        term = self._state.record.term
        if self.service is None and any(entry.kind == "open" and entry.term >= term for entry in new):
            self._candidacy.give_up(Why.TERM_OPENED(term))
            self._candidacy.defer(now)

    def complete_handover(self, now: MonoMs) -> None:
        """Release the electors and step down, if a handover is in progress and the successor is ready (rule 20)."""
        service = self.service
        to = None if service is None else service.ready_successor(now)
        if service is None or to is None:
            return
        service.release(to, now)
        self._sent_release = _SentRelease(service, to, MonoMs(now + RESEND_RELEASE_MS), service.needs_our_vote(now))
        self.end(Why.HANDED_OVER(to))
        self._elector.set_hint(to, self._state.record.term, now)
        self._candidacy.defer(now)

    @property
    def owes_vote(self) -> bool:
        """Whether this peer has handed over and its successor still needs its vote."""
        sent = self._sent_release
        return sent is not None and sent.needs_our_vote and self._state.record.term == sent.service.term

    def resend_release(self, now: MonoMs) -> None:
        """Repeat `Release` a few times after a handover, until a later term begins."""
        sent = self._sent_release
        if sent is None or now < sent.resend_at:
            return
        if sent.left == 0 or self.service is not None or self._state.record.term != sent.service.term:
            self._sent_release = None
            return
        sent.service.release(sent.to, now)
        sent.left, sent.resend_at = sent.left - 1, MonoMs(now + RESEND_RELEASE_MS)

    def deadline(self) -> MonoMs | None:
        return None if self._sent_release is None else self._sent_release.resend_at

    # -- starting a service ---------------------------------------------------------------------------------------

    def serve_if_elected(self, now: MonoMs) -> None:
        """Become the syncer and request the `open` entry, if a majority has voted for this peer (rule 14)."""
        votes, attempt = self._candidacy.winning_votes(), self._candidacy.attempt
        if votes is None or attempt is None:
            return
        state = self._state
        self._candidacy.reset(Why.SERVING(attempt.term))
        self._elector.promise = None
        self.service = Service(state, attempt.term, now)
        state.note("election", Why.ELECTED(attempt.term, len(votes), len(state.forks.best_roster)))
        state.emit(SealOpen(attempt.term, attempt.head, votes))

    def found(self) -> None:
        """Found the run: store a vote for this peer, then request the `found` entry (rule 24).

        The term is 1, unless an earlier process crashed between these two steps.
        """
        state = self._state
        if state.forks.head.rank.seq >= 0 or state.record.held.seq >= 0:
            state.note("found", Why.ALREADY_FOUNDED(), alarm=True)
            return
        self._elector.promise = None
        term = Term(state.record.term + 1)
        state.raise_term(term, state.me.peer)
        state.emit(SealFound(term, (state.seat,)))

    def on_founded(self, entry: EntrySummary, now: MonoMs) -> None:
        """Become the syncer of the first term by this peer's own vote, now that `found` is on disk."""
        state, me, term = self._state, self._state.me.peer, entry.term
        state.enter_branch(state.forks.branch, 0, term)
        state.vote_for(me)
        state.update_held()
        own = SignedVote(me.peer, state.record.enrolment, term, me, entry.digest)
        self._candidacy.reason = Why.SERVING(term)
        self.service = Service(state, term, now)
        state.emit(SealOpen(term, state.forks.head, (own,)))
