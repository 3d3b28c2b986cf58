"""The roster policy (rule 23)."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from geo_diloco.manifest import PeerId
from geo_diloco.protocol.ballots import Roster
from geo_diloco.protocol.election.roster import RosterInputs, next_roster
from geo_diloco.protocol.election.validity import why_not_next_roster
from geo_diloco.protocol.reasons import Why
from tests.support.protocol.elections import seat


def seats(names: str) -> Roster:
    return tuple(seat(PeerId(name)) for name in names)


def inputs_of(roster: str, online: str, leaving: str = "", **changes: Any) -> RosterInputs:
    """A is the syncer, other capitals are standbys, and small letters are learners."""
    inputs = RosterInputs(
        roster=seats(roster),
        syncer=seats("A")[0],
        standbys=tuple(each for each in seats(online) if each.peer.isupper()),
        learners=tuple(each for each in seats(online) if each.peer.islower()),
        online=frozenset(seats("A" + online)),
        leaving=frozenset(seats(leaving)),
        size_max=7,
    )
    return replace(inputs, **changes)


def steps(inputs: RosterInputs) -> list[str]:
    found: list[str] = []
    while (roster := next_roster(inputs).roster) is not None:
        assert why_not_next_roster(inputs.roster, roster, inputs.syncer.peer) is None and len(found) < 16
        found.append("".join(each.peer for each in roster))
        inputs = replace(inputs, roster=roster)
    return found


@pytest.mark.parametrize(
    ("roster", "online", "leaving", "expected"),
    [
        pytest.param("ABC", "B", "", "", id="a silent server keeps its seat"),
        pytest.param("ABx", "B", "", "", id="a silent tie-breaker keeps its seat"),
        pytest.param("ABx", "By", "", "AB ABy", id="another learner can take it"),
        pytest.param("ABC", "BC", "C", "AB A", id="a server may leave"),
    ],
)
def test_silence_leaves_no_lone_elector_while_a_relay_is_missed(roster, online, leaving, expected):
    assert steps(inputs_of(roster, online, leaving, misses_relay=True)) == expected.split()


@pytest.mark.parametrize(
    ("roster", "online", "leaving", "expected"),
    [
        pytest.param("A", "xyz", "", "", id="no standby"),
        pytest.param("A", "B", "", "", id="no tie-breaker"),
        pytest.param("A", "Bxyz", "", "ABx", id="one tie-breaker"),
        pytest.param("A", "BCDEFxy", "", "ABCDEFx", id="seven"),
        pytest.param("ABx", "BCx", "", "ABxC ABC", id="a standby displaces the tie-breaker"),
        pytest.param("ABx", "By", "", "AB ABy", id="tie-breaker replaced"),
        pytest.param("ABx", "B", "", "AB A", id="tie-breaker dropped"),
        pytest.param("ABx", "Bx", "B", "AB A", id="standby leaves"),
        pytest.param("BAx", "xy", "", "Ax A", id="after a failover"),
        pytest.param("B", "B", "B", "BA A", id="the only elector hands over"),
        pytest.param("Awxyz", "wx", "", "Awxz Awx Ax A", id="a roster of learners"),
    ],
)
def test_roster_changes(roster: str, online: str, leaving: str, expected: str) -> None:
    assert steps(inputs_of(roster, online, leaving)) == expected.split()


def test_a_learner_on_a_standbys_host_cannot_be_the_tie_breaker() -> None:
    inputs = inputs_of("A", "B", learners=(seat(PeerId("x"), host="host B"),))
    assert next_roster(inputs).reason == Why.NEEDS_THIRD_MACHINE()
    assert steps(replace(inputs, one_machine=True)) == ["ABx"]


NAMES = st.sampled_from("BCDEFGHvwxyz")


@given(st.sets(NAMES, max_size=6), st.sets(NAMES), st.sets(NAMES), st.sampled_from((1, 3, 5, 7)))
def test_the_serving_peers_gain_the_majority_and_never_lose_it(
    seated: set[str], online: set[str], leaving: set[str], size_max: int
) -> None:
    def holds_majority(voters: set[str], roster: str) -> bool:
        return 2 * len({"A", *voters}.intersection(roster)) > len(roster)

    first = "A" + "".join(sorted(seated))
    online = online if holds_majority(online, first) else online | seated
    rosters = [first, *steps(inputs_of(first, "".join(sorted(online)), "".join(leaving), size_max=size_max))]
    independent = [holds_majority(set(filter(str.isupper, online)), roster) for roster in rosters]
    assert all(holds_majority(online, roster) for roster in rosters)
    assert independent[-1] and independent == sorted(independent)
    last = rosters[-1]
    assert len(last) in range(1, size_max + 1, 2) and sum(map(str.islower, last)) <= 1 and leaving.isdisjoint(last)
