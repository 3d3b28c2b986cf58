"""`geo-diloco simulate`: the command group for the simulators in `geo_diloco.sim`."""

from __future__ import annotations

import typer

from geo_diloco.cli.simulate.goodput import goodput
from geo_diloco.cli.simulate.train import train

app = typer.Typer(
    add_completion=False,
    rich_markup_mode=None,
    no_args_is_help=True,
    help="Simulate training, failures and throughput before using real machines.",
)


app.command()(train)
app.command()(goodput)
