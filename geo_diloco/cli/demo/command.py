"""`geo-diloco demo`: run a bootstrap, a founder and several learners as processes on this machine.

They use the ordinary commands and find each other through the DHT. The demo's own process only supervises them.
"""

from __future__ import annotations

import json
import math
import shlex
from pathlib import Path
from typing import Annotated

import typer

from geo_diloco.cli.monitor.dashboard import DashboardFlag, DashboardListen, optional_dashboard
from geo_diloco.common.machine_settings import STATE
from geo_diloco.errors import ConfigError
from geo_diloco.runtime.discovery.availability import require_dht

_LEARNERS_MAX = 64
_MINUTES_MAX = 24 * 60


def demo(
    minutes: Annotated[float, typer.Option(help="Minutes of training before the run ends by itself.")] = 2.0,
    learners: Annotated[int, typer.Option(help="How many learners, each a process.")] = 4,
    chaos: Annotated[
        bool, typer.Option("--chaos", help="Kill one learner midway (SIGKILL) and start it again.")
    ] = False,
    plain: Annotated[bool, typer.Option("--plain", help="A line every few seconds instead of the live view.")] = False,
    as_json: Annotated[
        bool, typer.Option("--json", help="Print the summary as one JSON object, on the last line.")
    ] = False,
    run_dir: Annotated[
        Path | None,
        typer.Option(help=f"Folder for the model, logs and all else, new or empty. [default: one in {STATE}/demos]"),
    ] = None,
    dashboard: DashboardFlag = False,
    dashboard_listen: DashboardListen = None,
) -> None:
    """Train a small language model with several learners on this machine, over a real DHT and HTTP."""
    require_dht("the demo")
    _check(minutes, learners)
    from rich.console import Console
    from rich.text import Text

    from geo_diloco.cli.demo.director import DemoOptions, Director, Interruption
    from geo_diloco.cli.demo.summary import print_summary, summarize
    from geo_diloco.cli.demo.view import DemoView, LiveView, PlainView
    from geo_diloco.demo.files import create_demo_files
    from geo_diloco.demo.processes import ChildFailed, Children

    options = DemoOptions(minutes=minutes, num_learners=learners, chaos=chaos)
    console = Console(highlight=False)
    view: DemoView = PlainView(console) if plain or not console.is_terminal else LiveView(console)
    with Interruption().installed() as interruption, optional_dashboard(dashboard, dashboard_listen) as page:
        files = create_demo_files(run_dir)
        try:
            with Children(files.logs, interrupted=interruption.asked) as children, view:
                director = Director(options, files, children, view, interruption)
                director.run(on_founded=page.watch if page else None)
        except ChildFailed as failed:
            lines = "".join(f"    {line}\n" for line in failed.child.last_lines())
            typer.echo(f"{lines}demo: {failed}", err=True)
            raise typer.Exit(1) from None
        summary = summarize(files, status=director.last_status, elapsed_s=director.elapsed_s)
    ending = "Interrupted; this is the run so far." if interruption.asked.is_set() else "The run is finished."
    console.print(Text(ending))
    print_summary(console, summary)
    if page and not interruption.asked.is_set():
        typer.echo(f"To open the dashboard again: geo-diloco dashboard {shlex.quote(str(files.root))}")
    if as_json:
        print(json.dumps(summary.to_json()), flush=True)


def _check(minutes: float, learners: int) -> None:
    if not (math.isfinite(minutes) and 0 < minutes <= _MINUTES_MAX):
        raise ConfigError(f"--minutes {minutes:g}: wanted more than 0 and at most {_MINUTES_MAX}")
    if not 1 <= learners <= _LEARNERS_MAX:
        raise ConfigError(f"--learners {learners}: wanted 1 to {_LEARNERS_MAX}")
