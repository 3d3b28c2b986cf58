"""Display a running demo: a live view on a terminal, otherwise a line every few seconds.

Text from peers goes through `plain_text` and `rich.text.Text`, so it can't carry control characters or markup.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from types import TracebackType
from typing import Protocol

from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.panel import Panel
from rich.table import Table
from rich.text import Text

from geo_diloco.cli.monitor.status_text import plain_text
from geo_diloco.common.observability import size_text
from geo_diloco.common.wording import brief_sentence
from geo_diloco.runtime.wire.status import RunStatus

_BARS = "▁▂▃▄▅▆▇█"
_BARS_ASCII = "_.-=+*%#"
_ROUNDS_SHOWN = 6
_LEARNERS_SHOWN = 12


@dataclass(frozen=True, kw_only=True)
class DemoFrame:
    """The data for one redraw."""

    phase: str
    """What the demo is doing, in words."""
    elapsed_s: float
    minutes: float
    """The run's time limit in minutes."""
    num_learners: int
    status: RunStatus | None = None
    failure: str = ""
    """Why the last status request failed; empty if it succeeded."""


class DemoView(Protocol):
    """The demo's display. It is a context manager, which must be entered before the first call to `show`."""

    def __enter__(self) -> DemoView: ...

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, where: TracebackType | None
    ) -> None: ...

    def show(self, moment: DemoFrame) -> None: ...

    def say(self, text: str) -> None:
        """Print a line that later redraws do not overwrite."""


class LiveView:
    """A display for terminals that redraws itself in place."""

    def __init__(self, console: Console) -> None:
        self._console = console
        self._live = Live(console=console, auto_refresh=False, transient=False)

    def __enter__(self) -> LiveView:
        self._live.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, where: TracebackType | None
    ) -> None:
        self._live.stop()

    def show(self, moment: DemoFrame) -> None:
        self._live.update(frame(moment, ascii_only=self._console.options.ascii_only), refresh=True)

    def say(self, text: str) -> None:
        self._console.print(Text(text))


class PlainView:
    """A display that prints a line every `interval_s` seconds and whenever the phase changes."""

    def __init__(
        self, console: Console, *, interval_s: float = 5.0, clock: Callable[[], float] = time.monotonic
    ) -> None:
        self._console = console
        self._interval_s = interval_s
        self._clock = clock
        self._last_at: float | None = None
        self._phase = ""

    def __enter__(self) -> PlainView:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, where: TracebackType | None
    ) -> None:
        return None

    def show(self, moment: DemoFrame) -> None:
        now = self._clock()
        due = self._last_at is None or now - self._last_at >= self._interval_s
        if not due and moment.phase == self._phase:
            return
        self._last_at, self._phase = now, moment.phase
        self.say(plain_line(moment))

    def say(self, text: str) -> None:
        self._console.print(Text(text), soft_wrap=True)


def plain_line(moment: DemoFrame) -> str:
    """Format the demo's current state as one line."""
    start = f"{moment.elapsed_s:5.0f} s  {moment.phase}"
    status = moment.status
    if status is None:
        return start + (f"  (no status: {moment.failure})" if moment.failure else "")
    connected = [learner for learner in status.learners if learner.connected]
    rate = sum(learner.tokens_per_s for learner in connected)
    line = (
        f"{start}  learners {len(connected)}/{moment.num_learners}  seq {status.seq}  commits {status.commits}"
        f"  tokens {count(status.tokens_total)}  {count(rate)} tokens/s  held-out {_loss(status.current_loss)}"
        f"  up {size_text(status.bytes_in)}  down {size_text(status.bytes_out)}"
    )
    if status.rounds:
        last = status.rounds[-1]
        line += (
            f"  round {last.round} fragment {last.fragment}: {last.participants}/{last.live}"
            f" waited {last.quorum_wait_ms} + {last.grace_ms} ms"
        )
    return line


def frame(moment: DemoFrame, *, ascii_only: bool = False) -> RenderableType:
    """Build the live view: a title, a table of learners and a panel for the run."""
    share = min(1.0, moment.status.progress) if moment.status else 0.0
    facts = f"  {moment.phase}  {moment.elapsed_s:.0f} s  {share:.0%} of {moment.minutes:g} min"
    title = Text.assemble(("geo_diloco demo", "bold"), facts)
    if moment.failure:
        title.append(f"  (no fresh status: {moment.failure})", style="yellow")
    if moment.status is None:
        return Group(title)
    parts: list[RenderableType] = [title, _learners_table(moment.status), _run_panel(moment.status, ascii_only)]
    return Group(*parts)


def _learners_table(status: RunStatus) -> Table:
    table = Table(title="Learners", title_justify="left", expand=True)
    table.add_column("learner", no_wrap=True)
    for name in ("steps", "tokens", "tokens/s", "ms/step", "local loss"):
        table.add_column(name, justify="right", no_wrap=True)
    table.add_column("doing", ratio=1, no_wrap=True, overflow="ellipsis")
    for learner in status.learners[:_LEARNERS_SHOWN]:
        table.add_row(
            Text(plain_text(learner.peer[:8])),
            f"{learner.step:,}",
            count(learner.tokens),
            count(learner.tokens_per_s),
            f"{learner.step_time_ms:.0f}",
            _loss(learner.loss),
            Text(plain_text(learner.doing) if learner.connected else "away"),
            style="" if learner.connected else "dim",
        )
    if len(status.learners) > _LEARNERS_SHOWN:
        table.caption = f"and {len(status.learners) - _LEARNERS_SHOWN} more"
    return table


def _run_panel(status: RunStatus, ascii_only: bool) -> Panel:
    losses = [loss for _, loss, _ in status.heldout]
    facts = Table.grid(padding=(0, 2))
    facts.add_column(style="bold", no_wrap=True)
    facts.add_column()
    facts.add_row("chain", f"seq {status.seq}   commits {status.commits}")
    facts.add_row("tokens merged", count(status.tokens_total))
    facts.add_row(
        "held-out loss of Theta",
        Text(f"{_loss(losses[-1] if losses else None)} nats/token  {sparkline(losses, ascii_only=ascii_only)}"),
    )
    facts.add_row(
        "bytes",
        f"up {size_text(status.bytes_in)} ({status.bytes_per_param_up:.2f} per parameter)   "
        f"down {size_text(status.bytes_out)} ({status.bytes_per_param_down:.2f} per parameter)",
    )
    for wait in status.waiting[:3]:
        why = brief_sentence(wait.reason, wait.reason_code, otherwise="waiting for more learners")
        facts.add_row("waiting", Text(f"fragment {wait.fragment}: {plain_text(why)}"))
    return Panel(Group(facts, _rounds_table(status)), title="Run", title_align="left")


def _rounds_table(status: RunStatus) -> Table:
    table = Table(box=None, padding=(0, 2, 0, 0))
    for name in ("round", "fragment", "version", "merged", "first wait", "extra wait"):
        table.add_column(name, justify="right", no_wrap=True)
    table.add_column("closed because", no_wrap=True, overflow="ellipsis")
    for last in reversed(status.rounds[-_ROUNDS_SHOWN:]):
        table.add_row(
            str(last.round),
            str(last.fragment),
            str(last.version),
            f"{last.participants} of {last.live}",
            f"{last.quorum_wait_ms} ms",
            f"{last.grace_ms} ms",
            Text(plain_text(brief_sentence(last.reason, last.reason_code, otherwise="the wait was over"))),
        )
    return table


def sparkline(values: Sequence[float], *, width: int = 40, ascii_only: bool = False) -> str:
    """Draw the last `width` values as bars, scaled between their minimum and maximum. Return "" if there are none."""
    bars = _BARS_ASCII if ascii_only else _BARS
    shown = list(values)[-width:]
    if not shown:
        return ""
    low, high = min(shown), max(shown)
    if high <= low:
        return bars[0] * len(shown)
    return "".join(bars[round((value - low) / (high - low) * (len(bars) - 1))] for value in shown)


def count(number: float) -> str:
    """Format a number with a metric suffix, such as `1.23M` for 1234567."""
    for limit, unit in ((1e9, "G"), (1e6, "M"), (1e3, "k")):
        if number >= limit:
            return f"{number / limit:.3g}{unit}" if number < 1000 * limit else f"{number / limit:.0f}{unit}"
    return f"{number:.0f}"


def _loss(loss: float | None) -> str:
    return "-" if loss is None else f"{loss:.3f}"
