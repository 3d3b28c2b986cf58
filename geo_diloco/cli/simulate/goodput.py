"""`geo-diloco simulate goodput`: what a way to train is worth on chips that fail, and on machines of one's own.

One command with several questions (`--paper`, `--calibrate`, `--scavenge`, `--bandwidth`, `--fleet`, `--from-tape`);
without one of them, a table for the systems and chips that are asked for. What is answered is computed in
`sim/goodput`, how it looks is in `goodput_report.py`.
"""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from geo_diloco.cli.options import answer, check_number, say
from geo_diloco.codecs import CODEC_NAMES_TEXT, CODECS, DEFAULT_CODEC
from geo_diloco.errors import ConfigError
from geo_diloco.sim.goodput.model import PLAN_SCALE

if TYPE_CHECKING:
    from geo_diloco.sim.goodput.model import FailureModel, System

CHIPS_MAX = 10**9
LEARNERS_MAX = 1024
SEEDS_MAX = 1000
COST_S_MAX = 600.0
"""Of one core, for all that is asked for."""
QUESTIONS = ("--paper", "--calibrate", "--scavenge", "--bandwidth", "--fleet", "--from-tape")
_TABLES = ("", "--paper")
_PLANS = (*_TABLES, "--write-plan")
_CHIPS = (*_PLANS, "--calibrate")
_MONTHS = (*_TABLES, "--calibrate", "--fleet", "--from-tape")
_ONLY_FOR = {
    **dict.fromkeys(("slice_chips", "step_spread"), _CHIPS),
    **dict.fromkeys(("downscale_s", "upscale_s", "return_s", "lost_s"), _PLANS),
    **dict.fromkeys(("quorum", "grace"), _TABLES),
    **dict.fromkeys(("days", "seeds"), _MONTHS),
    "seed": (*_MONTHS, "--write-plan"),
    **dict.fromkeys(("params", "step_s", "sites", "interval", "codec", "utilisation"), ("--bandwidth",)),
    **dict.fromkeys(("plan_seconds", "plan_scale"), ("--write-plan",)),
    "hold_out": ("--from-tape",),
}
"""Flags that say nothing to other questions."""
_SCALES = {"k": 1e3, "M": 1e6, "B": 1e9, "": 1.0}


Learners = Annotated[
    str | None, typer.Option(help="M: learners that the chips are split into, with commas. [default: 2,4,8,16]")
]
MtbiDays = Annotated[float | None, typer.Option(help="Mean days between interruptions of one chip. [default: 365]")]
DownscaleS = Annotated[
    float | None, typer.Option(help="Seconds of standstill to go on without a slice. [default: fitted]")
]
UpscaleS = Annotated[float | None, typer.Option(help="Seconds of standstill to take a slice back. [default: fitted]")]
ReturnS = Annotated[float | None, typer.Option(help="Mean seconds until a slice is back. [default: fitted]")]
StepSpread = Annotated[float, typer.Option(help="How much slices' step times differ: their coefficient of variation.")]
Calibrate = Annotated[bool, typer.Option("--calibrate", help="Ask: which constants fit the paper's baselines?")]
Scavenge = Annotated[bool, typer.Option("--scavenge", help="Ask: how much sooner is a run over with extra compute?")]
FleetFile = Annotated[
    Path | None, typer.Option(help="Ask: what do the machines in this file come to? See examples/fleet.toml.")
]
FromTape = Annotated[
    Path | None, typer.Option(help="Ask the same for the machines of a run, from its syncer's tape.jsonl.")
]
HoldOut = Annotated[float, typer.Option(help="--from-tape: predict this last share of the run from the rest, as 0.5.")]
WritePlan = Annotated[
    Path | None, typer.Option(help="Write drawn failures to this file, for `simulate train --faults`.")
]
PlanSeconds = Annotated[float, typer.Option(help="--write-plan: length of the plan; after that it begins anew.")]
PlanScale = Annotated[float, typer.Option(help="--write-plan: seconds of the chips in one second of the run.")]


def goodput(
    context: typer.Context,
    chips: Annotated[str | None, typer.Option(help="Numbers of chips, with commas. [default: 150k to 2.4M]")] = None,
    learners: Learners = None,
    mtbi_days: MtbiDays = None,
    slice_chips: Annotated[int, typer.Option(help="Chips that fail and come back together.")] = 256,
    downscale_s: DownscaleS = None,
    upscale_s: UpscaleS = None,
    return_s: ReturnS = None,
    lost_s: Annotated[float, typer.Option(help="Seconds of work done again after a failure.")] = 0.0,
    step_spread: StepSpread = 0.0,
    quorum: Annotated[int, typer.Option(help="K: learners without which no round closes.")] = 1,
    grace: Annotated[bool, typer.Option(help="Wait for more than K where it costs nobody a step.")] = True,
    days: Annotated[float, typer.Option(help="Days that are simulated for each seed.")] = 30.0,
    seeds: Annotated[int, typer.Option(help="Run this many seeds, from --seed on.")] = 5,
    seed: Annotated[int, typer.Option(help="The first seed.")] = 0,
    paper: Annotated[bool, typer.Option("--paper", help="Ask: do we get the paper's table?")] = False,
    calibrate: Calibrate = False,
    scavenge: Scavenge = False,
    bandwidth: Annotated[bool, typer.Option("--bandwidth", help="Ask: how many Gbit/s does a site need?")] = False,
    params: Annotated[str, typer.Option(help="--bandwidth: model sizes.")] = "1B,5B,10B,100B",
    step_s: Annotated[float, typer.Option(help="--bandwidth: seconds of an inner step.")] = 1.0,
    sites: Annotated[int, typer.Option(help="--bandwidth: sites, or learners.")] = 8,
    interval: Annotated[int, typer.Option(help="--bandwidth: H, inner steps between merges of a fragment.")] = 24,
    codec: Annotated[str, typer.Option(help=f"Codec: {CODEC_NAMES_TEXT}.")] = DEFAULT_CODEC,
    utilisation: Annotated[float, typer.Option(help="--bandwidth: share of the time that chips shall compute.")] = 0.99,
    fleet: FleetFile = None,
    from_tape: FromTape = None,
    hold_out: HoldOut = 0.0,
    write_plan: WritePlan = None,
    plan_seconds: PlanSeconds = 600.0,
    plan_scale: PlanScale = PLAN_SCALE,
    plot: Annotated[Path | None, typer.Option(help="Draw it into this file (.png, .svg, .pdf).")] = None,
    as_json: Annotated[bool, typer.Option("--json", help="One JSON object.")] = False,
) -> None:
    """How much of the chips' time failures leave for training, and what your own fleet comes to.

    Without a flag that asks something else: a table for --chips and --learners. Fitted times are those with which the
    paper's baselines come out."""
    kinds = (paper, calibrate, scavenge, bandwidth, fleet is not None, from_tape is not None)
    question = _question(dict(zip(QUESTIONS, kinds, strict=True)), with_systems={chips, learners, mtbi_days} != {None})
    _check_flags(context, question or ("--write-plan" if write_plan is not None else ""), plot)
    if write_plan is not None and question:
        raise ConfigError(f"--write-plan {write_plan}: not with {question}; leave one of them out")
    times = {"downscale_s": downscale_s, "upscale_s": upscale_s, "return_s": return_s, "lost_s": lost_s}
    world = _world(
        seeds=(seeds, seed),
        times=times,
        days=days,
        mtbi_days=365.0 if mtbi_days is None else mtbi_days,
        slice_chips=slice_chips,
        step_spread=step_spread,
        quorum=quorum,
        grace=grace,
    )
    if write_plan is not None:
        _write_plan(write_plan, _systems(chips, learners, world), world, (plan_scale, plan_seconds), as_json=as_json)
    elif question == "--paper":
        _paper(world, plot, as_json=as_json)
    elif question == "--calibrate":
        _calibrate(world, as_json=as_json)
    elif question == "--scavenge":
        _scavenge(plot, as_json=as_json)
    elif question == "--bandwidth":
        line = {"step_s": step_s, "sites": sites, "interval_steps": interval, "utilisation": utilisation}
        _bandwidth(params, codec, line, as_json=as_json)
    elif question:
        _fleet(fleet, from_tape, hold_out, world, as_json=as_json)
    else:
        _table(_systems(chips, learners, world), world, plot, as_json=as_json)


def _check_flags(context: typer.Context, question: str, plot: Path | None) -> None:
    """What would be ignored is said. `question`: a flag; empty for the table."""
    if plot is not None:
        _can_plot(plot, question)
    for name, questions in _ONLY_FOR.items():
        given = context.get_parameter_source(name)
        if given is not None and given.name == "COMMANDLINE" and question not in questions:
            flag, wanted = f"--{name.replace('_', '-')}", " or ".join(each or "the table" for each in questions)
            where = f"with {question}" if question else "here"
            raise ConfigError(f"{flag} {where} says nothing: it is for {wanted}; leave it out")


def _write_plan(
    path: Path, systems: list[System], world: FailureModel, scale_and_seconds: tuple[float, float], *, as_json: bool
) -> None:
    from geo_diloco.cli.simulate.goodput_plan import write_plan

    scale, seconds = scale_and_seconds
    check_number("--plan-scale", scale, 0.001, 1e6)
    check_number("--plan-seconds", seconds, 1, 1e6)
    write_plan(path, systems, world, scale=scale, seconds=seconds, as_json=as_json)


def _question(given: dict[str, bool], *, with_systems: bool) -> str:
    """The one that is asked; empty for the table."""
    asked = [flag for flag, is_given in given.items() if is_given]
    if len(asked) > 1:
        raise ConfigError(f"{asked[0]} together with {asked[1]}: one question at a time; leave one out")
    if asked and with_systems:
        raise ConfigError(f"{asked[0]} with --chips, --learners or --mtbi-days: it has its own; leave them out")
    return asked[0] if asked else ""


def _fleet(file: Path | None, tape: Path | None, hold_out: float, world: FailureModel, *, as_json: bool) -> None:
    from geo_diloco.cli.simulate.goodput_fleet import report_fleet, report_tape

    check_number("--hold-out", hold_out, 0.0, 0.9)
    if file is not None:
        report = report_fleet(file, world)
    else:
        assert tape is not None
        report = report_tape(tape, world, hold_out=hold_out)
    answer(json.dumps(report.to_json()) if as_json else report.text())


def _paper(world: FailureModel, plot: Path | None, *, as_json: bool) -> None:
    from geo_diloco.cli.simulate.goodput_report import paper_json, paper_text
    from geo_diloco.sim.goodput.paper import goodput_cells

    systems = [system for row in _published_rows() for system in row]
    fewest = min(system.learners for system in systems if system.kind == "decoupled")
    if world.quorum > fewest:
        raise ConfigError(f"--quorum {world.quorum}: more than the {fewest} learners of one row; no round would close")
    _check_cost(systems, world)
    cells = goodput_cells(world)
    answer(json.dumps(paper_json(cells, world)) if as_json else paper_text(cells, world))
    if plot is not None:
        from geo_diloco.cli.simulate.goodput_plot import plot_goodput

        published = {cell.outcome.system: float(cell.published) for cell in cells}
        plot_goodput([cell.outcome for cell in cells], plot, published=published)


def _published_rows() -> list[list[System]]:
    from geo_diloco.sim.goodput.published import rows

    return [systems for systems, _ in rows()]


def _calibrate(world: FailureModel, *, as_json: bool) -> None:
    from geo_diloco.cli.simulate.goodput_report import calibration_json, calibration_text
    from geo_diloco.sim.goodput.calibration import fit_scavenging, fit_times

    found = fit_times(world, lambda line: say(line, err=True)), fit_scavenging()
    answer(json.dumps(calibration_json(*found)) if as_json else calibration_text(*found))


def _scavenge(plot: Path | None, *, as_json: bool) -> None:
    from geo_diloco.cli.simulate.goodput_report import scavenge_json, scavenge_text
    from geo_diloco.sim.goodput.paper import scavenge_cells
    from geo_diloco.sim.goodput.scavenging import FITTED_SCAVENGING

    cells = scavenge_cells(FITTED_SCAVENGING)
    answer(json.dumps(scavenge_json(cells)) if as_json else scavenge_text(cells))
    if plot is not None:
        from geo_diloco.cli.simulate.goodput_plot import plot_scavenging

        plot_scavenging(cells, plot)


def _bandwidth(params: str, codec: str, line: dict[str, float], *, as_json: bool) -> None:
    from geo_diloco.cli.simulate.goodput_report import bandwidth_json, bandwidth_text
    from geo_diloco.sim.goodput.bandwidth import BandwidthCase
    from geo_diloco.sim.goodput.paper import bandwidth_pairs

    if codec not in CODECS:
        raise ConfigError(f"--codec {codec}: no such codec; there are: {', '.join(CODECS)}")
    check_number("--step-s", line["step_s"], 1e-3, 1e5)
    check_number("--sites", line["sites"], 2, 10**6)
    check_number("--interval", line["interval_steps"], 1, 10**6)
    check_number("--utilisation", line["utilisation"], 0.01, 1.0)
    lines = [
        BandwidthCase(
            params=size,
            codec=codec,
            step_s=line["step_s"],
            sites=int(line["sites"]),
            interval_steps=int(line["interval_steps"]),
            utilisation=line["utilisation"],
        )
        for size in _amounts("--params", params, 1, 1e15)
    ]
    pairs = bandwidth_pairs(line["utilisation"])
    answer(json.dumps(bandwidth_json(lines, pairs)) if as_json else bandwidth_text(lines, pairs))


def _table(systems: list[System], world: FailureModel, plot: Path | None, *, as_json: bool) -> None:
    from geo_diloco.cli.simulate.goodput_report import table_json, table_text
    from geo_diloco.sim.goodput.systems import simulate

    _check_cost(systems, world)
    outcomes = [simulate(system, world) for system in systems]
    answer(json.dumps(table_json(outcomes, world)) if as_json else table_text(outcomes, world))
    if plot is not None:
        from geo_diloco.cli.simulate.goodput_plot import plot_goodput

        plot_goodput(outcomes, plot)


def _systems(chips: str | None, learners: str | None, world: FailureModel) -> list[System]:
    from geo_diloco.sim.goodput.model import System
    from geo_diloco.sim.goodput.published import CHIPS

    numbers = list(CHIPS) if chips is None else _wholes("--chips", chips, CHIPS_MAX)
    groups = _wholes("--learners", "2,4,8,16" if learners is None else learners, LEARNERS_MAX)
    for m in groups:
        if m < world.quorum:
            raise ConfigError(
                f"--quorum {world.quorum}: more than the {m} learners of --learners; no round would close"
            )
        if m > min(numbers):
            raise ConfigError(f"--learners {m}: more than the {min(numbers)} chips of --chips; a learner needs one")
    systems = [System(kind="data-parallel", chips=n) for n in numbers]
    systems += [System(kind="elastic data-parallel", chips=n) for n in numbers]
    return systems + [System(kind="decoupled", chips=n, learners=m) for m in groups for n in numbers]


def _check_cost(systems: list[System], world: FailureModel) -> None:
    """Refuse what would run for hours: many failures in a lane, because slices stay away for days, or very many
    groups."""
    from geo_diloco.sim.goodput.lanes import cost_s
    from geo_diloco.sim.goodput.model import DAY_S

    seconds = len(world.seeds) * sum(
        cost_s(system.group(world), world.times, groups=system.learners, seconds=world.days * DAY_S)
        for system in systems
    )
    if seconds > COST_S_MAX:
        raise ConfigError(
            f"--days {world.days:g}: that would take up to {seconds / 60:,.0f} minutes; take fewer days, seeds, chips "
            "or learners, larger slices or a shorter --return-s"
        )


def _world(
    *, seeds: tuple[int, int], times: dict[str, float | None], days: float, mtbi_days: float, slice_chips: int,
    step_spread: float, quorum: int, grace: bool,
) -> FailureModel:  # fmt: skip
    from geo_diloco.sim.goodput.model import DAY_S, FITTED, FailureModel

    number, first = seeds
    check_number("--seeds", number, 1, SEEDS_MAX)
    check_number("--seed", first, 0, 2**32)
    check_number("--days", days, 0.01, 36_500)
    check_number("--mtbi-days", mtbi_days, 1e-3, 1e6)
    check_number("--slice-chips", slice_chips, 1, CHIPS_MAX)
    check_number("--step-spread", step_spread, 0, 10)
    check_number("--quorum", quorum, 1, LEARNERS_MAX)
    given = {name: value for name, value in times.items() if value is not None}
    for name, value in given.items():
        check_number(f"--{name.replace('_', '-')}", value, 0, 1e8)
    return FailureModel(
        mtbi_s=mtbi_days * DAY_S,
        slice_chips=slice_chips,
        times=replace(FITTED, **given),
        step_spread=step_spread,
        quorum=quorum,
        grace=grace,
        days=days,
        seeds=tuple(range(first, first + number)),
    )


def _amounts(flag: str, text: str, low: float, high: float) -> list[float]:
    """`150k,1.2M`: numbers with k, M or B."""
    found = []
    for part in text.split(","):
        word = part.strip()
        scale = word[-1:] if word[-1:] in ("k", "M", "B") else ""
        try:
            value = float(word.removesuffix(scale) if scale else word) * _SCALES[scale]
        except ValueError as exc:
            raise ConfigError(f"{flag} {text}: {word!r} is no number; wanted some as 150k,1.2M") from exc
        check_number(flag, value, low, high)
        found.append(value)
    return found


def _wholes(flag: str, text: str, high: int) -> list[int]:
    values = _amounts(flag, text, 1, high)
    for value in values:
        if abs(value - round(value)) > 1e-9 * value:  # 1.1M, say, is none to the last bit
            raise ConfigError(f"{flag} {text}: {value:g} is no whole number; wanted some as 150k,1.2M")
    return [round(value) for value in values]


def _can_plot(path: Path, question: str) -> None:
    """Before anything is computed."""
    from geo_diloco.cli.simulate.goodput_plot import check_plot

    if question not in ("", "--paper", "--scavenge"):
        raise ConfigError(f"--plot {path}: there is no picture of {question}; leave one of them out")
    check_plot(path)
