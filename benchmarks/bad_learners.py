"""Measure the held-out loss with bad learners, and what the defences cost without them.

python -m benchmarks.bad_learners --out DIR [--seeds 3] [--only REGEX] [--codec sparse]
    [--full-size | --pretrained EleutherAI/pythia-14m]

All runs last the same virtual time, so the honest learners do the same steps on the same data with and without bad
ones. Results are cached in DIR; use a new folder after changing the code.
"""

from __future__ import annotations

import argparse
import re
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from statistics import mean

from geo_diloco import __version__
from geo_diloco.config import changed_manifest
from geo_diloco.manifest import ModelSpec, RunManifest
from geo_diloco.manifest.codecs import CODECS, DEFAULT_CODEC
from geo_diloco.models.hub import with_config
from geo_diloco.sim.train.arms import arms_from, base_manifest
from geo_diloco.sim.train.behaviour import parse_behaviour
from geo_diloco.sim.train.comparison import run_arm
from geo_diloco.sim.train.fleet import TrainingFleet, TrainingMachine
from geo_diloco.sim.train.result_store import ResultStore
from geo_diloco.sim.train.results import ArmResult

SECONDS = 32
PRETRAINED_SECONDS = 13
THIN_MBIT = 0.002
"""Makes a learner of a sparse run lower its density."""
PLAIN = TrainingMachine(step_ms=160, up_mbit=100, down_mbit=100, delay_ms=20)
FAULTS = ("lr=100", "ascent,tokens=8", "flip", "noise", "garbage", "tokens=8", "ascent,after=0.5")
ON, OFF = "decoupled", "decoupled:defences=off"


@dataclass(frozen=True)
class Case:
    """A fleet and arm, and the fleet and arm that they are compared with."""

    name: str
    tested: tuple[TrainingFleet, str]
    control: tuple[TrainingFleet, str]


def fleet(plain: int, *others: TrainingMachine) -> TrainingFleet:
    return TrainingFleet(machines=(PLAIN,) * plain + others)


def behaving(traits: str) -> TrainingMachine:
    return replace(PLAIN, behaviour=parse_behaviour(traits))


def manifest(*, full_size: bool) -> RunManifest:
    run = base_manifest(num_learners=8, tokens=1, lockstep=False, seconds=SECONDS)
    if full_size:
        return run
    config = {**(run.model.config or {}), "hidden_size": 48, "intermediate_size": 96, "num_hidden_layers": 1}
    return replace(
        run,
        model=replace(run.model, config=config),
        data=replace(run.data, sequence_length=32),
        evaluation=replace(run.evaluation, sequences=256),
    )


def pretrained_manifest(name: str) -> RunManifest:
    """Continue a hub model with small batches, where honest deltas are nearly orthogonal."""
    run = base_manifest(num_learners=4, tokens=1, lockstep=False, seconds=PRETRAINED_SECONDS)
    return replace(
        run,
        model=ModelSpec(pretrained=name),
        data=replace(run.data, tokenizer=name, batch_size=1, num_shares=32),
        inner=replace(run.inner, learning_rate=3e-5, warmup_steps=5),
        sync=replace(run.sync, interval_steps=8, num_fragments=24),
    )


def pretrained_cases() -> Iterator[Case]:
    """Links are fast, because these deltas are a hundred times larger."""
    alone = fleet(3).with_links(100)
    for fault in ("ascent", "ascent,after=0.5", "flip"):
        mixed = fleet(3, behaving(fault)).with_links(100)
        yield Case(f"1 of 4 {fault}", (mixed, ON), (alone, ON))
        yield Case(f"undefended {fault}", (mixed, OFF), (alone, OFF))
    yield Case("honest equal", (alone, ON), (alone, OFF))


def cases(run: RunManifest) -> Iterator[Case]:
    for honest, bad in ((4, 1), (6, 2)):
        for fault in FAULTS:
            mixed = fleet(honest, *[behaving(fault)] * bad)
            yield Case(f"{bad} of {honest + bad} {fault}", (mixed, ON), (fleet(honest), ON))
    for fault in ("flip", "garbage"):
        thin = replace(behaving(fault), up_mbit=THIN_MBIT)
        yield Case(f"thin uplink {fault}", (fleet(4, thin), ON), (fleet(4), ON))
    variants = {
        "equal": fleet(4),
        "slow": fleet(3, replace(PLAIN, step_ms=10 * PLAIN.step_ms)),
        "fast": fleet(1, *[replace(PLAIN, step_ms=20 * PLAIN.step_ms)] * 3),
        "late joiner": replace(fleet(4), joins=(300 * run.rules().tokens_per_step,)),
        "late work": fleet(3, replace(PLAIN, delay_ms=400)),
        "thin uplink": fleet(3, replace(PLAIN, up_mbit=THIN_MBIT)),
        "batch=8": fleet(3, behaving("batch=8")),
        "prose": fleet(3, behaving("prose")),
    }
    for name, variant in variants.items():
        yield Case(f"honest {name}", (variant, ON), (variant, OFF))
    for fault in FAULTS:
        yield Case(f"undefended {fault}", (fleet(4, behaving(fault)), OFF), (fleet(4), OFF))


def result(store: ResultStore, run: RunManifest, learners: TrainingFleet, text: str, seed: int) -> ArmResult:
    (arm,) = arms_from([text], run, num_learners=learners.num_initial_learners)
    arm = replace(arm, manifest=replace(arm.manifest, model=with_config(arm.manifest.model)))
    key = store.key(arm, learners, seed)
    found = store.get(key, arm)
    if found is None:
        found = run_arm(arm, learners, seed, num_points=1)
        store.add(key, found)
    return found


def row(case: Case, pairs: list[tuple[ArmResult, ArmResult]]) -> str:
    changes = [(tested.heldout or float("inf")) / (control.heldout or float("nan")) - 1 for tested, control in pairs]
    rejected = [sum(counts) for counts in zip(*(tested.rejected for tested, _ in pairs), strict=True)]
    excluded = [number for tested, _ in pairs for number in tested.excluded]
    return f"| {case.name} | {mean(changes):+.2%} | {max(changes):+.2%} | {rejected} | {excluded} |"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--out", type=Path, required=True, help="folder for cached results")
    parser.add_argument("--seeds", type=int, default=3, help="number of seeds; undefended cases use one")
    parser.add_argument("--only", default="", help="regular expression that selects cases by name")
    model = parser.add_mutually_exclusive_group()
    model.add_argument("--full-size", action="store_true", help="use the default model of `simulate train`")
    model.add_argument("--pretrained", metavar="NAME", help="continue this hub model with three honest learners")
    parser.add_argument("--codec", choices=CODECS, default=DEFAULT_CODEC, help="codec for both directions")
    options = parser.parse_args()
    run = pretrained_manifest(options.pretrained) if options.pretrained else manifest(full_size=options.full_size)
    store = ResultStore(options.out, print, version=__version__)
    run = changed_manifest(run, {leg: {"name": options.codec} for leg in ("codec_up", "codec_down")}, source="--codec")
    print("| Case | Mean loss change | Worst seed | Rejected per learner | Excluded |\n|---|---|---|---|---|")
    for case in pretrained_cases() if options.pretrained else cases(run):
        if re.search(options.only, case.name):
            seeds = range(1 if case.tested[1] == OFF else options.seeds)
            pairs = [(result(store, run, *case.tested, n), result(store, run, *case.control, n)) for n in seeds]
            print(row(case, pairs), flush=True)


if __name__ == "__main__":
    main()
