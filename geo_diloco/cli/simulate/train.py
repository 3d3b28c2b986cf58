"""`geo-diloco simulate train`: parse the flags, run the comparison and print it.

With `--json`, standard output holds only JSON lines, the summary last. Progress goes to standard error.
"""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, get_args

import typer

from geo_diloco import __version__
from geo_diloco.cli.options import answer, check_number, say
from geo_diloco.errors import ConfigError

if TYPE_CHECKING:
    from geo_diloco.planning.recipes.presets import ModelName
    from geo_diloco.sim.train.arms import Arm
    from geo_diloco.sim.train.fleet import TrainingFleet
    from geo_diloco.sim.train.results import ArmResult

LEARNERS_MAX = 64
TOKENS = 1_000_000
"""The default token budget."""
TOKENS_MAX = 10**12
SECONDS_MAX = 1e7
STEP_MS_MAX = 3_600_000
DELAY_MS_MAX = 60_000
MBIT_MAX = 1e6
SPEED_MIN = 0.001
SEEDS_MAX = 1000
SEED_MAX = (1 << 63) - 1


Methods = Annotated[
    list[str] | None,
    typer.Option(
        "--arm",
        metavar="KIND[:KEY=VALUE,...]",
        help="Method to compare: decoupled, diloco, data-parallel or elastic-data-parallel. Add settings as in "
        "decoupled:K=1,kappa=0,codec_up=int8; links=0.01 scales its bandwidth, and faults=off ignores the "
        "fault plan. Repeatable. [default: the first three, or decoupled with --speedup or --behave]",
    ),
]
Model = Annotated[
    str,
    typer.Option(
        help="dense (bytes), dense-1M (the same with a million parameters), moe (a mixture of experts on bytes) or "
        "vit (images of digits)."
    ),
]
AddAt = Annotated[
    list[str] | None,
    typer.Option(
        "--add-at",
        metavar="TOKENS:N",
        help="Add N learners after TOKENS tokens, such as 500k:2. Repeatable.",
    ),
]
Speeds = Annotated[str, typer.Option(help="Relative speeds, for all or one for each learner, as 1,0.8,0.5,0.2.")]
Tokens = Annotated[
    str | None, typer.Option(help="Tokens each arm trains on, all learners together, as 500k or 2M. [default: 1M]")
]
Seconds = Annotated[float | None, typer.Option(help="Virtual seconds that each arm trains for, instead of --tokens.")]
Seed = Annotated[
    list[int] | None,
    typer.Option("--seed", help="Seed for data, initial weights and timing. Repeatable. [default: 0]"),
]
Faults = Annotated[
    Path | None,
    typer.Option(help="TOML plan of crashes, freezes and cuts, as from `simulate goodput --write-plan`."),
]
Lockstep = Annotated[
    bool,
    typer.Option("--lockstep", help="Make decoupled learners wait, so that every merge includes all of them."),
]
Behave = Annotated[
    list[str] | None,
    typer.Option(
        metavar="N:TRAIT[,...]",
        help="Give learner N (from 1) bad traits (lr=100, ascent, flip, noise, garbage, tokens=8) or honest ones "
        "(batch=8, prose); after=0.5 starts them midway. Decoupled arms only. Repeatable.",
    ),
]
Speedup = Annotated[
    bool,
    typer.Option(
        "--speedup",
        help="Also train on one machine, and show how many times as soon each arm reaches its loss. Adds data-parallel "
        "training on an ideal network as the limit.",
    ),
]
Out = Annotated[Path | None, typer.Option(help="Cache results in this folder, and run only those that are missing.")]


def train(
    arm: Methods = None,
    model: Model = "dense",
    learners: Annotated[int, typer.Option(help="Number of learners.")] = 4,
    add_at: AddAt = None,
    speeds: Speeds = "1",
    step_ms: Annotated[int, typer.Option(help="Milliseconds of an inner step at speed 1.")] = 160,
    up: Annotated[str, typer.Option(help="Mbit/s up, for all or one for each learner.")] = "100",
    down: Annotated[str, typer.Option(help="Mbit/s down, for all or one for each learner.")] = "100",
    delay_ms: Annotated[str, typer.Option(help="Delay one way in milliseconds, for all or for each.")] = "20",
    tokens: Tokens = None,
    seconds: Seconds = None,
    seed: Seed = None,
    seeds: Annotated[int | None, typer.Option("--seeds", help="Run this many seeds, from 0 on.")] = None,
    faults: Faults = None,
    lockstep: Lockstep = False,
    out: Out = None,
    plot: Annotated[Path | None, typer.Option(help="Draw curves into this file (.png, .svg, .pdf).")] = None,
    as_json: Annotated[bool, typer.Option("--json", help="Print JSON lines, with a summary last.")] = False,
    behave: Behave = None,
    speedup: Speedup = False,
) -> None:
    """Compare training methods on a small real model, in one process with virtual time."""
    from geo_diloco.cli.simulate.goodput_plot import check_plot
    from geo_diloco.cli.simulate.train_plot import plot_training
    from geo_diloco.cli.simulate.train_table import table
    from geo_diloco.sim.train.arms import DEFAULT_ARMS, arms_from, base_manifest, with_ideal_arm
    from geo_diloco.sim.train.results import summarize

    check_number("--learners", learners, 1, LEARNERS_MAX)
    budget = _budget(tokens, seconds)
    chosen = _seeds(seed, seeds)
    joins = _joins(add_at or [], learners, tokens_max=budget if seconds is None else TOKENS_MAX)
    fleet = _fleet(learners, joins, speeds=speeds, step_ms=step_ms, links=(up, down, delay_ms), faults=faults)
    _check_lockstep(lockstep, faults=faults, add_at=add_at, seconds=seconds)
    base = base_manifest(
        num_learners=fleet.num_learners, tokens=budget, lockstep=lockstep, model=_model(model), seconds=seconds
    )
    if speedup:  # the learners together must read the whole corpus, as one machine does
        base = replace(base, data=replace(base.data, num_shares=fleet.num_learners))
    arms = arms_from(arm or (["decoupled"] if behave or speedup else list(DEFAULT_ARMS)), base, num_learners=learners)
    if behave:
        fleet = _with_behaviours(fleet, behave, arms, is_text=model != "vit")
    if speedup:
        arms = with_ideal_arm(arms, base)
    if plot is not None:
        check_plot(plot)
    results, failures = _run_comparison(arms, fleet, chosen, out=out, as_json=as_json, speedup=speedup)
    num_missing = len(arms) * len(chosen) - len(results)
    complete = [arm for arm in arms if sum(result.arm == arm.text for result in results) == len(chosen)]
    results = [result for result in results if result.arm in {arm.text for arm in complete}]
    if as_json and complete:
        settings = {"model": model, "learners": learners, "joins": joins, "tokens": base.stop.tokens}
        settings |= {"seconds": seconds, "seeds": chosen, "lockstep": lockstep}
        answer(json.dumps(summarize(tuple(complete), results, settings, with_speedup=speedup)))
    elif complete:
        answer(table(results, with_speedup=speedup))
        for each in results if behave else ():
            answer(_screening_line(each))
    if plot is not None and complete:
        plot_training(results, plot)
    if failures:
        number = f"; {num_missing} trainings of {len(arms) * len(chosen)} failed" if num_missing > 1 else ""
        raise ConfigError(f"{failures[0]}{number}")


def _screening_line(result: ArmResult) -> str:
    counts, excluded = (", ".join(map(str, numbers)) or "none" for numbers in (result.rejected, result.excluded))
    return f"{result.arm}, seed {result.seed}: rejected per learner: {counts}; excluded: {excluded}"


def _with_behaviours(fleet: TrainingFleet, texts: list[str], arms: tuple[Arm, ...], *, is_text: bool) -> TrainingFleet:
    from geo_diloco.sim.train.behaviour import NORMAL, parse_behaviour

    if any(arm.kind != "decoupled" or arm.manifest.sync.lockstep for arm in arms):
        raise ConfigError("--behave works only for decoupled arms without --lockstep; leave the other arms out")
    machines = {str(number): machine for number, machine in enumerate(fleet.machines, 1)}
    for text in texts:
        number, _, traits = text.partition(":")
        if number not in machines or machines[number].behaviour != NORMAL:
            raise ConfigError(f"--behave {text}: wanted N:TRAITS, once for each N from 1 to {len(machines)}")
        try:
            behaviour = parse_behaviour(traits)
        except ConfigError as exc:
            raise ConfigError(f"--behave {text}: {exc}") from exc
        if not is_text and (behaviour.garbage or behaviour.prose):
            raise ConfigError(
                f"--behave {text}: the traits garbage and prose apply only to text data; choose a language model"
            )
        machines[number] = replace(machines[number], behaviour=behaviour)
    fleet = replace(fleet, machines=tuple(machines.values()))
    if all(machine.behaviour.is_bad for machine in fleet.machines[: fleet.num_initial_learners]):
        raise ConfigError(
            "--behave: only honest learners count towards the token budget, so training would never end; leave at "
            "least one of --learners honest"
        )
    return fleet


def _run_comparison(
    arms: tuple[Arm, ...], fleet: TrainingFleet, seeds: list[int], *, out: Path | None, as_json: bool, speedup: bool
) -> tuple[list[ArmResult], list[ConfigError]]:
    """Train every arm with every seed, caching results in `out`. Return the results and the failures."""
    from geo_diloco.cli.simulate.train_progress import ProgressDisplay
    from geo_diloco.sim.train.comparison import compare
    from geo_diloco.sim.train.result_store import ResultStore

    store = None if out is None else ResultStore(out, lambda line: say(line, err=True), version=__version__)
    with ProgressDisplay(len(arms) * len(seeds), as_json=as_json) as display:
        return compare(arms, fleet, seeds, display, kept=store, with_speedup=speedup)


def _budget(tokens: str | None, seconds: float | None) -> int:
    """Return the token budget, which is unused if `seconds` is given."""
    if seconds is not None:
        if tokens is not None:
            raise ConfigError(f"--seconds {seconds:g} cannot be combined with --tokens; give one of them")
        check_number("--seconds", seconds, 1, SECONDS_MAX)
    if tokens is None:
        return TOKENS
    budget = _amount(tokens)
    if budget is None:
        raise ConfigError(f"--tokens {tokens}: wanted a whole number, as 500000, 500k or 2M")
    check_number("--tokens", budget, 1, TOKENS_MAX)
    return budget


def _joins(given: list[str], num_learners: int, *, tokens_max: int) -> tuple[int, ...]:
    """Parse `--add-at` into the token count at which each additional learner joins."""
    joins: list[int] = []
    for text in given:
        when, _, number = text.partition(":")
        tokens = _amount(when)
        if tokens is None or not (number.isascii() and number.isdigit()):
            raise ConfigError(f"--add-at {text}: wanted TOKENS:N, as 500000:2 or 500k:2")
        num_joining = _count(number)
        if not 1 <= tokens < tokens_max:
            raise ConfigError(
                f"--add-at {text}: learners cannot join at {tokens} tokens; give at least 1 and fewer than the run's "
                f"total of {tokens_max}"
            )
        if not 1 <= num_joining <= LEARNERS_MAX - num_learners - len(joins):
            raise ConfigError(f"--add-at {text}: add at least 1 learner, and keep the total at {LEARNERS_MAX} or fewer")
        joins += [tokens] * num_joining
    return tuple(sorted(joins))


def _amount(text: str) -> int | None:
    """Parse a count such as `500000`, `500k` or `2M`, or return None if it is invalid."""
    scale = {"k": 1_000, "M": 1_000_000}.get(text[-1:], 1)
    digits = text if scale == 1 else text[:-1]
    return _count(digits) * scale if digits.isascii() and digits.isdigit() else None


def _count(digits: str) -> int:
    """Parse digits, capping the result at 10**15."""
    significant = digits.lstrip("0")
    return int(significant or "0") if len(significant) <= 15 else 10**15


def _check_lockstep(lockstep: bool, *, faults: Path | None, add_at: list[str] | None, seconds: float | None) -> None:
    if not lockstep:
        return
    if faults is not None:
        raise ConfigError(
            f"--faults {faults} cannot be combined with --lockstep, where one failure stalls all learners; leave one "
            "out"
        )
    if add_at or seconds is not None:
        flag = f"--add-at {add_at[0]}" if add_at else f"--seconds {seconds:g}"
        raise ConfigError(
            f"{flag} cannot be combined with --lockstep, where all learners take the same number of steps; leave one "
            "out"
        )


def _model(given: str) -> ModelName:
    from geo_diloco.planning.recipes.presets import ModelName

    known: dict[str, ModelName] = {name: name for name in get_args(ModelName)}
    if given not in known:
        raise ConfigError(f"--model {given}: no such model; there are: {', '.join(known)}")
    return known[given]


def _seeds(given: list[int] | None, number: int | None) -> list[int]:
    if number is not None:
        if given:
            raise ConfigError(f"--seeds {number} cannot be combined with --seed; give one of them")
        check_number("--seeds", number, 1, SEEDS_MAX)
        return list(range(number))
    for seed in given or []:
        check_number("--seed", seed, 0, SEED_MAX)
    return list(dict.fromkeys(given or [0]))


def _fleet(
    num_initial_learners: int, joins: tuple[int, ...], *, speeds: str, step_ms: int, links: tuple[str, str, str],
    faults: Path | None,
) -> TrainingFleet:  # fmt: skip
    from geo_diloco.config import load_fault_plan
    from geo_diloco.sim.train.fleet import NO_FAULTS, TrainingFleet, TrainingMachine

    check_number("--step-ms", step_ms, 1, STEP_MS_MAX)
    num_learners = num_initial_learners + len(joins)
    up, down, delay = links
    columns = zip(
        _numbers("--speeds", speeds, num_learners, SPEED_MIN, 1000.0),
        _numbers("--up", up, num_learners, 0.001, MBIT_MAX),
        _numbers("--down", down, num_learners, 0.001, MBIT_MAX),
        _numbers("--delay-ms", delay, num_learners, 0, DELAY_MS_MAX),
        strict=True,
    )
    machines = tuple(
        TrainingMachine(step_ms=max(1, round(step_ms / speed)), up_mbit=up, down_mbit=down, delay_ms=round(delay_ms))
        for speed, up, down, delay_ms in columns
    )
    plan = NO_FAULTS if faults is None else load_fault_plan(faults, num_learners=num_learners)
    return TrainingFleet(machines=machines, joins=joins, plan=plan)


def _numbers(flag: str, text: str, num_learners: int, low: float, high: float) -> list[float]:
    """Parse a flag into one number per learner. A single number applies to all."""
    try:
        values = [float(part) for part in text.split(",")]
    except ValueError as exc:
        raise ConfigError(f"{flag} {text}: expected one number, or {num_learners} numbers separated by commas") from exc
    if len(values) not in (1, num_learners):
        raise ConfigError(
            f"{flag} {text}: {len(values)} numbers; wanted one, or one for each of {num_learners} learners"
        )
    for value in values:
        check_number(flag, value, low, high)
    return values * num_learners if len(values) == 1 else values
