"""Hostile peers neither slow a run nor change it, and the checkers notice a core that lets them."""

from __future__ import annotations

import re
from dataclasses import replace
from typing import get_args

import pytest

from benchmarks.protocol import byzantine
from benchmarks.protocol.chain_checkers import AuthorityChecker
from benchmarks.protocol.run import Run, Violation
from geo_diloco.protocol import peer as peer_module
from geo_diloco.protocol.ballots import EntryKind
from geo_diloco.protocol.chain.machine import Chain
from geo_diloco.protocol.election.forks import Forks
from geo_diloco.protocol.events import EntryArrived, Received
from geo_diloco.protocol.messages import Message
from geo_diloco.protocol.peer import PeerMachine
from geo_diloco.sim.protocol.plans import ACTOR, drawn_plan
from geo_diloco.sim.protocol.world import Watch
from tests.support.protocol.election_plans import fault, plan_of
from tests.support.protocol.plans import simulate

HANDOVERS = plan_of(
    *(fault("hand over", 8 + 4 * turn, successor=1 + turn % 2) for turn in range(4)),
    snapshot_every_ms=10**6,
    has_hostile_peers=True,
)
# Host 1 dies when its last commit has reached the other electors, but is not durable there.
FAILOVER = plan_of(
    fault("hand over", 8, successor=1),
    fault("crash", 12, 8, ACTOR, trigger="commit", delay_ms=200),
    delay_ms=(150, 150),
    transfer_ms=(5, 5),
    has_hostile_peers=True,
)
# Host 2 is cut off during host 1's term, and does not learn that the term is over.
LEFT_BEHIND = plan_of(
    fault("hand over", 8, successor=1),
    fault("cut", 12, 17, 2),
    fault("hand over", 12.5, successor=0),
    has_hostile_peers=True,
)


def parks_a_reform_from_any_peer(patch):
    original = Chain.arrived

    def arrived(self, event, now):
        if self._tail.is_newer_reform(event.entry) and not self.election.knows(event.entry.header.prev):
            self._tail.park(event)
        return original(self, event, now)

    patch.setattr(Chain, "arrived", arrived)


def withdraws_an_entry_on_a_former_syncers_conflict(patch):
    def refuse(self, double):
        if double is not None:
            double.refused = True
            self._mark_incomplete(double)

    patch.setattr(Forks, "_refuse", refuse)


def stalls_on_a_forged_reform_and_a_conflict(patch):
    """Both faults together stop the run, which the liveness checks must notice on their own."""
    parks_a_reform_from_any_peer(patch)
    withdraws_an_entry_on_a_former_syncers_conflict(patch)
    patch.setattr(AuthorityChecker, "handled", Watch.handled)
    patch.setattr(byzantine.HostilePeers, "_must_refuse", lambda *_: False)


def extends_forks_that_lack_durable_entries(patch):
    patch.setattr(Chain, "_bypasses_ledger", lambda self, entry: False)


def takes_entries_from_any_role(patch):
    patch.setattr(peer_module, "may_push", lambda *_, **__: True)


def downloads_when_any_peer_claims_a_higher_term(patch):
    original = PeerMachine._received

    def received(self, event, now):
        return original(self, event, now) + ([self.chain.fetch_missing()] if event.term > self.chain.term else [])

    patch.setattr(PeerMachine, "_received", received)


MUTANTS = [
    (parks_a_reform_from_any_peer, HANDOVERS, "I13.*was accepted"),
    (stalls_on_a_forged_reform_and_a_conflict, HANDOVERS, "I14"),
    (extends_forks_that_lack_durable_entries, HANDOVERS, "I13.*was accepted"),
    (takes_entries_from_any_role, LEFT_BEHIND, "I13: a (viewer|learner)"),
    (withdraws_an_entry_on_a_former_syncers_conflict, FAILOVER, "I13.*moved head, best"),
    (downloads_when_any_peer_claims_a_higher_term, HANDOVERS, "I13.*started a download"),
]


@pytest.mark.parametrize(("mutate", "plan", "pattern"), MUTANTS, ids=[each[0].__name__ for each in MUTANTS])
def test_a_core_that_trusts_hostile_peers_is_caught(mutate, plan, pattern, monkeypatch):
    mutate(monkeypatch)
    with pytest.raises(Violation) as caught:
        for seed in range(10):
            simulate(replace(plan, seed=seed))
    assert re.match(pattern, caught.value.what)


@pytest.mark.parametrize(
    "plan", [HANDOVERS, *(pytest.param(each, marks=pytest.mark.slow) for each in (FAILOVER, LEFT_BEHIND))]
)
def test_hostile_peers_do_not_lower_the_commit_rate(plan):
    attacked, undisturbed = simulate(plan), simulate(replace(plan, has_hostile_peers=False))
    assert attacked.num_commits >= 0.9 * undisturbed.num_commits


class HostileInput(Watch):
    def __init__(self, world):
        self.world, self.kinds, self.last_at = world, set(), 0

    def handled(self, process, event, effects):
        if isinstance(event, EntryArrived) and event.digest not in self.world.entries:
            self.kinds.add(event.entry.kind)
        elif isinstance(event, Received) and event.sender not in self.world.by_peer:
            self.kinds.add(event.message.kind)
            self.last_at = self.world.clock.now


@pytest.mark.slow
def test_hostile_peers_send_every_kind_of_message_and_entry_until_the_end():
    kinds = set()
    for seed in (1, 2):
        run = Run(replace(drawn_plan(seed), has_hostile_peers=True))
        seen = HostileInput(run.world)
        run.world.watches += (seen,)
        assert run.go().ended_at_ms < seen.last_at
        kinds |= seen.kinds
    messages = {each.__dataclass_fields__["kind"].default for each in get_args(Message)}
    assert kinds == messages | set(get_args(EntryKind))
