"""Compute the weights of a merge, and scale the merge by its portion of all work.

`WeightPolicy` lives for one term. It sums the tokens that the median live learner has trained in the term. A learner's
token credit grows with that sum from its first `Hello` on, so it does not matter when its work was sampled or uploaded.
A learner that the chain already knows is also credited for the time without a syncer.

With all M learners in every merge, a fragment moves by the mean of M outer gradients per interval. If each learner
joins only every n-th merge, its delta covers n intervals. Averaging only the participants would then move Theta M /
participants times as far, like a larger eta, and momentum would amplify that. To make all work move Theta as far as it
would in lockstep, the merge is scaled:

    G = portion * merge(g_m, w_m),   portion = sum(w_m of participants) / sum(w_m of all training learners)
    w_m = (tokens / steps)^2 * span

The span is the number of inner steps that the learner takes while the run's pace advances by H. This is the paper's
tokens^2 / steps over one interval, the same for every learner. The steps since the last adoption would be a poor
measure: on a slow link there are often only one or two, although the delta covers several intervals. If every learner
has delivered, the portion is 1. A learner that never delivers (`StragglerTracker`) does not count.

In a run that plans its learners' batch sizes, w_m = (tokens / steps) * span. A slow learner takes smaller steps instead
of fewer there, and must not lose weight for it.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections import deque
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from statistics import median_low

from geo_diloco.manifest import FragmentId, MonoMs, PeerId, RunRules
from geo_diloco.protocol.chain.ledger import Ledger
from geo_diloco.protocol.chain.plausibility import (
    BATCH_FACTOR,
    LENGTHS_KEPT,
    LENGTHS_MIN,
    STEP_TIME_US_MIN,
    WEIGHT_FACTOR,
    Counted,
    Pace,
    count,
    credit_max,
    tokens_per_second,
)
from geo_diloco.protocol.screening.screen import Screen
from geo_diloco.protocol.syncer.cadence import RATE_FACTOR
from geo_diloco.protocol.syncer.inbox import InboxItem
from geo_diloco.protocol.syncer.membership import Membership


@dataclass(frozen=True, slots=True)
class SyncInterval:
    """One sync interval at the run's current pace."""

    steps: int
    """The interval H, in inner steps."""
    median_us: int | None
    """The step time that sets the pace; None until a learner has reported one."""
    tokens_per_step: int
    """The manifest's batch size in tokens; 0 if it names none."""
    by_rate: bool = False
    """Whether weights follow the token rate alone."""

    def span(self, step_time_us: int) -> float:
        """Return the inner steps that a learner takes in the interval, or H if its step time is unknown (0)."""
        if step_time_us <= 0 or self.median_us is None:
            return float(self.steps)
        return self.steps * self.median_us / max(step_time_us, STEP_TIME_US_MIN)

    def weight(self, pace: Pace) -> float | None:
        """Return a learner's weight from its reported pace, or None before its first step."""
        if pace.step <= 0 or pace.tokens <= 0:
            return None
        tokens_per_step = pace.tokens / pace.step
        if self.tokens_per_step:
            tokens_per_step = min(tokens_per_step, BATCH_FACTOR * self.tokens_per_step)
        return (1.0 if self.by_rate else tokens_per_step) * tokens_per_step * self.span(pace.step_time_us)


def weight_cap(weights: Sequence[float], reference: float) -> float:
    """Return the largest merge weight that one learner may have. `reference` is the weight of `Cadence.reference`."""
    median = median_low(weights)
    return WEIGHT_FACTOR * max(median, min(reference, RATE_FACTOR * median))


def portion(present: Sequence[float], absent: Sequence[float | None], reference: float = 0.0) -> float:
    """Return the participants' share of the weight of all training learners.

    An unknown weight counts as the median participant's. Every weight is limited by `weight_cap`, so a learner that
    exaggerates gains no more influence by being absent than by taking part.
    """
    if not absent:
        return 1.0
    median = median_low(present)
    missing = [median if weight is None else weight for weight in absent]
    weight_max = weight_cap([*present, *missing], reference)
    held = sum(min(weight, weight_max) for weight in present)
    return held / (held + sum(min(weight, weight_max) for weight in missing))


NEWCOMER_RATIO = 0.5
"""Learners without a record together weigh at most this many times as much as those with one."""
SAMPLE_RATE_SCALE = 1_000_000
"""The factor on a script run's rates, which are integers although a sample may take many seconds."""
TRACKED_PEERS_MAX = 4096
"""If more peers than this are tracked, the token limits of those that are no longer members are forgotten."""


class WeightPolicy:
    """Applies the plausibility limits to the contributions of a merge."""

    def __init__(self, rules: RunRules, ledger: Ledger, membership: Membership) -> None:
        self._rules, self._ledger, self._membership = rules, ledger, membership
        self._away_ms = 0
        self._rate_scale = 1 if rules.script is None else SAMPLE_RATE_SCALE
        self._earlier_peers: frozenset[PeerId] = frozenset()
        self._at: MonoMs | None = None
        self._rate = 0
        self._rate_max = 0
        self._rates: dict[PeerId, int] = {}
        """The tokens per second of each live learner, as entered in `_sorted_rates`."""
        self._sorted_rates: list[int] = []
        self._median_trained = 0
        """The tokens that the median live learner has trained in this term, in thousandths."""
        self._trained_at_hello: dict[PeerId, int] = {}
        """The value of `_median_trained` at each peer's first `Hello`."""
        self._credited: dict[tuple[PeerId, FragmentId], int] = {}
        self._norms: dict[FragmentId, deque[float]] = {}
        """Norms of this term's latest deltas, without those of negligible weight."""
        self.screen = Screen(rules, ledger, membership.standings, self._claimed_rate)

    def _claimed_rate(self, peer: PeerId) -> int:
        member, cadence = self._membership.live_member(peer), self._membership.cadence
        if member is None or cadence is None or member.is_waiting:
            return 0
        return cadence.rate(member.pace)

    def begin(self, *, away_ms: int) -> None:
        """Start the term. The run had no syncer for the last `away_ms`."""
        self._away_ms = away_ms
        self._earlier_peers = frozenset(peer for peer, _ in self._ledger.merged_until)

    def register(self, peer: PeerId, now: MonoMs) -> None:
        """Start accruing the tokens that a peer may claim, at its first `Hello`. Later calls have no effect."""
        self._advance(now)
        self._trained_at_hello.setdefault(peer, self._median_trained)
        if len(self._trained_at_hello) > TRACKED_PEERS_MAX:
            members = {member.peer for member in self._membership.all()}
            self._trained_at_hello = {each: at for each, at in self._trained_at_hello.items() if each in members}
            self._credited = {key: tokens for key, tokens in self._credited.items() if key[0] in members}

    def count(self, taken: Sequence[InboxItem], fragment: FragmentId, now: MonoMs) -> tuple[Counted, ...]:
        self._advance(now)
        credits = [self._credit(item.contribution.id.peer, fragment) for item in taken]
        claims = [(self.screen.limited_claim(item.contribution), item.norm) for item in taken]
        norms = self._typical_norms(fragment)
        sync, spans = self._rules.sync, None
        if self._weighs_absent:
            interval = self._interval()
            spans = [interval.span(self._pace(item.contribution.id.peer).step_time_us) for item in taken]
        counted = count(claims, credits, norms, token_weights=sync.token_weights, spans=spans, by_rate=self._by_rate)
        reference = self._reference_weight()
        if not reference:
            return counted
        steps = [claim.steps for claim, _ in claims]
        rows = zip(counted, steps, spans or steps, strict=True)
        weights = [(each.tokens / n) ** self._batch_power * span for each, n, span in rows]
        cap = weight_cap(weights, reference)
        return tuple(replace(each, weight=min(weight, cap)) for each, weight in zip(counted, weights, strict=True))

    def weigh(
        self, taken: Sequence[InboxItem], absent: Sequence[PeerId], fragment: FragmentId, now: MonoMs
    ) -> tuple[tuple[Counted, ...], float]:
        """Return each contribution's capped values, and the merge's portion. `absent` are training learners not in the
        merge.
        """
        counted, evidence = self.count(taken, fragment, now), self.screen.fragments[fragment]
        if not self.screen.conduct:
            return counted, self.portion(counted, absent)
        peers = [item.contribution.id.peer for item in taken]
        weights = {peer: each.weight for peer, each in zip(peers, counted, strict=True)}
        median, interval = median_low(list(weights.values())), self._interval()
        batches = {
            p: each.tokens / item.contribution.steps for p, item, each in zip(peers, taken, counted, strict=True)
        }
        for peer in absent if self._weighs_absent else ():
            pace = self._pace(peer)
            weight = interval.weight(pace) if self._rules.sync.token_weights else None
            weights[peer] = median
            if weight:
                believed_fraction = self.screen.believed_fraction(peer, pace.tokens / pace.step)
                weights[peer], batches[peer] = (
                    weight * believed_fraction**self._batch_power,
                    believed_fraction * pace.tokens / pace.step,
                )
        median_batch = median_low(list(batches.values()))
        for peer, batch in batches.items() if self._rules.sync.token_weights else ():
            if batch > median_batch and not self._membership.standings.has_record(peer):
                weights[peer] *= (median_batch / batch) ** self._batch_power
        weights = self._limit_by_standing(weights, fragment)
        screened = []
        for peer, item, each in zip(peers, taken, counted, strict=True):
            scale = min(each.scale, delta.scale if (delta := evidence.get(peer)) else 1.0)
            screened.append(replace(each, weight=weights[peer], scale=scale, norm=item.norm * scale))
        return tuple(screened), min(1.0, sum(weights[peer] for peer in peers) / sum(weights.values()))

    def _limit_by_standing(self, claimed: dict[PeerId, float], fragment: FragmentId) -> dict[PeerId, float]:
        """Return the claimed weights, reduced according to each learner's screening results and standing."""
        standings, values = self._membership.standings, list(claimed.values())
        recorded = {peer: weight for peer, weight in claimed.items() if standings.has_record(peer)}
        median = max(median_low(values), median_low(list(recorded.values())) if len(recorded) > 1 else 0.0)
        ceiling, weights = weight_cap([median], self._reference_weight()), {}
        for peer, weight in claimed.items():
            conduct, delta = self.screen.conduct.get(peer), self.screen.fragments[fragment].get(peer)
            allowance = conduct.allowance if conduct and peer in recorded else 1.0
            factor = standings.factor(peer) * (delta.weight_factor if delta else 1.0)
            weights[peer] = factor * min(weight, ceiling, WEIGHT_FACTOR * median * allowance)
        newcomers_max = NEWCOMER_RATIO * sum(weights[peer] for peer in recorded)
        new = sum(weight for peer, weight in weights.items() if peer not in recorded)
        share = newcomers_max / new if 0 < newcomers_max < new else 1.0
        return {peer: weight * (1.0 if peer in recorded else share) for peer, weight in weights.items()}

    def rbar_min(self, counted: Sequence[Counted], fragment: FragmentId) -> float:
        if self._membership.cadence is None:
            return 0.0
        mean = sum(each.weight * each.norm for each in counted) / sum(each.weight for each in counted)
        return max(mean, self.screen.fragments[fragment].typical_norm)

    def _typical_norms(self, fragment: FragmentId) -> Sequence[float]:
        recorded, own = self._ledger.lengths.get(fragment, ()), self._norms.get(fragment, ())
        if self._rules.script is not None:  # most of its norms may be near zero, so their median says nothing
            return () if self.screen.conduct else [max(recorded, default=0.0)] * len(recorded)
        if len(own) >= LENGTHS_MIN:
            return own
        if recorded and not all(map(self._membership.is_awaited, self._membership.live_peers())):
            return [max([*recorded, *own])] * len(recorded)  # most recorded norms may be those of slow learners
        return recorded

    def _reference(self) -> Pace | None:
        return None if self._membership.cadence is None else self._membership.cadence.reference

    def _reference_weight(self) -> float:
        pace = self._reference()
        return 0.0 if pace is None or not self._rules.sync.token_weights else self._interval().weight(pace) or 0.0

    def portion(self, counted: Sequence[Counted], absent: Iterable[PeerId]) -> float:
        """Return the portion of a merge of `counted`, given the training learners that are `absent` from it."""
        if not self._weighs_absent:
            return 1.0
        interval, by_tokens = self._interval(), self._rules.sync.token_weights
        missing = [interval.weight(self._pace(peer)) if by_tokens else 1.0 for peer in absent]
        return portion([each.weight for each in counted], missing, self._reference_weight())

    @property
    def _weighs_absent(self) -> bool:
        """Whether absent learners reduce the portion. Never in lockstep, where results must not depend on timing."""
        return self._rules.sync.weigh_absent and not self._rules.sync.lockstep

    @property
    def _by_rate(self) -> bool:
        return self._rules.adaptive is not None and self._rules.adaptive.batch_size is not None

    @property
    def _batch_power(self) -> int:
        return 1 if self._by_rate else 2

    def _interval(self) -> SyncInterval:
        return SyncInterval(
            steps=self._rules.sync.interval_steps,
            median_us=self._membership.pace_us(),
            tokens_per_step=self._rules.tokens_per_step,
            by_rate=self._by_rate,
        )

    def _pace(self, peer: PeerId) -> Pace:
        """Return a peer's reported pace, or zeros if it is not a member.

        One long step, such as a wait for data during a failover, says nothing about the work in its deltas.
        """
        member = self._membership.get(peer)
        if member is None:
            return Pace(0, 0, 0)
        has_slowed = 0 < member.previous_step_time_us < member.step_time_us
        if has_slowed:
            return replace(member.pace, step_time_us=member.previous_step_time_us)
        return member.pace

    def amend(self, rules: RunRules) -> None:
        self._rules = rules
        self.screen.set_interval(rules)

    def merged(self, fragment: FragmentId, taken: Sequence[InboxItem], counted: Sequence[Counted]) -> None:
        """Record the norms and credited tokens of a committed merge."""
        if self._membership.cadence is not None:
            least = max(each.weight for each in counted) / WEIGHT_FACTOR
            norms = self._norms.setdefault(fragment, deque(maxlen=LENGTHS_KEPT))
            norms.extend(each.norm for each in counted if each.weight >= least)
        for item, each in zip(taken, counted, strict=True):
            key = item.contribution.id.peer, fragment
            self._credited[key] = self._credited.get(key, 0) + each.tokens_unmerged

    def _credit(self, peer: PeerId, fragment: FragmentId) -> int | None:
        trained = self._median_trained - self._trained_at_hello.get(peer, self._median_trained)
        if peer in self._earlier_peers:
            trained += self._rate_max * self._away_ms
        credited = self._credited.get((peer, fragment), 0)
        trained //= 1000 * self._rate_scale
        return credit_max(trained, credited, tokens_per_step=self._rules.tokens_per_step, sync=self._rules.sync)

    def _advance(self, now: MonoMs) -> None:
        """Add the median learner's tokens up to `now` to the total from which token limits are computed.

        It uses the higher of the previous and the current rate, so that a brief stall does not lower the limits.
        """
        rate = self._median_rate(now)
        if (reference := self._reference()) is not None:
            claimed = tokens_per_second(reference, self._rules.tokens_per_step, self._rate_scale) or 0
            rate = max(rate, min(claimed // WEIGHT_FACTOR, RATE_FACTOR * max(1, rate)))
        rate = rate or self._rate
        if self._at is not None:
            self._median_trained += max(rate, self._rate) * max(0, now - self._at)
        self._at, self._rate, self._rate_max = now, rate, max(self._rate_max, rate)

    def _median_rate(self, now: MonoMs) -> int:
        """Return the lower median of the live learners' tokens per second, or 0 if none has reported."""
        self._membership.expire_silent(now)
        for peer in self._membership.take_rate_changed():
            member, counted = self._membership.live_member(peer), self._rates.pop(peer, None)
            if counted is not None:
                del self._sorted_rates[bisect_left(self._sorted_rates, counted)]
            pace = Pace(0, 0, 0) if member is None else member.pace
            rate = tokens_per_second(pace, self._rules.tokens_per_step, self._rate_scale)
            if rate is not None:
                insort(self._sorted_rates, rate)
                self._rates[peer] = rate
        rates = self._sorted_rates
        return rates[(len(rates) - 1) // 2] if rates else 0
