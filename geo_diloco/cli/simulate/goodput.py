"""`geo-diloco simulate goodput`: estimate useful training time under failures.

One flag of `REPORTS` selects the report; the default is a table of systems and chip counts. `sim/goodput` computes
the figures, and `goodput_report.py` formats them.
"""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path
from typing import Annotated

import typer

from geo_diloco.cli.options import answer, check_number
from geo_diloco.errors import ConfigError
from geo_diloco.manifest.codecs import CODEC_NAMES_TEXT, CODECS, DEFAULT_CODEC
from geo_diloco.sim.goodput.model import DAY_S, FITTED, PLAN_SCALE, FailureModel, System
from geo_diloco.sim.goodput.published import CHIPS

CHIPS_MAX = 10**9
LEARNERS_MAX = 1024
SEEDS_MAX = 1000
COST_S_MAX = 600.0
"""Limit on the estimated CPU seconds of one command."""
REPORTS = ("--bandwidth", "--fleet", "--from-tape")
_SIMULATED = ("", "--fleet", "--from-tape")
_ONLY_FOR = {
    **dict.fromkeys(("slice_chips", "step_spread"), ("", "--write-plan")),
    **dict.fromkeys(("downscale_s", "upscale_s", "return_s", "lost_s"), ("", "--write-plan")),
    **dict.fromkeys(("quorum", "grace"), ("",)),
    **dict.fromkeys(("days", "seeds"), _SIMULATED),
    "seed": (*_SIMULATED, "--write-plan"),
    **dict.fromkeys(("params", "step_s", "sites", "interval", "codec", "utilisation"), ("--bandwidth",)),
    **dict.fromkeys(("plan_seconds", "plan_scale"), ("--write-plan",)),
    "hold_out": ("--from-tape",),
}
"""The reports to which each flag applies. "" is the default table."""
_SCALES = {"k": 1e3, "M": 1e6, "B": 1e9, "": 1.0}


Learners = Annotated[
    str | None, typer.Option(help="Comma-separated numbers of learners that share the chips (M). [default: 2,4,8,16]")
]
MtbiDays = Annotated[float | None, typer.Option(help="Mean days between interruptions of one chip. [default: 365]")]
DownscaleS = Annotated[float | None, typer.Option(help="Seconds of stall to drop a slice. [default: fitted]")]
UpscaleS = Annotated[float | None, typer.Option(help="Seconds of stall to restore a slice. [default: fitted]")]
ReturnS = Annotated[float | None, typer.Option(help="Mean seconds until a slice is back. [default: fitted]")]
StepSpread = Annotated[float, typer.Option(help="Coefficient of variation of the slices' step times.")]
FleetFile = Annotated[Path | None, typer.Option(help="Predict throughput for this file, such as examples/fleet.toml.")]
FromTape = Annotated[Path | None, typer.Option(help="Predict throughput from a syncer's tape.jsonl.")]
HoldOut = Annotated[float, typer.Option(help="Predict this final fraction of the tape from the rest, such as 0.5.")]
WritePlan = Annotated[Path | None, typer.Option(help="Write sampled failures for `simulate train --faults`.")]
PlanSeconds = Annotated[float, typer.Option(help="Length of the plan, after which it repeats.")]
PlanScale = Annotated[float, typer.Option(help="Seconds of cluster time per second of the plan.")]


def goodput(
    context: typer.Context,
    chips: Annotated[str | None, typer.Option(help="Comma-separated chip counts. [default: 150k to 2.4M]")] = None,
    learners: Learners = None,
    mtbi_days: MtbiDays = None,
    slice_chips: Annotated[int, typer.Option(help="Chips that fail and come back together.")] = 256,
    downscale_s: DownscaleS = None,
    upscale_s: UpscaleS = None,
    return_s: ReturnS = None,
    lost_s: Annotated[float, typer.Option(help="Seconds of work done again after a failure.")] = 0.0,
    step_spread: StepSpread = 0.0,
    quorum: Annotated[int, typer.Option(help="Learners needed to close a round (K).")] = 1,
    grace: Annotated[bool, typer.Option(help="Wait for more than K learners if that stalls none.")] = True,
    days: Annotated[float, typer.Option(help="Days that are simulated for each seed.")] = 30.0,
    seeds: Annotated[int, typer.Option(help="Run this many seeds, from --seed on.")] = 5,
    seed: Annotated[int, typer.Option(help="The first seed.")] = 0,
    bandwidth: Annotated[bool, typer.Option("--bandwidth", help="Estimate the Gbit/s that a site needs.")] = False,
    params: Annotated[str, typer.Option(help="Comma-separated model sizes.")] = "1B,5B,10B,100B",
    step_s: Annotated[float, typer.Option(help="Step time in seconds.")] = 1.0,
    sites: Annotated[int, typer.Option(help="Number of sites (learners).")] = 8,
    interval: Annotated[int, typer.Option(help="Steps between merges of a fragment (H).")] = 24,
    codec: Annotated[str, typer.Option(help=f"Codec: {CODEC_NAMES_TEXT}.")] = DEFAULT_CODEC,
    utilisation: Annotated[float, typer.Option(help="Target fraction of time spent computing.")] = 0.99,
    fleet: FleetFile = None,
    from_tape: FromTape = None,
    hold_out: HoldOut = 0.0,
    write_plan: WritePlan = None,
    plan_seconds: PlanSeconds = 600.0,
    plan_scale: PlanScale = PLAN_SCALE,
    plot: Annotated[Path | None, typer.Option(help="Save a plot to this file (.png, .svg, .pdf).")] = None,
    as_json: Annotated[bool, typer.Option("--json", help="Print one JSON object.")] = False,
) -> None:
    """Estimate useful training time under failures, for a cluster or for your own machines.

    By default, print a table for --chips and --learners. "Fitted" defaults reproduce the paper's baselines.
    """
    kinds = (bandwidth, fleet is not None, from_tape is not None)
    report = _pick_report(dict(zip(REPORTS, kinds, strict=True)), with_systems={chips, learners, mtbi_days} != {None})
    _check_flags(context, report or ("--write-plan" if write_plan is not None else ""), plot, write_plan)
    times = {"downscale_s": downscale_s, "upscale_s": upscale_s, "return_s": return_s, "lost_s": lost_s}
    failures = failure_model(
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
        _write_plan(
            write_plan, _systems(chips, learners, failures), failures, (plan_scale, plan_seconds), as_json=as_json
        )
    elif report == "--bandwidth":
        line = {"step_s": step_s, "sites": sites, "interval_steps": interval, "utilisation": utilisation}
        _bandwidth(params, codec, line, as_json=as_json)
    elif report:
        _fleet(fleet, from_tape, hold_out, failures, as_json=as_json)
    else:
        _table(_systems(chips, learners, failures), failures, plot, as_json=as_json)


def _check_flags(context: typer.Context, report: str, plot: Path | None, write_plan: Path | None) -> None:
    """Reject flags that the selected report would ignore. `report` is its flag, or "" for the table."""
    if plot is not None:
        _check_can_plot(plot, report)
    for name, reports in _ONLY_FOR.items():
        given = context.get_parameter_source(name)
        if given is not None and given.name == "COMMANDLINE" and report not in reports:
            flag, wanted = f"--{name.replace('_', '-')}", " or ".join(each or "the table" for each in reports)
            where = f"with {report}" if report else "here"
            raise ConfigError(f"{flag} {where} has no effect: it is for {wanted}; leave it out")
    if write_plan is not None and report in REPORTS:
        raise ConfigError(f"--write-plan {write_plan} cannot be combined with {report}; leave one of them out")


def _write_plan(
    path: Path, systems: list[System], failures: FailureModel, scale_and_seconds: tuple[float, float], *, as_json: bool
) -> None:
    from geo_diloco.cli.simulate.goodput_plan import write_plan

    scale, seconds = scale_and_seconds
    check_number("--plan-scale", scale, 0.001, 1e6)
    check_number("--plan-seconds", seconds, 1, 1e6)
    write_plan(path, systems, failures, scale=scale, seconds=seconds, as_json=as_json)


def _pick_report(given: dict[str, bool], *, with_systems: bool) -> str:
    """Return the flag of the selected report, or "" for the table."""
    asked = [flag for flag, is_given in given.items() if is_given]
    if len(asked) > 1:
        raise ConfigError(f"{asked[0]} together with {asked[1]}: only one report at a time; leave one out")
    if asked and with_systems:
        raise ConfigError(
            f"{asked[0]} with --chips, --learners or --mtbi-days: that report sets them itself; leave them out"
        )
    return asked[0] if asked else ""


def _fleet(file: Path | None, tape: Path | None, hold_out: float, failures: FailureModel, *, as_json: bool) -> None:
    from geo_diloco.cli.simulate.goodput_fleet import report_fleet, report_tape

    check_number("--hold-out", hold_out, 0.0, 0.9)
    if file is not None:
        result = report_fleet(file, failures)
    else:
        assert tape is not None
        result = report_tape(tape, failures, hold_out=hold_out)
    answer(json.dumps(result.to_json()) if as_json else result.text())


def _bandwidth(params: str, codec: str, line: dict[str, float], *, as_json: bool) -> None:
    from geo_diloco.cli.simulate.goodput_report import bandwidth_json, bandwidth_text
    from geo_diloco.sim.goodput.bandwidth import BandwidthCase
    from geo_diloco.sim.goodput.published import bandwidth_pairs

    if codec not in CODECS:
        raise ConfigError(f"--codec {codec}: no such codec; there are: {', '.join(CODECS)}")
    check_number("--step-s", line["step_s"], 1e-3, 1e5)
    check_number("--sites", line["sites"], 2, 10**6)
    check_number("--interval", line["interval_steps"], 1, 10**6)
    check_number("--utilisation", line["utilisation"], 0.01, 1.0)
    cases = [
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
    answer(json.dumps(bandwidth_json(cases, pairs)) if as_json else bandwidth_text(cases, pairs))


def _table(systems: list[System], failures: FailureModel, plot: Path | None, *, as_json: bool) -> None:
    from geo_diloco.cli.simulate.goodput_report import table_json, table_text
    from geo_diloco.sim.goodput.systems import simulate

    check_cost(systems, failures)
    outcomes = [simulate(system, failures) for system in systems]
    answer(json.dumps(table_json(outcomes, failures)) if as_json else table_text(outcomes, failures))
    if plot is not None:
        from geo_diloco.cli.simulate.goodput_plot import plot_goodput

        plot_goodput(outcomes, plot)


def _systems(chips: str | None, learners: str | None, failures: FailureModel) -> list[System]:
    numbers = list(CHIPS) if chips is None else _integers("--chips", chips, CHIPS_MAX)
    groups = _integers("--learners", "2,4,8,16" if learners is None else learners, LEARNERS_MAX)
    for m in groups:
        if m < failures.quorum:
            raise ConfigError(
                f"--quorum {failures.quorum}: more than the {m} learners of --learners; no round would close"
            )
        if m > min(numbers):
            raise ConfigError(
                f"--learners {m}: more than the {min(numbers)} chips of --chips; each learner needs at least one chip"
            )
    systems = [System(kind="data-parallel", chips=n) for n in numbers]
    systems += [System(kind="elastic data-parallel", chips=n) for n in numbers]
    return systems + [System(kind="decoupled", chips=n, learners=m) for m in groups for n in numbers]


def check_cost(systems: list[System], failures: FailureModel) -> None:
    """Refuse a simulation that would take too long, as with very long return times or very many groups."""
    from geo_diloco.sim.goodput.lanes import cost_s

    seconds = len(failures.seeds) * sum(
        cost_s(system.group(failures), failures.times, groups=system.learners, seconds=failures.days * DAY_S)
        for system in systems
    )
    if seconds > COST_S_MAX:
        raise ConfigError(
            f"--days {failures.days:g}: that would take up to {seconds / 60:,.0f} minutes; use fewer days, seeds, "
            "chips or learners, larger slices or a shorter --return-s"
        )


def failure_model(
    *, seeds: tuple[int, int], times: dict[str, float | None], days: float, mtbi_days: float, slice_chips: int,
    step_spread: float, quorum: int, grace: bool,
) -> FailureModel:  # fmt: skip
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
    """Parse a list of numbers with optional suffixes k, M or B, such as `150k,1.2M`."""
    found = []
    for part in text.split(","):
        word = part.strip()
        scale = word[-1:] if word[-1:] in ("k", "M", "B") else ""
        try:
            value = float(word.removesuffix(scale) if scale else word) * _SCALES[scale]
        except ValueError as exc:
            raise ConfigError(f"{flag} {text}: {word!r} is not a number; use a list such as 150k,1.2M") from exc
        check_number(flag, value, low, high)
        found.append(value)
    return found


def _integers(flag: str, text: str, high: int) -> list[int]:
    values = _amounts(flag, text, 1, high)
    for value in values:
        if abs(value - round(value)) > 1e-9 * value:  # 1.1M, say, is not an exact float
            raise ConfigError(f"{flag} {text}: {value:g} is not a whole number; use a list such as 150k,1.2M")
    return [round(value) for value in values]


def _check_can_plot(path: Path, report: str) -> None:
    """Check, before simulating, that the report has a plot and that its file can be written."""
    from geo_diloco.cli.simulate.goodput_plot import check_plot

    if report:
        raise ConfigError(f"--plot {path}: there is no plot for {report}; leave one of them out")
    check_plot(path)
