"""Define the trials of the central experiment: eight learners under the failures of 1.2 million chips.

A trial is one arm, model and seed, with a budget of tokens or of simulated time. Both budgets equal what data-parallel
training without failures uses. Data-parallel training with failures has no trial at equal tokens, because it would see
the same batches in the same order, only later.

The trials train 55M tokens of the dense model (three seeds), 17M of the vision transformer (three) and 11M of the
mixture of experts (one). By the speeds in `plan.py`, that takes more than an hour of one idle core.
"""

from __future__ import annotations

import json
from dataclasses import dataclass

from benchmarks.study.plan import FALLS
from benchmarks.study.settings import joined, written_out
from geo_diloco.training.planning.presets import ModelName

LEARNERS = 8
SEQUENCES = 256
"""Held-out."""
REFERENCE = "data-parallel:faults=off"
UNDER_FAULTS = ("decoupled", "elastic-data-parallel")
UNHARMED = "decoupled:faults=off"
"""The arm that separates the cost of failures from the cost of having eight learners."""


@dataclass(frozen=True, kw_only=True)
class Share:
    """The budget and seeds of one model's trials."""

    tokens: int
    """Whole steps of all learners."""
    seconds: float
    """Simulated time in which the reference trains on `tokens`."""
    seeds: tuple[int, ...]


SHARES: dict[ModelName, Share] = {
    "dense": Share(tokens=390 * 8192, seconds=63.96, seeds=(0, 1, 2)),
    "vit": Share(tokens=240 * 4096, seconds=38.88, seeds=(0, 1, 2)),
    "moe": Share(tokens=240 * 8192, seconds=38.88, seeds=(0,)),
}


@dataclass(frozen=True, kw_only=True)
class Trial:
    """One arm with one seed. The plan of faults is drawn from the same seed."""

    model: ModelName
    arm: str
    seed: int
    tokens: int = 0
    """The token budget, or 0 if `seconds` limits the trial."""
    seconds: float = 0.0

    @property
    def whole_arm(self) -> str:
        """The arm as passed to `--arm`, with a learning rate that decays to a tenth."""
        return joined(self.arm, f"{FALLS[0]},sequences={SEQUENCES}")

    @property
    def key(self) -> str:
        """The key of the result, which spells out every setting that affects it."""
        return json.dumps(
            [self.model, written_out(joined(self.arm, FALLS[0])), self.tokens, self.seconds, LEARNERS, self.seed]
        )

    @property
    def command(self) -> str:
        """The command that runs the same training."""
        model = "" if self.model == "dense" else f"--model {self.model} "
        budget = f"--tokens {self.tokens}" if self.tokens else f"--seconds {self.seconds:g}"
        return (
            f"geo-diloco simulate train {model}--learners {LEARNERS} --up 10000 --down 10000 --delay-ms 1 "
            f"--faults plan-{self.seed}.toml {budget} --seed {self.seed} --arm {self.whole_arm}"
        )


def trials_of(model: ModelName, seed: int) -> tuple[Trial, ...]:
    """List a model's trials for one seed, starting with the reference."""
    share = SHARES[model]
    arms = (REFERENCE, *UNDER_FAULTS, UNHARMED)
    by_tokens = [Trial(model=model, arm=arm, seed=seed, tokens=share.tokens) for arm in arms]
    timed = ("decoupled", "elastic-data-parallel", "data-parallel")
    by_time = [Trial(model=model, arm=arm, seed=seed, seconds=share.seconds) for arm in timed]
    return (*by_tokens, *by_time)


def all_trials() -> list[Trial]:
    """List all trials seed by seed, so that a partial run covers every arm."""
    seeds = sorted({seed for share in SHARES.values() for seed in share.seeds})
    return [
        trial
        for seed in seeds
        for model, share in SHARES.items()
        if seed in share.seeds
        for trial in trials_of(model, seed)
    ]


def plan_command(seed: int) -> list[str]:
    """Return the arguments that write the fault plan, without the file name."""
    return ["simulate", "goodput", "--chips", "1.2M", "--learners", str(LEARNERS), "--seed", str(seed), "--write-plan"]
