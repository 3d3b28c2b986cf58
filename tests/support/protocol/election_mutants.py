"""Mutants that each break one election rule, with the simulator plan and seed that catch them.

If a change to the core invalidates a seed, `python -m tests.support.protocol.election_mutants` finds new ones.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any

import pytest

from benchmarks.protocol.run import Violation
from geo_diloco.manifest import Seq, Term
from geo_diloco.protocol.ballots import Ack, Append, Rank, majority
from geo_diloco.protocol.chain.ledger import Ledger
from geo_diloco.protocol.election import elector as elector_module
from geo_diloco.protocol.election import lease, planner, validity
from geo_diloco.protocol.election.candidacy import Candidacy
from geo_diloco.protocol.election.elector import ElectorDuty
from geo_diloco.protocol.election.events import SendBallot
from geo_diloco.protocol.election.machine import Election
from geo_diloco.protocol.election.roster import RosterPlan, next_roster
from geo_diloco.protocol.election.service import Service
from geo_diloco.protocol.election.state import ElectionRules, ElectionState
from geo_diloco.protocol.election.tenure import Tenure
from geo_diloco.protocol.election.voting import Verdict, may_vote
from geo_diloco.protocol.reasons import Reason, Why
from tests.support.protocol.election_plans import election_plan
from tests.support.protocol.plans import simulate

Patch = pytest.MonkeyPatch


def votes_twice_in_a_term(patch: Patch) -> None:
    def lenient(record: Any, **fields: Any) -> Verdict:
        return may_vote(replace(record, voted_for=None), **fields)

    patch.setattr(elector_module, "may_vote", lenient)


def forgets_its_vote_on_restart(patch: Patch) -> None:
    original = ElectionState.__init__

    def start(self: Any, me: Any, rules: Any, record: Any, jitter: Any) -> None:
        forgetful = None if record is None else replace(record, voted_for=None, term=Term(0))
        original(self, me, rules, forgetful, jitter)

    patch.setattr(ElectionState, "__init__", start)


def votes_for_two_processes_of_one_peer(patch: Patch) -> None:
    def lenient(record: Any, *, candidate: Any, **fields: Any) -> Verdict:
        voted = record.voted_for
        if voted is not None and voted.peer == candidate.peer:
            record = replace(record, voted_for=candidate)
        return may_vote(record, candidate=candidate, **fields)

    patch.setattr(elector_module, "may_vote", lenient)


def measures_the_lease_by_the_wall_clock(patch: Patch) -> None:
    """The core has no wall clock, so the mutant brings one, which is set back by a minute 10 s into each term."""
    append_to, lease_until = Service._append_to, Service.lease_until

    def error(service: Any, now: Any) -> int:
        return -60_000 if now - service._began_at > 10_000 else 0

    def by_wall_clock(self: Any, now: Any) -> Any:
        until = lease_until(self, now + error(self, now))
        return None if until is None else until - error(self, now)

    patch.setattr(Service, "_append_to", lambda self, peer, now: append_to(self, peer, now + error(self, now)))
    patch.setattr(Service, "lease_until", by_wall_clock)


def ranks_by_seq_alone(patch: Patch) -> None:
    def bare(rank: Rank) -> Rank:
        return Rank(rank.lineage, Term(0), rank.seq)

    def lenient(record: Any, *, rank: Any, **fields: Any) -> Verdict:
        return may_vote(replace(record, held=bare(record.held)), rank=bare(rank), **fields)

    def count(self: Any, now: Any) -> tuple[int, int]:
        offered = not_ahead = 0
        best = self._state.forks.best.rank.seq
        for elector in self._state.forks.best_roster:
            known = self._offers.get(elector.peer)
            if self._state.is_me(elector):
                offered, not_ahead = offered + 1, not_ahead + 1
            elif known is not None and known.offer.enrolment == elector.enrolment and self._is_fresh(known, now):
                offered += known.offer.free
                not_ahead += known.offer.free and known.offer.held.seq <= best
        return offered, not_ahead

    patch.setattr(elector_module, "may_vote", lenient)
    patch.setattr(Candidacy, "_count_offers", count)
    patch.setattr(Candidacy, "_is_behind", lambda self, offer: offer.held.seq > self._state.forks.best.rank.seq)


def calls_older_terms_durable(patch: Patch) -> None:
    def durable(acked: Any, opened_at: Any, before: Any) -> Any:
        return acked if acked is not None and acked > before else before

    patch.setattr(lease, "durable", durable)


def acks_before_the_update_is_stored(patch: Patch) -> None:
    patch.setattr(ElectorDuty, "ackable_head", lambda self: self._state.forks.head)


def asks_without_catching_up(patch: Patch) -> None:
    original = Candidacy._count_offers

    def count(self: Any, now: Any) -> tuple[int, int]:
        offered, _ = original(self, now)
        return offered, offered

    patch.setattr(Candidacy, "_count_offers", count)
    patch.setattr(Candidacy, "_is_behind", lambda self, offer: False)


def lets_its_chain_change_while_it_asks(patch: Patch) -> None:
    original = Candidacy.winning_votes

    def won(self: Any) -> Any:
        votes = original(self)
        if votes is not None:
            self.attempt.head = self._state.forks.best
        return votes

    patch.setattr(Candidacy, "abort_if_chain_changed", lambda self: None)
    patch.setattr(Candidacy, "winning_votes", won)
    patch.setattr(validity, "why_not_elected", lambda entry, opened, roster: None)


def resumes_its_own_term(patch: Patch) -> None:
    original = Election._on_started

    def started(self: Any, event: Any, now: Any) -> None:
        original(self, event, now)
        state = self._state
        opened = state.forks.opened(state.record.branch, state.record.term)
        if opened is not None and opened.syncer == state.me.peer.peer and state.forks.best == state.forks.head:
            self._tenure.service = Service(state, state.record.term, now)
            self._tenure.service.opened_at = Seq(0)

    patch.setattr(Election, "_on_started", started)


def accepts_ballots_of_lower_terms(patch: Patch) -> None:
    original = Election._on_ballot

    def heard(self: Any, event: Any, now: Any) -> None:
        state = self._state
        if not isinstance(event.ballot, Append | Ack) or event.term >= state.record.term:
            original(self, event, now)
            return
        term, place = state.record.term, len(state._effects)
        state.record = replace(state.record, term=event.term)
        try:
            original(self, event, now)
            said = state._effects[place:]
            state._effects[place:] = [replace(e, term=event.term) if isinstance(e, SendBallot) else e for e in said]
        finally:
            state.record = replace(state.record, term=max(term, state.record.term))

    patch.setattr(Election, "_on_ballot", heard)
    patch.setattr(ElectionState, "_is_stale_ack", lambda self, effect: False)


def _two_at_once(inputs: Any) -> RosterPlan:
    plan = next_roster(inputs)
    if plan.roster is None:
        return plan
    again = next_roster(replace(inputs, roster=plan.roster))
    return again if again.roster is not None else plan


def changes_the_roster_by_two(patch: Patch) -> None:
    patch.setattr(planner, "next_roster", _two_at_once)
    patch.setattr(validity, "why_not_next_roster", lambda old, new, syncer: None)


def changes_the_roster_before_open_is_durable(patch: Patch) -> None:
    def why_not(self: Any, now: Any) -> Reason | None:
        return None if self.opened_at is not None else Why.OPEN_NOT_DURABLE(self.term)

    original = Service._qualified_peers

    def standbys(self: Any, now: Any) -> Any:
        known = [acker.elector for acker in self._ackers.values()]
        return original(self, now) or tuple(sorted(known, key=lambda elector: elector.peer))

    patch.setattr(Service, "why_not_roster", why_not)
    patch.setattr(Service, "_qualified_peers", standbys)


def does_not_wait_at_start(patch: Patch) -> None:
    patch.setattr(ElectorDuty, "promise_after_start", lambda self, now: None)


def calls_durable_what_a_minority_has(patch: Patch) -> None:
    def acked(roster: Any, ackers: Any, me: Any, own: Any) -> Any:
        reached = [own if acker is None else acker.acked for acker in lease.seated(roster, ackers, me)]
        needed = max(1, majority(len(roster)) - 1)
        return Seq(sorted(reached, reverse=True)[needed - 1]) if len(reached) >= needed else None

    patch.setattr(lease, "acked_by_majority", acked)


def consumes_work_twice(patch: Patch) -> None:
    """The ledger forgets which contributions were merged, which breaks rule 26."""
    original = Ledger.apply

    def apply(self: Any, entry: Any, digest: Any) -> None:
        original(self, entry, digest)
        self.merged_until, self.consumed = {}, {}

    patch.setattr(Ledger, "apply", apply)


def breaks_its_promise(patch: Patch) -> None:
    def lenient(record: Any, *, promise: Any, **fields: Any) -> Verdict:
        return may_vote(record, promise=None, **fields)

    patch.setattr(elector_module, "may_vote", lenient)
    patch.setattr(ElectorDuty, "why_bound", lambda self, now: None)


def sends_before_the_vote_record_is_written(patch: Patch) -> None:
    original = ElectionState.flush

    def flush(self: Any) -> Any:
        self._writes_done = 10**9
        return original(self)

    patch.setattr(ElectionState, "flush", flush)


def promises_less_than_the_lease(patch: Patch) -> None:
    patch.setattr(ElectionRules, "promise_ms", property(lambda self: self.lease_ms * 8 // 10))


def lets_held_decrease(patch: Patch) -> None:
    def update_held(self: Any) -> None:
        self._set_record(replace(self.record, held=self.forks.best.rank))

    patch.setattr(ElectionState, "update_held", update_held)


def appends_after_the_hand_over(patch: Patch) -> None:
    original = Service.release

    def release(self: Any, to: Any, now: Any) -> None:
        original(self, to, now)
        self._handover_until = None

    def hand_over(self: Any, now: Any) -> None:
        service = self.service
        to = None if service is None else service.ready_successor(now)
        if to is not None:
            service.release(to, now)

    patch.setattr(Service, "release", release)
    patch.setattr(Tenure, "complete_handover", hand_over)


def counts_an_elector_without_its_disk(patch: Patch) -> None:
    def seated(roster: Any, ackers: Any, me: Any) -> Any:
        return [None if e.peer == me.peer else ackers[e.peer] for e in roster if e.peer in ackers or e.peer == me.peer]

    patch.setattr(lease, "seated", seated)


def keeps_serving_an_abandoned_branch(patch: Patch) -> None:
    original = Tenure.adopt_chain_term

    def adopt_chain_term(self: Any, now: Any) -> None:
        if self.service is None:
            original(self, now)

    patch.setattr(Tenure, "adopt_chain_term", adopt_chain_term)
    patch.setattr(Election, "check_invariants", lambda self: None)


def ignores_a_reform_whose_parent_is_unknown(patch: Patch) -> None:
    patch.setattr(Tenure, "on_unconnected_reform", lambda self, reform, now: None)


@dataclass(frozen=True)
class Mutant:
    """A broken rule, the plan and seed that catch it, and a regular expression for the expected violation."""

    mutate: Callable[[Patch], None]
    plan: str
    seed: int
    finds: str

    @property
    def name(self) -> str:
        return self.mutate.__name__


MUTANTS: tuple[Mutant, ...] = (
    Mutant(votes_twice_in_a_term, "split vote", 17, "I0"),
    Mutant(forgets_its_vote_on_restart, "restart", 0, "I5"),
    Mutant(votes_for_two_processes_of_one_peer, "amnesia", 0, "I0"),
    Mutant(measures_the_lease_by_the_wall_clock, "isolated syncer", 0, "I8"),
    Mutant(ranks_by_seq_alone, "long tail", 0, "I3"),
    Mutant(calls_older_terms_durable, "split vote", 0, "R15"),
    Mutant(acks_before_the_update_is_stored, "restart", 0, "R0|I6"),
    Mutant(asks_without_catching_up, "stale candidate", 0, "not live"),
    Mutant(lets_its_chain_change_while_it_asks, "slow downloads", 2, "I12"),
    Mutant(resumes_its_own_term, "restart", 0, "I1|ALARM"),
    Mutant(accepts_ballots_of_lower_terms, "late ballots", 0, "R4|I8"),
    Mutant(changes_the_roster_by_two, "late electors", 0, "R21"),
    Mutant(changes_the_roster_before_open_is_durable, "late electors", 0, "R21"),
    Mutant(does_not_wait_at_start, "electors restart", 0, "I8"),
    Mutant(calls_durable_what_a_minority_has, "isolated syncer", 0, "I6"),
    Mutant(consumes_work_twice, "unseen commit", 2, "I11"),
    Mutant(breaks_its_promise, "isolated syncer", 6, "I8"),
    Mutant(sends_before_the_vote_record_is_written, "restart", 0, "R0"),
    Mutant(promises_less_than_the_lease, "isolated syncer", 0, "I8"),
    Mutant(lets_held_decrease, "lost blob", 1, "I5"),
    Mutant(appends_after_the_hand_over, "handover", 1, "I7"),
    Mutant(counts_an_elector_without_its_disk, "lost disk", 0, "I6"),
    Mutant(keeps_serving_an_abandoned_branch, "live reform", 2, "I10"),
    Mutant(ignores_a_reform_whose_parent_is_unknown, "distant reform", 2, "I10"),
)


def found_by(mutant: Mutant, seed: int) -> str:
    """Return the violation that the mutant causes with this seed, or an empty string."""
    with pytest.MonkeyPatch.context() as patch:
        mutant.mutate(patch)
        try:
            simulate(election_plan(mutant.plan, seed))
        except Violation as violation:
            return violation.what
    return ""


if __name__ == "__main__":
    for each in MUTANTS:
        print(each.name, next((seed for seed in range(100) if re.match(each.finds, found_by(each, seed))), None))
