"""Choose the next roster (rule 23), as a pure function.

The peers that can serve hold a majority on their own, so the run survives the loss of every learner. A learner gets a
seat only to break a tie between an even number of them.
"""

from __future__ import annotations

from dataclasses import dataclass

from geo_diloco.protocol.ballots import ELECTORS_MAX, Elector, Roster, majority


@dataclass(frozen=True, kw_only=True, slots=True)
class RosterFacts:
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


@dataclass(frozen=True, slots=True)
class RosterPlan:
    """The next roster, or None to keep the current one, and the reason that `status` shows."""

    roster: Roster | None
    reason: str


def target_roster(facts: RosterFacts) -> Roster:
    """Return the largest odd roster on distinct hosts that has at most one learner."""
    servers = _servers(facts)[: facts.size_max]
    if len(servers) % 2:
        return servers
    tie_breaker = next((each for each in facts.learners if _fits(each, servers, facts)), None)
    return servers[:-1] if tie_breaker is None else (*servers, tie_breaker)


def next_roster(facts: RosterFacts) -> RosterPlan:
    """Return the step towards the target roster that depends least on learners."""
    roster, target = facts.roster, target_roster(facts)
    if set(roster) == set(target):
        return RosterPlan(None, _summary(facts, target))
    if roster == (facts.syncer,):
        return RosterPlan(target, f"adding {', '.join(each.peer[:8] for each in target[1:])} for failover")
    steps: dict[Roster, str] = {}
    for each in sorted(roster, key=lambda each: each not in facts.leaving):
        if each not in target:
            rest = tuple(other for other in roster if other != each)
            steps[rest] = f"removing {each.peer[:8]}, which {_why_removed(each, facts)}"
    for each in target:
        if len(roster) < ELECTORS_MAX and all(each.peer != other.peer for other in roster):
            steps[(*roster, each)] = f"adding {each.peer[:8]}{' as tie-breaker' if each in facts.learners else ''}"
    # A roster applies once it is appended, so one without an online majority would stop the run.
    possible = [step for step in steps if _spare_votes(step, facts.online) >= 0]
    if not possible:
        return RosterPlan(None, "too few electors answer to change the roster")
    servers = facts.online - set(facts.learners)
    best = max(possible, key=lambda step: (_spare_votes(step, servers), _spare_votes(step, facts.online)))
    return RosterPlan(best, steps[best])


def _spare_votes(roster: Roster, voters: frozenset[Elector]) -> int:
    return len(voters.intersection(roster)) - majority(len(roster))


def _servers(facts: RosterFacts) -> Roster:
    servers: Roster = (facts.syncer,)
    for each in facts.standbys:
        if _fits(each, servers, facts):
            servers += (each,)
    return servers


def _fits(elector: Elector, chosen: Roster, facts: RosterFacts) -> bool:
    return elector not in facts.leaving and (facts.one_machine or all(elector.host != each.host for each in chosen))


def _why_removed(elector: Elector, facts: RosterFacts) -> str:
    if elector in facts.leaving:
        return "is leaving"
    return "is not needed as an elector" if elector in facts.online else "does not answer"


def _summary(facts: RosterFacts, roster: Roster) -> str:
    if len(roster) > 1:
        tie = f"; {roster[-1].peer[:8]} only breaks ties" if roster[-1] in facts.learners else ""
        return f"any {majority(len(roster))} keep the run going{tie}"
    if facts.size_max == 1:
        return "failover is off (election.electors = 1)"
    if len(_servers(facts)) > 1:
        return f"failover needs a learner or a second standby{'' if facts.one_machine else ' on a third machine'}"
    return f"failover needs a standby{'' if facts.one_machine else ' on another machine'}"
