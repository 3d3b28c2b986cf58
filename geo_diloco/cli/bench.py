"""`geo-diloco bench`: parse each benchmark's flags and print its results.

A benchmark reports figures and never fails on them. Methods and results are in docs/reference/benchmarks.md.
"""

from __future__ import annotations

import json
from pathlib import Path
from typing import Annotated, Any

import typer

from geo_diloco.cli.options import option
from geo_diloco.runtime.discovery.availability import require_dht

PROCESSES_MAX = 64
"""The most learners that a benchmark may start as separate processes."""

app = typer.Typer(
    add_completion=False,
    rich_markup_mode=None,
    no_args_is_help=True,
    help="Check this machine's GPU, or measure a run over slow links.",
)

AsJson = Annotated[bool, typer.Option("--json", help="Print the result as one JSON object, on the last line.")]


@app.command(name="device")
def device_(
    device: Annotated[str | None, option("device")] = None,
    dtype: Annotated[str | None, option("dtype")] = None,
    compile: Annotated[bool | None, option("compile")] = None,
    size: Annotated[
        str | None, typer.Option(help="Parameters: 1M, 10M, 135M or 500M. [default: 135M, or 10M on a CPU]")
    ] = None,
    seconds: Annotated[float, typer.Option(min=0.1, max=3600, help="Seconds of each speed measurement.")] = 20.0,
    as_json: AsJson = False,
) -> None:
    """Check training on this machine's GPU: agreement with the CPU, speed and memory. Takes about two minutes."""
    from geo_diloco.bench.cases.device import measure_device

    flags = {"device": device, "dtype": dtype, "compile": compile}
    result = measure_device(flags, size=size, seconds=seconds, say=typer.echo)
    typer.echo('\nThe report, which you can paste into a "GPU report" issue:\n')
    print_result(result, as_json=as_json)


@app.command()
def star(
    learners: Annotated[
        int, typer.Option(min=1, max=PROCESSES_MAX, help="Learners, each behind a link of its own.")
    ] = 4,
    parameters: Annotated[str, typer.Option(help="Parameters of the model, such as 30.8M.")] = "30.8M",
    rate: Annotated[str, typer.Option(help="Rate of a learner's link, each way.", metavar="RATE")] = "50mbit",
    rtt: Annotated[str, typer.Option(help="Round trip between learner and syncer.", metavar="RTT")] = "80ms",
    pace: Annotated[int, typer.Option(min=1, max=60_000, help="Step time in milliseconds.")] = 30,
    quorum: Annotated[int, typer.Option(min=1, help="Contributions needed to close a round (K).")] = 1,
    fragments: Annotated[int, typer.Option(min=1, help="Number of model fragments (P).")] = 8,
    interval: Annotated[
        int,
        typer.Option(min=0, help="Steps between merges of a fragment (H); 0 fits it to the links."),
    ] = 0,
    slow_one: Annotated[
        float, typer.Option(min=1.0, max=1000.0, help="Make the last learner's link this many times slower.")
    ] = 1.0,
    mirrors: Annotated[int, typer.Option(min=0, max=8, help="Standbys on fast links that mirror updates.")] = 0,
    choices: Annotated[
        bool, typer.Option("--choices", help="Let each learner choose int8 or int4, by its link.")
    ] = False,
    congestion: Annotated[str, typer.Option(help="auto, bbr, cubic or system.")] = "auto",
    warm_up: Annotated[float, typer.Option(min=0.0, help="Seconds of training before measuring.")] = 30.0,
    seconds: Annotated[float, typer.Option(min=5.0, help="Seconds to measure.")] = 180.0,
    keep: Annotated[Path | None, typer.Option(help="Keep the runs' files in this new folder.")] = None,
    as_json: AsJson = False,
) -> None:
    """Measure participation, merge rate and the bottleneck of a run over slow links.

    Processes and transfers are real; training steps are simulated.
    """
    require_dht("this benchmark")
    from geo_diloco.bench.star.plan import StarPlan, parse_link, parse_parameters
    from geo_diloco.bench.star.run import measure_star

    bytes_per_s, round_trip_s = parse_link(rate, rtt)
    plan = StarPlan(
        learners=learners,
        parameters=parse_parameters(parameters),
        bytes_per_s=bytes_per_s,
        round_trip_s=round_trip_s,
        pace_ms=pace,
        quorum=quorum,
        fragments=fragments,
        interval=interval,
        slow_one=slow_one,
        mirrors=mirrors,
        choices=choices,
        congestion=congestion,
        warm_up_s=warm_up,
        seconds=seconds,
    )
    print_result(measure_star(plan, keep=keep, say=typer.echo), as_json=as_json)


@app.command()
def fleet(
    file: Annotated[
        Path,
        typer.Argument(
            help="Machines and links, as for `simulate goodput --fleet`; examples/fleets has some.",
            metavar="FLEET.toml",
        ),
    ],
    minutes: Annotated[float, typer.Option(min=0.1, max=600.0, help="Minutes to measure.")] = 2.0,
    warm_up: Annotated[float, typer.Option(min=0.0, max=3600.0, help="Seconds of training before measuring.")] = 30.0,
    keep: Annotated[Path | None, typer.Option(help="Keep the run's files in this new folder.")] = None,
    as_json: AsJson = False,
) -> None:
    """Check the predictions of `simulate goodput --fleet` against a real run on this machine.

    Processes and transfers are real; training steps are simulated.
    """
    require_dht("this benchmark")
    from geo_diloco.bench.star.fleet import measure_fleet

    result = measure_fleet(file, warm_up_s=warm_up, seconds=60 * minutes, keep=keep, say=typer.echo)
    print_rows(result["machines"])
    print_rows(result["phases"])
    print_result(result, as_json=as_json)


@app.command(name="star-learner", hidden=True)
def star_learner(
    invite: str,
    run_dir: Annotated[Path, typer.Option()],
    record: Annotated[Path, typer.Option()],
    pace: Annotated[int, typer.Option()],
    congestion: Annotated[str, typer.Option()],
    spread: Annotated[float, typer.Option(min=0.0, max=0.5)] = 0.0,
) -> None:
    """Run a learner of `star` or `fleet`, as its child process."""
    from geo_diloco.bench.star.learner import StepPacer, train_paced

    pacer = StepPacer(ms=pace, spread=spread)
    train_paced(invite=invite, run_dir=run_dir, records=record, pace=pacer, congestion=congestion)


def print_result(result: dict[str, Any], *, as_json: bool) -> None:
    for key, value in result.items():
        if not isinstance(value, list):
            typer.echo(f"{key:>28}  {value:.4g}" if isinstance(value, float) else f"{key:>28}  {value}")
    if as_json:
        typer.echo(json.dumps(result))


def print_rows(rows: list[dict[str, Any]]) -> None:
    from geo_diloco.bench.harness.tables import format_table

    typer.echo(format_table(rows, {key: key for key in rows[0]} if rows else {}))
