"""Parse each benchmark's flags and print its results. A benchmark reports figures and never fails on them."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Annotated, Any

import typer

from geo_diloco.cli.bench import PROCESSES_MAX, AsJson, print_result, print_rows
from geo_diloco.errors import ConfigError
from geo_diloco.manifest import RunId
from geo_diloco.runtime.discovery.availability import require_dht

LEARNERS_MAX = 10_000

app = typer.Typer(add_completion=False, rich_markup_mode=None, no_args_is_help=True, help="Measure one part of a run.")


@app.command()
def overhead(
    pairs: Annotated[int, typer.Option(min=1, help="Pairs of measurements, with and without the run.")] = 7,
    seconds: Annotated[float, typer.Option(min=1.0, help="Seconds of each measurement.")] = 10.0,
    as_json: AsJson = False,
) -> None:
    """Compare a learner's training speed in a run and alone."""
    require_dht("this benchmark")
    from benchmarks.parts.overhead import measure_overhead

    _print(measure_overhead(num_pairs=pairs, seconds=seconds, say=typer.echo), as_json=as_json)


@app.command(name="overhead-window", hidden=True)
def overhead_window(seconds: float, invite: str = "", run_dir: Path | None = None) -> None:
    """Run one measurement of `overhead`, as its child process."""
    from benchmarks.parts.overhead import measure_window

    typer.echo(json.dumps(measure_window(seconds=seconds, invite=invite, run_dir=run_dir)))


@app.command()
def memory(
    size: Annotated[str, typer.Option(help="Parameters of the model: 1M, 10M, 135M or 500M.")] = "135M",
    commits: Annotated[int, typer.Option(min=1, help="Length of the run; snapshots are 64 commits apart.")] = 80,
    learners: Annotated[int, typer.Option(min=1, max=PROCESSES_MAX, help="Learners.")] = 2,
    sequence_length: Annotated[int, typer.Option(min=2, max=2048, help="Tokens in a step.")] = 64,
    simulated: Annotated[bool, typer.Option("--simulated", help="Use noise as gradients, to save compute.")] = False,
    all_roles: Annotated[bool, typer.Option("--all-roles", help="Add a standby and a follower.")] = False,
    pace_ms: Annotated[int, typer.Option(min=0, max=60_000, help="Minimum step time in milliseconds.")] = 100,
    keep: Annotated[Path | None, typer.Option(help="Keep the run's files in this new folder.")] = None,
    as_json: AsJson = False,
) -> None:
    """Measure each role's peak memory and its growth, from start to export. Downloads nothing."""
    require_dht("this benchmark")
    from benchmarks.parts.memory import MemoryPlan, measure_memory

    plan = MemoryPlan(
        size=size,
        commits=commits,
        learners=learners,
        sequence_length=sequence_length,
        simulated=simulated,
        all_roles=all_roles,
        pace_ms=pace_ms,
    )
    _print(measure_memory(plan, keep=keep, say=typer.echo), as_json=as_json)


@app.command()
def kill(
    runs: Annotated[int, typer.Option(min=1, help="How many runs; the median is reported.")] = 5,
    learners: Annotated[int, typer.Option(min=2, max=PROCESSES_MAX, help="Learners in each run.")] = 4,
    before: Annotated[float, typer.Option(min=5.0, help="Seconds of training before the kill.")] = 30.0,
    after: Annotated[float, typer.Option(min=5.0, help="Seconds to measure after the kill.")] = 30.0,
    as_json: AsJson = False,
) -> None:
    """Measure the longest gap between merges after a learner is killed."""
    require_dht("this benchmark")
    from benchmarks.parts.kill import measure_kill

    result = measure_kill(num_runs=runs, num_learners=learners, before_s=before, after_s=after, say=typer.echo)
    _print(result, as_json=as_json)


@app.command()
def failover(
    kills: Annotated[int, typer.Option(min=0, help="Number of times to kill the syncer.")] = 20,
    handovers: Annotated[int, typer.Option(min=0, help="Number of planned handovers.")] = 5,
    keep: Annotated[Path | None, typer.Option(help="Keep the run's files in this new folder.")] = None,
    as_json: AsJson = False,
) -> None:
    """Measure recovery time and learner stalls after the syncer is killed. Takes several minutes."""
    require_dht("this benchmark")
    from benchmarks.parts.failover import measure_failover

    result = measure_failover(num_kills=kills, num_handovers=handovers, keep=keep, say=typer.echo)
    _print(result, as_json=as_json)


@app.command(name="failover-learner", hidden=True)
def failover_learner(
    invite: str,
    run_dir: Annotated[Path, typer.Option()],
    record: Annotated[Path, typer.Option()],
) -> None:
    """Run a learner of `failover`, as its child process."""
    from benchmarks.parts.steps import train_measured

    train_measured(invite=invite, run_dir=run_dir, record=record)


@app.command()
def quality(
    minutes: Annotated[float, typer.Option(min=0.2, help="Length of the run.")] = 2.0,
    learners: Annotated[int, typer.Option(min=1, max=PROCESSES_MAX, help="Learners.")] = 4,
    as_json: AsJson = False,
) -> None:
    """Compare a demo run's loss with synchronous DiLoCo and with each learner training alone."""
    require_dht("this benchmark")
    from benchmarks.parts.quality import measure_quality

    _print(measure_quality(minutes=minutes, num_learners=learners, say=typer.echo), as_json=as_json)


@app.command()
def transfer(
    relay: Annotated[
        str, typer.Option(help="Rate and round-trip time of the emulated link.", metavar="RATE,RTT")
    ] = "100mbit,100ms",
    to: Annotated[
        str, typer.Option(help="Measure a real link instead: fetch the snapshot of the peer at HOST:PORT.")
    ] = "",
    cap: Annotated[
        str | None,
        typer.Option(help="Limit the sender, as `join --max-up` does. [default: no limit]", metavar="RATE"),
    ] = None,
    size_mb: Annotated[int, typer.Option(min=1, max=10_000, help="Size of the blob, in million bytes.")] = 100,
    cuts: Annotated[int, typer.Option(min=0, max=100, help="Disconnects during the second transfer.")] = 3,
    congestion: Annotated[
        list[str] | None,
        typer.Option(help="auto, bbr, cubic or system. Repeatable. [default: bbr and cubic]"),
    ] = None,
    as_json: AsJson = False,
) -> None:
    """Measure a large transfer's link utilisation, the cost of disconnects, and message latency."""
    from benchmarks.parts.transfer import TransferCase, measure_peer, measure_relayed

    controls = congestion or ["bbr", "cubic"]
    if to and (cap is not None or len(congestion or ()) > 1):
        raise ConfigError("--to: takes one --congestion and no --cap, because the remote peer controls its sending")
    if to:
        result = measure_peer(to, congestion=controls[0], say=typer.echo)
    else:
        link = TransferCase.parse(relay, cap=cap)
        result = measure_relayed(link, size=size_mb * 10**6, cuts=cuts, congestion=controls, say=typer.echo)
    _print(result, as_json=as_json)


@app.command(name="codec")
def codec_(
    rounds: Annotated[int, typer.Option(min=1, help="Repetitions; the median is reported.")] = 7,
    hidden_size: Annotated[int, typer.Option(min=32, help="Width of the model whose deltas are encoded.")] = 256,
    model: Annotated[str | None, typer.Option(help="Train this hub model or folder instead.", metavar="NAME")] = None,
    rate: Annotated[
        str, typer.Option(help="Rate of the link to the peer that decodes them.", metavar="RATE")
    ] = "100mbit",
    rtt: Annotated[str, typer.Option(help="Round trip of that link.", metavar="RTT")] = "20ms",
    as_json: AsJson = False,
) -> None:
    """Compare the size and speed of each codec, and of hivemind's, on real training deltas."""
    require_dht("this benchmark")
    from benchmarks.parts.codec import measure_codecs
    from geo_diloco.bench.star.plan import parse_link

    bytes_per_s, round_trip_s = parse_link(rate, rtt)
    result = measure_codecs(
        num_rounds=rounds,
        model=model,
        hidden_size=hidden_size,
        bytes_per_s=bytes_per_s,
        round_trip_s=round_trip_s,
        say=typer.echo,
    )
    _print(result, as_json=as_json)


@app.command()
def merge(
    elements: Annotated[int, typer.Option(min=1024, help="Parameters in the fragment.")] = 16 << 20,
    contributions: Annotated[
        int, typer.Option(min=1, max=LEARNERS_MAX, help="Learners' contributions that are merged.")
    ] = 16,
    rounds: Annotated[int, typer.Option(min=1, help="Repetitions; the median is reported.")] = 5,
    as_json: AsJson = False,
) -> None:
    """Compare the time and memory of a merge with a plain sum."""
    from benchmarks.parts.merge import measure_merge

    result = measure_merge(num_elements=elements, num_contributions=contributions, num_rounds=rounds, say=typer.echo)
    _print(result, as_json=as_json)


@app.command()
def syncer(
    learners: Annotated[
        str | None,
        typer.Option(
            help="Comma-separated learner counts. [default: 1000; with --core-only 100,300,1000]",
            show_default=False,
        ),
    ] = None,
    seconds: Annotated[
        float, typer.Option(min=0.0, help="Seconds to measure; 0 means 60, or 20 with --core-only.")
    ] = 0.0,
    step_s: Annotated[
        float, typer.Option(min=0.1, help="Seconds of a learner's inner step; a round is due every six steps.")
    ] = 2.0,
    core_only: Annotated[
        bool,
        typer.Option("--core-only", help="Measure only the state machine, without connections."),
    ] = False,
    as_json: AsJson = False,
) -> None:
    """Measure a syncer's latency, memory, CPU time and traffic with many connected learners."""
    if core_only:
        from benchmarks.parts.syncer import measure_syncer

        numbers = _numbers("100,300,1000" if learners is None else learners)
        return _print(measure_syncer(num_learners=numbers, seconds=seconds or 20.0, say=typer.echo), as_json=as_json)
    require_dht("this benchmark")
    from benchmarks.parts.crowd import measure_crowd

    rows = [
        measure_crowd(num_learners=number, seconds=seconds or 60.0, step_s=step_s, say=typer.echo)
        for number in _numbers("1000" if learners is None else learners)
    ]
    _print({"seconds": seconds or 60.0, "rows": rows}, as_json=as_json)


@app.command()
def donor(
    pairs: Annotated[int, typer.Option(min=1, help="Pairs of measurements, with and without a joiner.")] = 5,
    seconds: Annotated[float, typer.Option(min=1.0, help="Seconds of each measurement.")] = 10.0,
    rate: Annotated[str, typer.Option(help="Rate of the joiner's link.", metavar="RATE")] = "100mbit",
    as_json: AsJson = False,
) -> None:
    """Measure a learner's slowdown while a standby on its machine uploads the model to a new peer."""
    require_dht("this benchmark")
    from benchmarks.parts.donor import measure_donor

    _print(measure_donor(num_pairs=pairs, seconds=seconds, rate=rate, say=typer.echo), as_json=as_json)


@app.command(name="donor-joiner", hidden=True)
def donor_joiner(url: str, rate: Annotated[str, typer.Option()]) -> None:
    """Run the joiner of `donor`, as its child process."""
    from benchmarks.parts.donor import fetch_for_ever

    fetch_for_ever(url, rate)


@app.command(name="crowd-learners", hidden=True)
def crowd_learners(
    url: str,
    run: str,
    learners: Annotated[int, typer.Option()],
    step_s: Annotated[float, typer.Option()],
    dial_from: Annotated[str, typer.Option("--from")],
    folder: Annotated[Path, typer.Option()],
) -> None:
    """Run a group of learners of `syncer`, as its child process."""
    from benchmarks.parts.crowd_learners import run_learners

    run_learners(url=url, run=RunId(run), num_learners=learners, step_s=step_s, dial_from=dial_from, folder=folder)


def _numbers(text: str) -> list[int]:
    numbers = [int(each) if each.strip().isascii() and each.strip().isdecimal() else 0 for each in text.split(",")]
    if not all(1 <= number <= LEARNERS_MAX for number in numbers):
        raise ConfigError(f"--learners {text}: expected numbers from 1 to {LEARNERS_MAX}, such as 100,300,1000")
    return numbers


def _print(result: dict[str, Any], *, as_json: bool) -> None:
    """Print the rows of `codec` as a table, and those of `syncer` one by one."""
    rows = result.get("rows") or [{}]
    if "codec" in rows[0]:
        print_rows(rows)
    for row in rows if "lag_ms_p99" in rows[0] else ():
        print_result(row, as_json=False)
    print_result(result, as_json=as_json)
