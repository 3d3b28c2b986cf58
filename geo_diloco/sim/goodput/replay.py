"""Replay a syncer's tape to recover its rounds, their participants and the time spent in handlers.

A tape stores events, but only a hash of their effects. Feeding the events to a fresh core reproduces the effects, and
thus the run's exact rounds. A tape from another version may not replay; then only its events are known.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from statistics import median, quantiles
from typing import Literal, get_args

from geo_diloco.errors import TapeError
from geo_diloco.manifest import PeerId
from geo_diloco.protocol.ballots import Ack
from geo_diloco.protocol.effects import CheckContribution, Effect, Merge, Seal, Send
from geo_diloco.protocol.events import BlobArrived, ContributionChecked, Event, Merged, Received, Sealed
from geo_diloco.protocol.messages import Commit, Contribution, Durable, RoundOpen, Sampled
from geo_diloco.sim.goodput.fleet import HANDLER_TIMES
from geo_diloco.sim.protocol.plans import HandlerTimes
from geo_diloco.tape import TapeBoot, replay_boot

type Dated[T] = list[tuple[int, T]]
"""A list of (time in milliseconds, value) pairs."""
SAMPLES_MIN = 5
"""Minimum number of samples for a statistic."""

Phase = Literal["sampling", "encoding", "uploading", "checking", "closing", "merging", "sealing", "spreading"]
PHASES: tuple[Phase, ...] = get_args(Phase)
"""The phases of a round, as its syncer sees them.

The first four are timed for each learner. They end when the learner reports its sample, announces the encoded delta,
finishes the upload and passes the syncer's check. The other four are timed for the round. They end when it closes, is
merged, has its commit on disk, and has that commit stored by a majority of the electors.
"""


@dataclass
class ReplayedRounds:
    """The commits, response times and phase durations of a syncer, in milliseconds."""

    commits: Dated[Commit] = field(default_factory=list)
    waits: Dated[tuple[PeerId, int]] = field(default_factory=list)
    """Each learner's response times to `RoundOpen` and to heartbeats.

    A response to `RoundOpen` waits for the learner's inner step to end. One to a heartbeat may wait for a download.
    """
    phases: dict[Phase, Dated[int]] = field(default_factory=lambda: {phase: [] for phase in PHASES})

    def between(self, begin: float, end: float) -> ReplayedRounds:
        """Return the samples from `begin` to `end`, inclusive."""

        def inside[T](dated: Dated[T]) -> Dated[T]:
            return [each for each in dated if begin <= each[0] <= end]

        return ReplayedRounds(
            commits=inside(self.commits),
            waits=inside(self.waits),
            phases={phase: inside(dated) for phase, dated in self.phases.items()},
        )

    def medians(self) -> dict[Phase, float]:
        """Return the median duration of each phase that has enough samples."""
        return {
            phase: median(each for _, each in dated)
            for phase, dated in self.phases.items()
            if len(dated) >= SAMPLES_MIN
        }

    @property
    def participants(self) -> float | None:
        """The mean number of participants in a round, or None if there was no round."""
        numbers = [len(commit.participants) for _, commit in self.commits]
        return sum(numbers) / len(numbers) if numbers else None

    def rtt_s(self, peer: PeerId) -> float | None:
        """Estimate a peer's round-trip time as its fastest response, or return None if there are too few."""
        waits = [wait for _, (each, wait) in self.waits if each == peer]
        return min(waits) / 1000 if len(waits) >= SAMPLES_MIN else None

    def shell(self) -> HandlerTimes:
        """Return the 10th and 90th percentile of each handler's time, or the default if there are too few samples."""
        return HandlerTimes(
            disk=_decile_range(self.phases["sealing"], HANDLER_TIMES.disk),
            codec=_decile_range(self.phases["encoding"], HANDLER_TIMES.codec),
            check=_decile_range(self.phases["checking"], HANDLER_TIMES.check),
            merge=_decile_range(self.phases["merging"], HANDLER_TIMES.merge),
        )


def _decile_range(dated: Dated[int], default: tuple[int, int]) -> tuple[int, int]:
    if len(dated) < SAMPLES_MIN:
        return default
    tenths = quantiles([each for _, each in dated], n=10, method="inclusive")
    return round(tenths[0]), round(tenths[-1])


def replay_rounds(boot: TapeBoot) -> ReplayedRounds:
    """Replay one process's events and return its rounds, or an empty result if this release cannot replay the tape."""
    observer = RoundObserver()
    try:
        for record, effects in replay_boot(boot):
            observer.observe(record.event, effects, record.at)
    except TapeError:
        return ReplayedRounds()
    return observer.rounds


class RoundObserver:
    """Collects round timings from a syncer's events, replayed or simulated."""

    def __init__(self) -> None:
        self.rounds = ReplayedRounds()
        self._started_at: dict[object, int] = {}
        """The start time of each phase in progress."""

    def observe(self, event: Event, effects: Iterable[Effect], at: int) -> None:
        self._on_event(event, at)
        self._on_effects(effects, at)

    def _on_effects(self, effects: Iterable[Effect], at: int) -> None:
        for effect in effects:
            match effect:
                case Send(to=peer, message=RoundOpen() as opened):
                    self._started_at["open", peer, opened.fragment] = at
                    self._started_at.setdefault(("closing", opened.fragment), at)
                case Send(message=Durable(seq=seq)):
                    self._end_phase("spreading", seq, at)
                case CheckContribution():
                    self._started_at["checking", effect.id] = at
                case Merge():
                    self._end_phase("closing", effect.fragment, at)
                    self._started_at["merging", effect.fragment] = at
                case Seal():
                    self._started_at["sealing", effect.entry.header.seq] = at
                    if isinstance(effect.entry, Commit):
                        self.rounds.commits.append((at, effect.entry))
                case _:
                    pass

    def _on_event(self, event: Event, at: int) -> None:
        match event:
            case Received(sender=peer, message=Sampled() as sampled):
                started_at = self._started_at.pop(("open", peer, sampled.fragment), None)
                if started_at is not None:
                    self.rounds.waits.append((at, (peer, at - started_at)))
                    self.rounds.phases["sampling"].append((at, at - started_at))
                    self._started_at["encoding", (peer, sampled.round)] = at
            case Received(sender=peer, message=Ack(sent_at=sent_at)) if sent_at <= at:
                self.rounds.waits.append((at, (peer, at - sent_at)))
            case Received(sender=peer, message=Contribution() as contribution):
                self._end_phase("encoding", (peer, contribution.round), at)
                self._started_at.setdefault(("uploading", contribution.blob), at)
            case BlobArrived(blob=blob):
                self._end_phase("uploading", blob, at)
            case ContributionChecked():
                self._end_phase("checking", event.id, at)
            case Merged():
                self._end_phase("merging", event.fragment, at)
            case Sealed():
                self._end_phase("sealing", event.seq, at)
                self._started_at["spreading", event.seq] = at
            case _:
                pass

    def _end_phase(self, phase: Phase, key: object, at: int) -> None:
        started_at = self._started_at.pop((phase, key), None)
        if started_at is not None:
            self.rounds.phases[phase].append((at, at - started_at))
