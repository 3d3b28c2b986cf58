"""Show a run's progress: as one live view on a terminal, and elsewhere as a line for each change."""

from __future__ import annotations

import math
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace

from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.progress_bar import ProgressBar
from rich.table import Table
from rich.text import Text

from geo_diloco.cli.options import say
from geo_diloco.cli.wrapping import wrapped
from geo_diloco.common.observability import printable
from geo_diloco.config.quantities import tokens_text
from geo_diloco.monitoring.outlook import duration_text, rate_text, share_text
from geo_diloco.serving.progress import Countdown, GroupForecast, MachineProgress, RunProgress

LINE_EVERY_S = 15.0
SLOWING_S = 900.0
SLOWING_MAX = 20
"""Lines become rarer in a long run: each `SLOWING_S` adds one interval, up to this many."""
FORECAST_AFTER_S = 5.0
"""The syncer needs this long to average the speeds. A shorter run needs no forecast."""


class RunView:
    """All text comes from `Text`, which Rich never parses for markup."""

    def __init__(self, *, counts_tokens: bool = False) -> None:
        """`counts_tokens` is for a manifest's run, which may last for weeks and is measured in tokens, not epochs."""
        self.run = "RUN"
        """How commands name the run."""
        self._counts_tokens = counts_tokens
        self._began_at = time.monotonic()
        self._changes: set[int] | None = None
        self._console = Console(file=sys.stderr)
        self._live: Live | None = None
        self._facts: set[str] = set()
        self._phase = ""
        self._said_at = 0.0
        self._said_figures: list[str] = []
        self._share = 0.0
        self._countdown = Countdown()
        self._forecast_at: float | None = None

    def say(self, text: str) -> None:
        """Print a line above the view. Any thread may call this."""
        text = wrapped(printable(text), err=True)
        if (live := self._live) is None:
            say(text, err=True)
        else:
            live.console.print(Text(text), soft_wrap=True)

    @contextmanager
    def showing(self) -> Iterator[None]:
        if not self._console.is_terminal or self._console.is_dumb_terminal:
            yield
            return
        with Live(console=self._console, auto_refresh=False) as self._live:
            try:
                yield
            finally:
                self._live = None

    def show(self, progress: RunProgress) -> None:
        if progress.changes is not None:
            self._say_changes(progress.changes)
        if 0 < progress.share < 1:  # it falls a little when the plan lengthens the budget, or the syncer changes
            self._share = max(self._share, progress.share)
            progress = replace(progress, share=self._share)
        if progress.loss is not None and progress.share < 1:
            progress = replace(progress, left_s=self._countdown.update(progress.left_s, time.monotonic()))
        if progress.forecast is not None:
            self._say_forecast(progress.forecast)
        if self._live is not None:
            totals = [*self._token_figures(progress), f"{duration_text(self._elapsed_s)} since this command began"]
            self._live.update(screen(progress, totals if self._counts_tokens else ()), refresh=True)
            return
        facts = {text: text for text in map(_machine_text, progress.machines)}
        if progress.problem is not None:  # its sentence may change every second
            facts[progress.problem.code] = progress.problem.cause
        for key, text in facts.items():
            if key not in self._facts:
                self._say_timed(f"  {text}")
        self._facts = set(facts)
        every_s = LINE_EVERY_S * min(SLOWING_MAX, 1 + self._elapsed_s / SLOWING_S)
        has_begun = progress.share > 0 or progress.tokens > 0
        is_due = has_begun and time.monotonic() - self._said_at >= every_s
        figures = self._line_figures(replace(progress, left_s=None, tokens_per_s=0.0))
        if (is_due and figures != self._said_figures) or progress.phase != self._phase:
            self._said_figures = figures
            self._phase = progress.phase
            self._said_at = time.monotonic()
            self._say_timed(", ".join([progress.phase, *self._line_figures(progress)]))

    @property
    def _elapsed_s(self) -> float:
        return time.monotonic() - self._began_at

    def _say_timed(self, text: str) -> None:
        self.say(f"{time.strftime('%F %T')} {text}" if self._counts_tokens else text)

    def _line_figures(self, progress: RunProgress) -> list[str]:
        return [*_figures(progress), *self._token_figures(progress), *_heldout_figures(progress)]

    def _token_figures(self, progress: RunProgress) -> list[str]:
        if not (self._counts_tokens and progress.tokens):
            return []
        budget = progress.limit.stop_tokens if progress.limit else 0
        of_budget = f" of {tokens_text(budget)}" if budget else ""
        rate = [f"{rate_text(progress.tokens_per_s)} tokens/s"] if progress.tokens_per_s else []
        return [f"{tokens_text(progress.tokens)}{of_budget} tokens", *rate]

    def _say_changes(self, changes: Mapping[int, str]) -> None:
        """Say what the owner has changed since this command began. An amendment may move the end either way."""
        known = set(changes) if self._changes is None else self._changes
        for text in (text for seq, text in changes.items() if seq not in known):
            self._say_timed(text)
            self._share = 0.0
            self._countdown = Countdown()
        self._changes = known | set(changes)

    def _say_forecast(self, forecast: GroupForecast) -> None:
        if self._forecast_at is None:
            self._forecast_at = time.monotonic() + FORECAST_AFTER_S
        if time.monotonic() >= self._forecast_at:
            self._forecast_at = math.inf
            for line in forecast_lines(forecast, self.run if self._counts_tokens else ""):
                self.say(line)


def screen(progress: RunProgress, totals: Sequence[str] = ()) -> RenderableType:
    heading = Table.grid(padding=(0, 1))
    bar = ProgressBar(total=1.0, completed=progress.share, width=16)
    has_end = progress.limit is None or progress.limit.has_end
    heading.add_row(
        Text(progress.phase, "bold"), bar if has_end else Text("with no end set"), Text(", ".join(_figures(progress)))
    )
    machines = Table.grid(padding=(0, 2))
    for each in progress.machines:
        cells = f"  {each.name}", each.device, _state_text(each, with_rate=True)
        machines.add_row(*(Text(printable(cell)) for cell in cells))
    problem = [Text(printable(progress.problem.cause), "yellow")] if progress.problem else []
    heldout = [Text(f"  {each}") for each in _heldout_figures(progress)]
    counts = [Text(f"  {', '.join(totals)}")] if totals else []
    return Group(heading, *counts, *heldout, machines, *problem)


def forecast_lines(forecast: GroupForecast, run: str = "") -> list[str]:
    """With `run`, the advice is to amend that run. Otherwise it is a flag of `finetune`."""
    from geo_diloco.cli.fleet_text import shortfall_lines, token_shortfall_lines

    fleet = f"{forecast.machines} machines"
    alone = f"{duration_text(forecast.alone_seconds)} on {'this one' if forecast.is_alone_here else 'the fastest'}"
    lines = [f"{fleet}: about {duration_text(forecast.seconds)}, instead of {alone}"]
    if forecast.fixed_epochs is None:
        return lines
    if not run:
        return lines + shortfall_lines(fleet, forecast.fixed_epochs, forecast.token_factor)
    tokens = int(float(f"{forecast.budget * forecast.token_factor:.3g}"))
    return lines + token_shortfall_lines(fleet, forecast.token_factor, f"geo-diloco amend {run} --set tokens={tokens}")


def _figures(progress: RunProgress) -> list[str]:
    figures = [share_text(progress.share)] if progress.share else []
    if progress.loss is not None:
        figures.append(f"loss {progress.loss:.3f}")
    if progress.left_s is not None:
        figures.append(f"{duration_text(progress.left_s)} left")
    return figures


def _heldout_figures(progress: RunProgress) -> list[str]:
    if not progress.heldout:
        return []
    when = " before training" * (len(progress.heldout) == 1)
    exact = f"{progress.exact.share:.0%} exactly right, " if progress.exact else ""
    return [f"on held-out data{when}: {exact}loss {progress.heldout[-1]:.3f}"]


def _machine_text(machine: MachineProgress) -> str:
    return f"{machine.name}: {_state_text(machine, with_rate=False)}"


def _state_text(machine: MachineProgress, *, with_rate: bool) -> str:
    if machine.detail:
        return f"{machine.state}: {machine.detail}"
    has_rate = with_rate and machine.tokens_per_s
    return f"{machine.state}, {rate_text(machine.tokens_per_s)} tokens/s" if has_rate else str(machine.state)
