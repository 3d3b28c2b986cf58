"""Test the checkers: break one rule of the core at a time, and require a simulated run to fail.

`test_elections.py` tests the election mutants.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import Any

import pytest

from benchmarks.protocol.run import Violation
from benchmarks.protocol.scenarios import play, scenarios
from geo_diloco.protocol.chain import ledger as ledger_module
from geo_diloco.protocol.chain import rollback as chain_rollback
from geo_diloco.protocol.chain.fold import Fold
from geo_diloco.protocol.chain.ledger import Ledger
from geo_diloco.protocol.chain.machine import Chain
from geo_diloco.protocol.chain.retention import RetentionPolicy
from geo_diloco.protocol.effects import Adopt, Reset, SeekSyncer
from geo_diloco.protocol.election import validity as validity_module
from geo_diloco.protocol.learner.accounts import Account
from geo_diloco.protocol.learner.adoption import Adoptions, ResumePoint
from geo_diloco.protocol.learner.machine import LearnerMachine
from geo_diloco.protocol.peer import PeerMachine
from geo_diloco.protocol.reasons import Why
from geo_diloco.protocol.syncer import entries as amending_module
from geo_diloco.protocol.syncer import machine as serving_module
from geo_diloco.protocol.syncer import open_rounds as open_rounds_module
from geo_diloco.protocol.syncer import rounds as rounds_module
from geo_diloco.protocol.syncer.entries import AmendmentQueue
from geo_diloco.protocol.syncer.inbox import Inbox
from geo_diloco.protocol.syncer.lifecycle import SyncerLifecycle
from geo_diloco.protocol.syncer.machine import SyncerMachine
from geo_diloco.protocol.syncer.membership import Member
from geo_diloco.protocol.syncer.open_rounds import OpenRounds
from geo_diloco.protocol.syncer.quorum import QuorumDecision, decide
from geo_diloco.sim.protocol.plans import drawn_plan
from tests.support.protocol.election_plans import fault, plan_of
from tests.support.protocol.plans import failover_plan, faulty_plan, lost_learner_plan, simulate

Patch = pytest.MonkeyPatch
Mutation = Callable[[Patch], None]


def closes_below_quorum(patch: Patch) -> None:
    def hasty(inputs: Any, sync: Any) -> QuorumDecision:
        return (
            QuorumDecision(True, Why.EXPECTED_DELIVERED()) if inputs.fresh + inputs.late >= 1 else decide(inputs, sync)
        )

    patch.setattr(open_rounds_module, "decide", hasty)


def counts_late_work_towards_the_quorum(patch: Patch) -> None:
    def lenient(inputs: Any, sync: Any) -> QuorumDecision:
        quorum_at = inputs.now if inputs.fresh + inputs.late >= sync.quorum else None
        return decide(replace(inputs, fresh=inputs.fresh + inputs.late, late=0, quorum_at=quorum_at), sync)

    patch.setattr(open_rounds_module, "decide", lenient)


def merges_contributions_before_their_upload(patch: Patch) -> None:
    original = rounds_module.close_round

    def greedy(round_: Any, held: Any, *args: Any, **kwargs: Any) -> Any:
        for item in held.values():
            item.arrived = item.ready = True
        return original(round_, held, *args, **kwargs)

    patch.setattr(open_rounds_module, "close_round", greedy)


def never_expires_late_work(patch: Patch) -> None:
    patch.setattr(Inbox, "keep_late", lambda self, entry: [])


def merges_a_contribution_twice(patch: Patch) -> None:
    original = SyncerMachine._committed

    def forgetful(self: Any, entry: Any, now: Any) -> Any:
        taken = self._rounds.get(entry.fragment).closing.taken
        effects = original(self, entry, now)
        for item in taken:
            claim = item.contribution.id
            self._inbox._held[claim.fragment][claim.peer] = item
            self._inbox._by_blob.setdefault(item.contribution.blob, []).append(item)
        return effects

    patch.setattr(SyncerMachine, "_committed", forgetful)


def carries_work_submitted_before_a_restart(patch: Patch) -> None:
    original = LearnerMachine.reached

    def careless(self: Any, step: Any) -> Any:
        return [
            Adopt(each.fragment, each.version, None, 1.0) if isinstance(each, Reset) else each
            for each in original(self, step)
        ]

    patch.setattr(LearnerMachine, "reached", careless)


def carries_merged_work(patch: Patch) -> None:
    original = LearnerMachine.reached

    def careless(self: Any, step: Any) -> Any:
        return [replace(each, participant=None) if isinstance(each, Adopt) else each for each in original(self, step)]

    patch.setattr(LearnerMachine, "reached", careless)


def loses_refused_tokens(patch: Patch) -> None:
    def refuse(self: Any) -> Any:
        self.undecided = None
        return []

    patch.setattr(Account, "refuse", refuse)


def omits_tokens_dropped_by_adoption(patch: Patch) -> None:
    original = Account.adopt

    def adopt(self: Any, *args: Any) -> Any:
        original(self, *args)
        return []

    patch.setattr(Account, "adopt", adopt)


def saves_accounts_without_the_unencoded_sample(patch: Patch) -> None:
    original = Account.saved

    def saved(self: Any, tokens: int) -> Any:
        account = original(self, tokens)
        return replace(account, unmerged=self.unmerged)

    patch.setattr(Account, "saved", saved)


def resumes_past_unadopted_commits(patch: Patch) -> None:
    original = ResumePoint.snapshot

    def eager(self: Any, heads: Any) -> Any:
        return replace(original(self, heads), seq=self._ledger.seq, head_digest=self._ledger.head_digest)

    patch.setattr(ResumePoint, "snapshot", eager)


def applies_updates_out_of_order(patch: Patch) -> None:
    original = Fold._apply_next

    def hasty(self: Any, pipeline: Any) -> Any:
        if pipeline.commits and pipeline.fetched:
            pipeline.commits.rotate(-next(i for i, c in enumerate(pipeline.commits) if c.version in pipeline.fetched))
        return original(self, pipeline)

    patch.setattr(Fold, "_apply_next", hasty)


def keeps_an_upload_slot_for_a_dead_upload(patch: Patch) -> None:
    original = LearnerMachine.adopted

    def adopted(self: Any, event: Any) -> Any:
        active = self.uploads._receivers[None].queue.active
        effects = original(self, event)
        self.uploads._receivers[None].queue.active = active
        return effects

    patch.setattr(LearnerMachine, "adopted", adopted)


def never_samples_again_after_a_refusal(patch: Patch) -> None:
    original = LearnerMachine.decision

    def decision(self: Any, message: Any) -> Any:
        effects = original(self, message)
        self._resample_step = {fragment: 10**9 for fragment in self._resample_step}
        return effects

    patch.setattr(LearnerMachine, "decision", decision)


def asks_no_reconnected_learner_for_work(patch: Patch) -> None:
    patch.setattr(OpenRounds, "collecting", lambda self: [])


def waits_for_disconnected_learners(patch: Patch) -> None:
    patch.setattr(Member, "live", lambda self, now: self.trains)
    patch.setattr(
        open_rounds_module,
        "decide",
        lambda inputs, sync: QuorumDecision(inputs.missing == 0 and inputs.fresh > 0, Why.EXPECTED_DELIVERED()),
    )


# ---- mutations that show only with several syncers


def applies_entries_before_they_are_durable(patch: Patch) -> None:
    original = Chain.arrived

    def arrived(self: Any, event: Any, now: Any) -> Any:
        outcome = original(self, event, now)
        return [*outcome, *self.durable(event.entry.header.seq, event.digest)]

    patch.setattr(Chain, "arrived", arrived)


def serves_before_its_outer_state_catches_up(patch: Patch) -> None:
    patch.setattr(Fold, "matches_ledger", True)


def keeps_the_updates_of_a_lost_term(patch: Patch) -> None:
    patch.setattr(Fold, "revert", lambda self, versions: [])


def mistakes_its_own_commit_for_the_durable_one(patch: Patch) -> None:
    original = Fold.durable

    def durable(self: Any, commit: Any, digest: Any, *, stored: bool) -> Any:
        ahead = self._pipelines[commit.fragment].ahead
        if ahead and ahead[0][0] == commit.version:
            ahead[0] = (commit.version, digest)
        return original(self, commit, digest, stored=stored)

    patch.setattr(Fold, "durable", durable)
    patch.setattr(Fold, "revert", lambda self, versions: [])


def forgets_the_merges_of_earlier_terms(patch: Patch) -> None:
    original = Ledger.copy

    def copy(self: Any) -> Any:
        other = original(self)
        other.merged_until, other.consumed = {}, {}
        return other

    patch.setattr(Ledger, "copy", copy)


def applies_an_entry_sealed_after_its_term(patch: Patch) -> None:
    original = SyncerLifecycle.sealed

    def sealed(self: Any, event: Any, now: Any) -> Any:
        entry = self.being_sealed
        if entry is not None and (self.syncer is None or self.syncer.term != event.term):
            self._chain.ledger.apply(entry, event.digest)
        return original(self, event, now)

    patch.setattr(SyncerLifecycle, "sealed", sealed)


def never_seeks_a_new_syncer(patch: Patch) -> None:
    original = PeerMachine.handle

    def handle(self: Any, event: Any, now: Any) -> Any:
        return [each for each in original(self, event, now) if not isinstance(each, SeekSyncer)]

    patch.setattr(PeerMachine, "handle", handle)


def forgets_amendments_in_the_next_term(patch: Patch) -> None:
    for module in (serving_module, amending_module):
        patch.setattr(module, "rules_at", lambda rules, amended, plan: rules)


def ignores_the_amendments_in_a_snapshot(patch: Patch) -> None:
    original = Ledger.load

    def load(self: Any, snapshot: Any) -> None:
        original(self, replace(snapshot, amended=()))

    patch.setattr(Ledger, "load", load)


def ignores_amendment_numbers(patch: Patch) -> None:
    """Accept any amendment as the next one, whatever its number."""
    patch.setattr(amending_module, "newest_number", lambda amended: 0)
    patch.setattr(ledger_module, "newest_number", lambda amended: 0)
    patch.setattr(validity_module, "_why_not_amendment", lambda entry, before, owner: None)


def keeps_the_rules_from_before_an_amendment(patch: Patch) -> None:
    patch.setattr(AmendmentQueue, "sealed", lambda self, entry: self.rules)


def prunes_updates_that_no_snapshot_covers(patch: Patch) -> None:
    patch.setattr(RetentionPolicy, "_can_drop_oldest", lambda self, updates: bool(updates))


def prunes_updates_within_the_staleness_limit(patch: Patch) -> None:
    patch.setattr(
        RetentionPolicy,
        "_can_drop_oldest",
        lambda self, updates: bool(updates) and (self.floor or -1) >= updates[0].seq,
    )


def keeps_entries_that_a_reform_abandoned(patch: Patch) -> None:
    patch.setattr(chain_rollback, "_rewind", lambda durable, to: [])


def rewinds_the_ledger_but_not_the_state(patch: Patch) -> None:
    patch.setattr(Fold, "rewind", lambda self, held, heads: [])


def forgets_that_its_work_was_abandoned(patch: Patch) -> None:
    patch.setattr(Adoptions, "_abandon", lambda self, account, merged: [])


def ignores_the_momentum_limit(patch: Patch) -> None:
    patch.setattr(open_rounds_module, "limit_momentum", lambda outer, head: outer)


# Each mutation has a pattern for the checker's message. The core's own alarms appear there as codes.
STALLED = "not live|never"
WRONG_STATE = "next version|does not match the snapshot|does not apply"
MISSING_INPUT = "not uploaded|lacks its inputs"
CANNOT_APPLY = Why.DURABLE_ENTRY_INVALID.name
FOUNDER_ALONE: list[tuple[Mutation, str]] = [
    (closes_below_quorum, "participants"),
    (counts_late_work_towards_the_quorum, "fresh participants"),
    (merges_contributions_before_their_upload, MISSING_INPUT),
    (never_expires_late_work, "too old"),
    (merges_a_contribution_twice, f"{MISSING_INPUT}|not on disk|merged"),
    (carries_work_submitted_before_a_restart, "merged"),
    (carries_merged_work, "merged|is not in"),
    (loses_refused_tokens, "trained"),
    (omits_tokens_dropped_by_adoption, "trained"),
    (saves_accounts_without_the_unencoded_sample, "trained"),
    (resumes_past_unadopted_commits, f"does not apply|another|different|trained|not live|{CANNOT_APPLY}"),
    (applies_updates_out_of_order, "does not apply"),
    (keeps_an_upload_slot_for_a_dead_upload, STALLED),
    (never_samples_again_after_a_refusal, STALLED),
    (asks_no_reconnected_learner_for_work, STALLED),
    (waits_for_disconnected_learners, STALLED),
]
FAILOVER: list[tuple[Mutation, str]] = [
    (applies_entries_before_they_are_durable, "durable|different entry"),
    (serves_before_its_outer_state_catches_up, WRONG_STATE),
    (mistakes_its_own_commit_for_the_durable_one, f"{WRONG_STATE}|not live|different Theta"),
    (forgets_the_merges_of_earlier_terms, f"were merged|{Why.STEPS_MERGED_TWICE.name}|merged .* times|is not in"),
    (never_seeks_a_new_syncer, STALLED),
    (prunes_updates_that_no_snapshot_covers, "prunes|versions old"),
    (prunes_updates_within_the_staleness_limit, "versions old"),
]
AMENDED: list[tuple[Mutation, str]] = [
    (forgets_amendments_in_the_next_term, "participants|the rules are"),
    (ignores_the_amendments_in_a_snapshot, f"instead of|{CANNOT_APPLY}"),
    (ignores_amendment_numbers, "amendment 1 after 1|amendments, expected 2"),
    (keeps_the_rules_from_before_an_amendment, "participants|the rules are"),
]
REFORMED: list[tuple[Mutation, str]] = [
    (keeps_entries_that_a_reform_abandoned, f"{STALLED}|different entry|is behind|ALARM"),
    (rewinds_the_ledger_but_not_the_state, "does not apply|different Theta|not durable|does not match the|went from"),
    (forgets_that_its_work_was_abandoned, "merged|trained"),
]
LIKELY_PLANS = {
    never_expires_late_work: faulty_plan(8),
    carries_work_submitted_before_a_restart: faulty_plan(8),
    omits_tokens_dropped_by_adoption: faulty_plan(2),
    saves_accounts_without_the_unencoded_sample: faulty_plan(7),
    applies_updates_out_of_order: faulty_plan(1),
    keeps_an_upload_slot_for_a_dead_upload: faulty_plan(2),
    asks_no_reconnected_learner_for_work: faulty_plan(2),
    waits_for_disconnected_learners: lost_learner_plan(),
    forgets_the_merges_of_earlier_terms: drawn_plan(3),
    prunes_updates_that_no_snapshot_covers: drawn_plan(0),
    prunes_updates_within_the_staleness_limit: drawn_plan(0),
}
"""Few plans show these faults. Any change to the core shifts timings, so the other plans are tried afterwards."""


def simulate_likeliest_first(mutate, plans):
    for plan in sorted(plans, key=lambda plan: plan != LIKELY_PLANS.get(mutate)):
        simulate(plan)


def for_each(mutations: list[tuple[Mutation, str]]) -> pytest.MarkDecorator:
    return pytest.mark.parametrize(("mutate", "pattern"), mutations, ids=[each[0].__name__ for each in mutations])


@contextmanager
def raises_violation(pattern: str) -> Iterator[None]:
    """Expect a failed check whose message matches. The event log is not searched, as it mentions everything."""
    with pytest.raises(AssertionError) as caught:
        yield
    message = caught.value.what if isinstance(caught.value, Violation) else str(caught.value)
    assert re.search(pattern, message), message


def test_a_core_that_exceeds_the_momentum_limit_is_caught(monkeypatch: Patch) -> None:
    ignores_the_momentum_limit(monkeypatch)
    with raises_violation(f"mu up to|{Why.MOMENTUM_TOO_HIGH.name}"):
        for seed in range(24):
            simulate(drawn_plan(seed))


@pytest.mark.slow
@for_each(FOUNDER_ALONE)
def test_a_core_that_breaks_a_rule_with_one_syncer_is_caught(
    mutate: Mutation, pattern: str, monkeypatch: Patch
) -> None:
    mutate(monkeypatch)
    with raises_violation(pattern):
        simulate_likeliest_first(mutate, [*map(faulty_plan, range(20)), lost_learner_plan()])


@pytest.mark.slow
@for_each(FAILOVER)
def test_a_core_that_mishandles_failover_is_caught(mutate: Mutation, pattern: str, monkeypatch: Patch) -> None:
    mutate(monkeypatch)
    with raises_violation(pattern):
        simulate_likeliest_first(mutate, [make(seed) for seed in range(24) for make in (failover_plan, drawn_plan)])


@pytest.mark.slow
def test_a_core_that_applies_an_entry_sealed_after_its_term_is_caught(monkeypatch: Patch) -> None:
    """The syncer freezes during a slow write, and its term is over when the write ends."""
    plan = plan_of(fault("slow disk", 10, 5, 0), fault("freeze", 13, 12, 0))
    simulate(plan)
    applies_an_entry_sealed_after_its_term(monkeypatch)
    with raises_violation("different entry|ALARM|durable|without a majority|another branch"):
        simulate(plan)


@pytest.mark.slow
def test_a_core_that_keeps_the_updates_of_a_lost_term_is_caught(monkeypatch: Patch) -> None:
    """The syncer commits while it is cut off, and serves again before its successor has committed anything."""
    plan = plan_of(fault("cut apart", 10, 10, side=(0, 3)), fault("vanish", 19, 9, 3), fault("vanish", 22, 6))
    simulate(plan)
    keeps_the_updates_of_a_lost_term(monkeypatch)
    with raises_violation(f"{WRONG_STATE}|not live|different Theta"):
        simulate(plan)


@pytest.mark.slow
@for_each(AMENDED)
def test_a_core_that_ignores_amendments_is_caught(mutate: Mutation, pattern: str, monkeypatch: Patch) -> None:
    mutate(monkeypatch)
    with raises_violation(pattern):
        for seed in range(4):
            play(scenarios()["amended"], seed=seed)


@pytest.mark.slow
@for_each(REFORMED)
def test_a_core_that_keeps_an_abandoned_branch_is_caught(mutate: Mutation, pattern: str, monkeypatch: Patch) -> None:
    mutate(monkeypatch)
    with raises_violation(pattern):
        play(scenarios()["reformed-on-an-old-head"], seed=0)
