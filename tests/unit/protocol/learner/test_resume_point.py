"""Tests of the entry at which a checkpoint resumes, against a naive scan of the whole chain."""

from __future__ import annotations

from dataclasses import dataclass, replace

from hypothesis import given, settings
from hypothesis import strategies as st

from geo_diloco.manifest import Digest, Seq, Version
from geo_diloco.protocol.chain.ledger import Ledger, head_of
from geo_diloco.protocol.events import SnapshotLoaded
from geo_diloco.protocol.learner.adoption import ResumePoint
from geo_diloco.protocol.messages import Commit, FragmentHead, Reform
from tests.support.protocol.chains import BEN, FOUNDER_SEAT, ChainBuilder, seat

NUM_FRAGMENTS = 2


@dataclass(frozen=True)
class Past:
    """A chain and how much of it the ledger and the replica have."""

    chain: ChainBuilder
    adopted: tuple[int, ...]
    """The adopted version of each fragment."""

    def heads(self) -> list[FragmentHead]:
        heads = list(self.chain.fork(1).ledger().heads)
        for event in self.chain.events:
            if isinstance(event.entry, Commit) and event.entry.version <= self.adopted[event.entry.fragment]:
                heads[event.entry.fragment] = head_of(event.entry, event.digest)
        return heads

    def naive(self) -> SnapshotLoaded:
        """Return the position just before the first commit that is not adopted."""
        until = len(self.chain.events) - 1
        for seq, event in enumerate(self.chain.events):
            if isinstance(event.entry, Commit) and event.entry.version > self.adopted[event.entry.fragment]:
                until = seq - 1
                break
        return replace(self.chain.fork(until).snapshot(), heads=tuple(self.heads()))


def grown(chain: ChainBuilder, kinds: list[int]) -> ChainBuilder:
    """Append one entry for each number in `kinds`."""
    for kind in kinds:
        match kind:
            case 0 | 1:
                chain.commit(kind)
            case 2:
                chain.open(chain.term + 1)
            case 3:
                chain.record()
            case 4:
                chain.change_roster(FOUNDER_SEAT, seat(BEN))
            case 5:
                chain.amendment(1 + sum(event.entry.kind == "amendment" for event in chain.events), mu=0.25)
    return chain


def reformed(chain: ChainBuilder, after: int) -> ChainBuilder:
    """Return a branch that continues after this entry with a reform and a new term."""
    branch = chain.fork(after)
    branch.term = 1
    branch.add(Reform(header=branch.header(), lineage=1, roster=(FOUNDER_SEAT,)))
    branch.open(2)
    return branch


KINDS = st.lists(st.integers(0, 5), max_size=12)


class Following:
    """A resume point whose ledger takes a chain, entry by entry."""

    def __init__(self, chain: ChainBuilder) -> None:
        self.ledger = Ledger()
        self.point = ResumePoint(self.ledger)
        self.ledger.copy_from(chain.fork(1).ledger())
        self.point.start()
        self.take(chain)

    def take(self, chain: ChainBuilder) -> None:
        for event in chain.events[self.ledger.seq + 1 :]:
            assert self.ledger.why_not(event.entry) is None
            self.ledger.apply(event.entry, event.digest)
            self.point.folded(event.entry)

    def rewound(self, chain: ChainBuilder, to: int) -> None:
        self.ledger.copy_from(chain.fork(to).ledger())
        self.point.rewound(Seq(to))


def versions(chain: ChainBuilder, of: list[int]) -> tuple[int, ...]:
    return tuple(min(one, most) for one, most in zip(of, chain.versions, strict=True))


ADOPTED = st.lists(st.integers(0, 6), min_size=NUM_FRAGMENTS, max_size=NUM_FRAGMENTS)


@settings(max_examples=200)
@given(kinds=KINDS, first=ADOPTED, then=ADOPTED, told=st.booleans())
def test_the_resume_point_precedes_the_first_unadopted_commit(
    kinds: list[int], first: list[int], then: list[int], told: bool
) -> None:
    chain = grown(ChainBuilder.opened(), kinds)
    following = Following(chain)
    before = Past(chain, versions(chain, first))
    if told:
        following.point.adopted(before.heads())
    now = Past(chain, versions(chain, [max(pair) for pair in zip(first, then, strict=True)]))
    assert following.point.snapshot(now.heads()) == now.naive()


@settings(max_examples=200)
@given(kinds=KINDS, adopted=ADOPTED, back=st.integers(1, 13), after=KINDS, later=ADOPTED)
def test_the_resume_point_ignores_entries_that_a_reform_abandoned(
    kinds: list[int], adopted: list[int], back: int, after: list[int], later: list[int]
) -> None:
    """A fragment adopted beyond the reform's entry counts as adopted at the rewound ledger's version."""
    chain = grown(ChainBuilder.opened(), kinds)
    following = Following(chain)
    following.point.adopted(Past(chain, versions(chain, adopted)).heads())
    to = min(back, len(chain.events) - 1)
    stood = versions(chain.fork(to), adopted)
    following.rewound(chain, to)
    assert following.point.snapshot(Past(chain.fork(to), stood).heads()) == Past(chain.fork(to), stood).naive()
    other = grown(reformed(chain, to), after)
    following.take(other)
    now = Past(other, tuple(max(pair) for pair in zip(stood, versions(other, later), strict=True)))
    assert following.point.snapshot(now.heads()) == now.naive()


def test_no_checkpoint_resumes_beyond_the_end() -> None:
    """A resuming learner must learn from the chain that the run is finished."""
    chain = ChainBuilder.opened()
    chain.commit(0)
    last = chain.fork(2).snapshot()
    chain.finished()
    chain.open(2)
    following = Following(chain)
    assert following.point.snapshot(Past(chain, (1, 0)).heads()) == last


def test_the_resume_point_keeps_adopted_heads_that_are_ahead_of_it() -> None:
    """A checkpoint may have adopted commits after the entry where it resumes: what is loaded is what is saved."""
    chain = ChainBuilder.opened()
    event = chain.commit(0)
    early = chain.fork(1)
    ledger = early.ledger()
    point = ResumePoint(ledger)
    point.start()
    assert isinstance(event.entry, Commit)
    ahead = (head_of(event.entry, event.digest), ledger.heads[1])
    assert point.snapshot(ahead) == replace(early.snapshot(), heads=ahead)
    assert (ahead[0].version, ahead[0].base) == (Version(1), Digest(event.digest))


@given(kinds=KINDS, adopted=ADOPTED)
def test_a_chain_base_becomes_the_resume_point_once_all_of_its_heads_are_adopted(kinds, adopted):
    chain = grown(ChainBuilder.opened(), kinds)
    following = Following(chain.fork(1))
    following.ledger.copy_from(chain.ledger())
    following.point.skipped()
    reached = versions(chain, adopted)
    expected = following.ledger.seq if reached == tuple(chain.versions) else 1
    assert following.point.snapshot(Past(chain, reached).heads()).seq == expected
