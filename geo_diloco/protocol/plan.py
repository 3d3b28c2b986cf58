"""Define the plan by which a run fits its settings to its learners, and the rules that result from it.

The syncer writes each new plan to the chain (`planning/rules/` chooses it). A plan sets only what the manifest's
`[adaptive]` table allows and the length of a script run, and an amendment overrides it.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from math import inf
from typing import Literal, NamedTuple

from geo_diloco.manifest import ADAPTIVE_SECTIONS, OPTIONAL, CodecSpec, MergeRule, PeerId, RunRules

IntervalLimit = Literal["manifest", "budget", "uplinks", "downlinks", "merging", "latency", "overhead", "overload"]
"""What keeps the sync interval from being shorter."""
SAMPLES_MAX = 1 << 48
PLANNED_CODEC = CodecSpec(name="sparse", density=1 / 4)
"""The codec for links that cannot carry the manifest's. Stored plans refer to it, so it must not change."""
CLOSING_CODEC = CodecSpec()
"""The codec of the closing rounds, where the manifest's is sparse and would leave most of the work behind."""


@dataclass(frozen=True, kw_only=True, slots=True)
class DeclaredWork:
    """What a learner's script would train alone, in samples. A number that the script does not know is 0."""

    rows: int
    samples: int
    step_samples: int

    def budget(self, epochs: float) -> int:
        """Return the samples of a run of so many epochs, or else of the script's own length."""
        samples = max(1, round(epochs * self.rows)) if epochs and self.rows else self.samples
        return min(samples, SAMPLES_MAX)


class OwnBatch(NamedTuple):
    """The step of a learner that is faster or slower than the others."""

    peer: PeerId
    batch_size: int


class OwnStep(NamedTuple):
    """Such a learner's step in tokens."""

    peer: PeerId
    tokens: int


@dataclass(frozen=True, kw_only=True, slots=True)
class FleetPlan:
    """The values of the adaptive settings, named as in the manifest."""

    batch_size: int
    """The sequences in one step of each learner that `own_batches` does not list."""
    own_batches: tuple[OwnBatch, ...]
    """A learner whose step is 0 rests."""
    own_steps: tuple[OwnStep, ...] = field(default=(), metadata=OPTIONAL, repr=False)
    """The steps in tokens that differ from `step_samples`."""
    learning_rate: float
    betas: tuple[float, float]
    warmup_steps: int
    interval_steps: int
    interval_limit: IntervalLimit
    merge: MergeRule
    eta: float
    mu: float | None = field(default=None, metadata=OPTIONAL, repr=False)
    budget: int = field(default=0, metadata=OPTIONAL, repr=False)
    """`stop.tokens` of a script run, or of a run whose budget adapts; 0 keeps the manifest's."""
    step_samples: int = field(default=0, metadata=OPTIONAL, repr=False)
    """The samples in a step of a script run's median learner, or else `batch_size` in tokens; 0 if unknown."""
    is_sparse_up: bool = field(default=False, metadata=OPTIONAL, repr=False)
    is_sparse_down: bool = field(default=False, metadata=OPTIONAL, repr=False)
    """Whether the contributions, and the updates, use `PLANNED_CODEC` instead of the manifest's codec."""

    def batch_size_of(self, peer: PeerId) -> int:
        return next((each.batch_size for each in self.own_batches if each.peer == peer), self.batch_size)

    def step_tokens_of(self, peer: PeerId) -> int:
        return next((each.tokens for each in self.own_steps if each.peer == peer), self.step_samples)

    @property
    def resting(self) -> frozenset[PeerId]:
        """The learners that would not bring the run's end nearer."""
        return frozenset(self.resting_in_order)

    @property
    def resting_in_order(self) -> tuple[PeerId, ...]:
        """The resting learners, in the order in which they will train again."""
        return tuple(each.peer for each in self.own_batches if each.batch_size == 0)


def has_adaptive_budget(rules: RunRules) -> bool:
    return rules.keeps_quality and rules.adaptive is not None and bool(rules.adaptive.tokens)


def keeps_last_plan(rules: RunRules) -> bool:
    """Return whether the run was planned by other rules than `planning/rules/` has, so that it no longer adapts."""
    return rules.is_from_scratch and not rules.plans_for_usual_fleet


def closing_codec(codec: CodecSpec) -> CodecSpec:
    """Return the codec that closing rounds use in place of this one."""
    return CLOSING_CODEC if codec.name == "sparse" else codec


def is_valid(plan: FleetPlan) -> bool:
    """Return whether every peer can follow the plan. It need not be a good one."""
    sizes = [plan.batch_size, *(size for _, size in (*plan.own_batches, *plan.own_steps))]
    momenta = [*plan.betas, plan.mu or 0.0]
    return (
        all(0 <= count <= SAMPLES_MAX for count in (*sizes, plan.warmup_steps, plan.budget, plan.step_samples))
        and all(0 <= rate < inf for rate in (plan.learning_rate, plan.eta))
        and all(0 <= momentum < 1 for momentum in momenta)
        and plan.interval_steps >= 1
    )


def rules_with_plan(rules: RunRules, plan: FleetPlan | None) -> RunRules:
    """Return the manifest's `rules` with the plan's value for each adaptive setting but the batch size."""
    if rules.script is not None:
        rules = replace(rules, tokens_per_step=0 if plan is None else plan.step_samples)
    plans_budget = rules.script is not None or has_adaptive_budget(rules)
    if plans_budget and plan is not None and plan.budget:
        rules = replace(rules, stop=replace(rules.stop, tokens=plan.budget))
    if plan is None or rules.adaptive is None:
        return rules
    plan = replace(plan, interval_steps=max(rules.sync.overlap_steps + 1, plan.interval_steps))
    for name in rules.adaptive.names():
        if name not in ("batch_size", "tokens") and name in ADAPTIVE_SECTIONS and getattr(plan, name) is not None:
            section = ADAPTIVE_SECTIONS[name]
            rules = replace(rules, **{section: replace(getattr(rules, section), **{name: getattr(plan, name)})})
    return _with_planned_codecs(rules, plan)


def _with_planned_codecs(rules: RunRules, plan: FleetPlan) -> RunRules:
    """Apply the plan's codecs. Learners keep only the sparser choices, because denser ones would fill the links."""
    adaptive = rules.adaptive
    assert adaptive is not None
    if adaptive.codec_up and plan.is_sparse_up:
        sparse = (each for each in rules.codec_up_choices if each.name == "sparse")
        choices = tuple(each for each in sparse if each.density < PLANNED_CODEC.density)
        rules = replace(rules, codec_up=PLANNED_CODEC, codec_up_choices=choices)
    if adaptive.codec_down and plan.is_sparse_down:
        rules = replace(rules, codec_down=PLANNED_CODEC)
    return rules


def planned_batch_size(rules: RunRules, plan: FleetPlan | None, peer: PeerId) -> int | None:
    """Return the sequences that a learner should take in a step, or None for the manifest's number."""
    if plan is None or rules.adaptive is None or rules.adaptive.batch_size is None:
        return None
    return max(1, min(rules.adaptive.batch_size, plan.batch_size_of(peer)))


def planned_step_tokens(rules: RunRules, plan: FleetPlan | None, peer: PeerId) -> int | None:
    """Return the tokens that a learner should take in a step, or None if the plan counts only whole sequences."""
    if plan is None or planned_batch_size(rules, plan, peer) is None or not (rules.keeps_quality and plan.step_samples):
        return None
    return max(1, min(rules.tokens_per_step, plan.step_tokens_of(peer)))


def planned_weight_decay(rules: RunRules) -> float | None:
    """Return the weight decay for the rules in force, or None for the manifest's.

    The outer step lengthens the decay along with the rest of a delta. A run from scratch that does not plan for its
    usual fleet undoes that.
    """
    return rules.inner.weight_decay * (1 - rules.outer.mu) if keeps_last_plan(rules) else None
