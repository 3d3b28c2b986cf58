"""Choose the next roster (rule 23), as a pure function.

The peers that can serve hold a majority on their own, so the run survives the loss of every learner. A learner gets a
seat only to break a tie between an even number of them.
"""

from __future__ import annotations

from dataclasses import dataclass

from geo_diloco.protocol.ballots import ELECTORS_MAX, Elector, Roster, majority
from geo_diloco.protocol.reasons import Reason, Why


@dataclass(frozen=True, kw_only=True, slots=True)
class RosterInputs:
    """The inputs of the roster policy."""

    roster: Roster
    syncer: Elector
    standbys: tuple[Elector, ...]
    """Other peers that can serve, in order of preference."""
    learners: tuple[Elector, ...]
    """Peers that can only vote, in order of preference."""
    online: frozenset[Elector]
    """Peers that are expected to acknowledge the next roster, including the syncer."""
    leaving: frozenset[Elector] = frozenset()
    size_max: int
    one_machine: bool = False
    misses_relay: bool = False


@dataclass(frozen=True, slots=True)
class RosterPlan:
    """The next roster, or None to keep the current one, and the reason that `status` shows."""

    roster: Roster | None
    reason: Reason


def target_roster(inputs: RosterInputs) -> Roster:
    """Return the largest odd roster on distinct hosts that has at most one learner."""
    servers = _servers(inputs)[: inputs.size_max]
    if len(servers) % 2:
        return servers
    tie_breaker = next((each for each in inputs.learners if _fits(each, servers, inputs)), None)
    return servers[:-1] if tie_breaker is None else (*servers, tie_breaker)


def next_roster(inputs: RosterInputs) -> RosterPlan:
    """Return the next change towards `target_roster`.

    Of the possible ones, choose the one that needs learners' votes least.
    """
    roster, target = inputs.roster, target_roster(inputs)
    if set(roster) == set(target):
        return RosterPlan(None, _summary(inputs, target))
    if len(target) == 1 and _may_be_cut_off(inputs):
        return RosterPlan(None, Why.ROSTER_BLOCKED())
    if roster == (inputs.syncer,):
        return RosterPlan(target, Why.ADDING_ELECTORS(tuple(each.peer for each in target[1:])))
    steps: dict[Roster, Reason] = {}
    for each in sorted(roster, key=lambda each: each not in inputs.leaving):
        if each not in target:
            rest = tuple(other for other in roster if other != each)
            steps[rest] = _why_removed(each, inputs)
    for each in target:
        if len(roster) < ELECTORS_MAX and all(each.peer != other.peer for other in roster):
            steps[(*roster, each)] = (
                Why.ADDING_TIE_BREAKER(each.peer) if each in inputs.learners else Why.ADDING_ELECTOR(each.peer)
            )
    # A roster applies once it is appended, so one without an online majority would stop the run.
    possible = [step for step in steps if _spare_votes(step, inputs.online) >= 0]
    if not possible:
        return RosterPlan(None, Why.ROSTER_BLOCKED())
    servers = inputs.online - set(inputs.learners)
    best = max(possible, key=lambda step: (_spare_votes(step, servers), _spare_votes(step, inputs.online)))
    return RosterPlan(best, steps[best])


def _may_be_cut_off(inputs: RosterInputs) -> bool:
    """Return whether an elector that has not asked to leave may be missing only because a relay is."""
    present = {inputs.syncer, *inputs.standbys, *inputs.learners}
    is_leaving = not inputs.leaving.isdisjoint(inputs.roster)
    return inputs.misses_relay and not is_leaving and not present.issuperset(inputs.roster)


def _spare_votes(roster: Roster, voters: frozenset[Elector]) -> int:
    return len(voters.intersection(roster)) - majority(len(roster))


def _servers(inputs: RosterInputs) -> Roster:
    servers: Roster = (inputs.syncer,)
    for each in inputs.standbys:
        if _fits(each, servers, inputs):
            servers += (each,)
    return servers


def _fits(elector: Elector, chosen: Roster, inputs: RosterInputs) -> bool:
    return elector not in inputs.leaving and (inputs.one_machine or all(elector.host != each.host for each in chosen))


def _why_removed(elector: Elector, inputs: RosterInputs) -> Reason:
    if elector in inputs.leaving:
        return Why.REMOVING_LEAVING(elector.peer)
    return Why.REMOVING_UNNEEDED(elector.peer) if elector in inputs.online else Why.REMOVING_SILENT(elector.peer)


def _summary(inputs: RosterInputs, roster: Roster) -> Reason:
    if len(roster) > 1 and roster[-1] in inputs.learners:
        return Why.ROSTER_WITH_TIE_BREAKER(majority(len(roster)), roster[-1].peer)
    if len(roster) > 1:
        return Why.ROSTER_COMPLETE(majority(len(roster)))
    if inputs.size_max == 1:
        return Why.FAILOVER_OFF()
    if len(_servers(inputs)) > 1:
        return Why.NEEDS_THIRD_PEER() if inputs.one_machine else Why.NEEDS_THIRD_MACHINE()
    return Why.NEEDS_STANDBY() if inputs.one_machine else Why.NEEDS_SECOND_MACHINE()
