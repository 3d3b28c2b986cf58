"""Keep what was measured of each learner's newest delta, and compute what is typical of a group."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from statistics import median_high, median_low

from geo_diloco.manifest import PeerId
from geo_diloco.protocol.chain.plausibility import PREFIX_LENGTH
from geo_diloco.protocol.events import ContributionChecked
from geo_diloco.protocol.messages import Contribution

GROUP_MIN = 3
"""The smallest group of learners that can have a majority."""
COSINE_MIN = 0.1
"""The lowest typical cosine at which a delta's direction is used to judge it."""
PARTNERS_MAX = 32
PEAK_DECAY = 0.9
RECENT_SCREENINGS = 8


@dataclass(slots=True)
class DeltaEvidence:
    """The claims and measurements of one contribution."""

    claim: Contribution
    norm: float
    momentum_cosine: float
    screening: int
    """The number of times that the fragment had been screened when this delta arrived."""
    accepted_norm: float = 0.0
    """The norm of this learner's last accepted delta, after clipping."""
    cosines: dict[PeerId, float] = field(default_factory=dict)
    """The cosines with other deltas from the same base. Deltas from different bases agree less, even if honest."""
    scale: float = 1.0
    weight_factor: float = 1.0
    tokens_max: int | None = None
    is_graded: bool = False
    density: float = 1.0
    has_left: bool = False
    """Whether the learner has paused or left since it delivered this delta."""
    is_first: bool = False
    """Whether this is the learner's first delta for the fragment since it joined or returned."""
    peak_norm: float = 0.0
    """The largest norm of this learner's deltas, which fades by `PEAK_DECAY` with each one that is not zero."""

    @property
    def peer(self) -> PeerId:
        return self.claim.id.peer

    @property
    def steps(self) -> int:
        return self.claim.id.last_step - self.claim.first_step

    @property
    def batch(self) -> float:
        return self.claim.tokens / self.claim.steps

    def agreement(self, group: frozenset[PeerId], partners_min: int) -> float | None:
        """Return the median cosine with the group's deltas, or None if fewer than `partners_min` are known."""
        cosines = [cosine for peer, cosine in self.cosines.items() if peer in group]
        return median_high(cosines) if len(cosines) >= partners_min else None


@dataclass(frozen=True, slots=True)
class TypicalDelta:
    """The lower medians of a group of deltas. A cosine is None if it is too small or known for too few deltas."""

    peers: frozenset[PeerId]
    norm: float
    steps: int
    batch: float
    tokens: int
    agreement: float | None
    momentum_cosine: float | None
    density: float = 1.0

    @classmethod
    def of(cls, group: Sequence[DeltaEvidence]) -> TypicalDelta:
        peers = frozenset(each.peer for each in group)
        return cls(
            peers=peers,
            density=median_low(each.density for each in group),
            norm=median_low([each.norm for each in group if each.norm > 0] or [0.0]),
            steps=median_low(each.steps for each in group),
            batch=median_low(each.batch for each in group),
            tokens=median_low(each.claim.tokens_unmerged for each in group),
            agreement=_usable([cosine for each in group if (cosine := each.agreement(peers, 1)) is not None]),
            momentum_cosine=_usable([each.momentum_cosine for each in group]),
        )

    def has_majority_over(self, peer: PeerId) -> bool:
        return len(self.peers) + (peer not in self.peers) >= GROUP_MIN


def _usable(cosines: Sequence[float]) -> float | None:
    typical = median_low(cosines) if len(cosines) > 1 else 0.0
    return typical if typical >= COSINE_MIN else None


class FragmentEvidence:
    """The newest evidence of each learner for one fragment, since the term began or the run was rolled back."""

    def __init__(self, rollback: int | None = None, earlier_norms: Sequence[float] = ()) -> None:
        """Start without evidence.

        `rollback` identifies the fragment's last rollback. `earlier_norms` are the norms of its last merged deltas, as
        the chain records them.
        """
        self.rollback = rollback
        self._earlier_norms = tuple(earlier_norms)
        self._newest: dict[str, DeltaEvidence] = {}
        self._screenings = 0
        self.typical_norm = 0.0

    def get(self, peer: PeerId) -> DeltaEvidence | None:
        found = self._newest.get(peer[:PREFIX_LENGTH])
        return found if found is not None and found.peer == peer else None

    def add(self, claim: Contribution, event: ContributionChecked) -> None:
        new = DeltaEvidence(claim, event.norm, event.momentum_cosine, self._screenings, density=event.density)
        new.peak_norm = new.norm
        if (old := self.get(new.peer)) is not None:
            new.peak_norm = max(new.norm, PEAK_DECAY * old.peak_norm) if new.norm else old.peak_norm
            new.accepted_norm = old.accepted_norm
        new.is_first = old is None or old.has_left
        for prefix, cosine in event.cosines or ():
            other = self._newest.get(prefix)
            if other is not None and other.claim.id.base == claim.id.base:
                new.cosines[other.peer] = cosine
                if len(other.cosines) < PARTNERS_MAX:
                    other.cosines[new.peer] = cosine
        self._newest[new.peer[:PREFIX_LENGTH]] = new

    @property
    def lacks_comparison(self) -> bool:
        """Whether the fragment has never been screened, and has some deltas but too few to form a majority."""
        return self._screenings == 0 and 0 < len(self._newest) < GROUP_MIN

    def earlier_norms(self, screenings: int = RECENT_SCREENINGS) -> Sequence[float]:
        """Return the norms recorded on the chain, but only during the fragment's first `screenings` screenings."""
        return self._earlier_norms if self._screenings <= screenings else ()

    def is_recent(self, delta: DeltaEvidence) -> bool:
        return self._screenings - delta.screening <= RECENT_SCREENINGS

    def advance(self, is_live: Callable[[PeerId], bool]) -> list[DeltaEvidence]:
        """Start a new screening: drop the old evidence of learners that are no longer live, and return the rest."""
        self._screenings += 1
        self._newest = {key: each for key, each in self._newest.items() if self.is_recent(each) or is_live(each.peer)}
        return list(self._newest.values())
