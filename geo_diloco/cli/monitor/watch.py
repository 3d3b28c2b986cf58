"""`geo-diloco status --watch`: a live view on a terminal, and one line for each update elsewhere."""

from __future__ import annotations

import asyncio
import json
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import asdict
from datetime import datetime
from pathlib import Path
from typing import Any

from rich.console import Console
from rich.live import Live
from rich.text import Text

from geo_diloco.cli.monitor.status_text import status_lines, verdict_lines
from geo_diloco.cli.options import answer
from geo_diloco.errors import RemoteProtocolError
from geo_diloco.monitoring.health import Observation
from geo_diloco.runtime.wire.invite import Invite
from geo_diloco.tools.admin.watch import StatusWatcher

_COLORS = {"healthy": "green", "finished": "green", "stalled": "red"}


def watch_status(place: Path | Invite, contacts: Sequence[str], *, as_json: bool, verbose: bool = False) -> None:
    """Show updates until the run finishes or the reader closes the pipe."""
    watcher, console = StatusWatcher(place, contacts), Console()
    if as_json or not sys.stdout.isatty() or console.is_dumb_terminal:
        render = json_line if as_json else log_line
        asyncio.run(_follow(watcher, lambda seen: answer(render(seen))))
        return
    with Live(screen_text(watcher.latest(), verbose=verbose), console=console, auto_refresh=False) as live:

        def show(seen: Observation) -> bool:
            live.update(screen_text(seen, verbose=verbose), refresh=True)
            return True

        asyncio.run(_follow(watcher, show))


async def _follow(watcher: StatusWatcher, show: Callable[[Observation], bool]) -> None:
    async with watcher:
        while show(seen := await watcher.next()):
            if seen.status is not None and seen.status.finished:
                return


def screen_text(seen: Observation, *, verbose: bool = True) -> Text:
    """Build a `Text`, which Rich never parses for markup."""
    health = seen.health
    lines = verdict = verdict_lines(health)
    if seen.status is not None and not seen.stale:
        with suppress(RemoteProtocolError):
            lines = status_lines(seen.status, verbose=verbose)
    style = f"bold {_COLORS.get(health.state, 'yellow')}"
    return Text("\n").join(Text(line, style if line == verdict[0] else "") for line in lines)


def log_line(seen: Observation) -> str:
    return " ".join([_timestamp(), *map(str.strip, verdict_lines(seen.health))])


def json_line(seen: Observation) -> str:
    record: dict[str, Any] = {"time": _timestamp(), "stale": seen.stale, "age_s": round(seen.age_s, 3)}
    return json.dumps(
        record | {"health": asdict(seen.health), "status": seen.status.to_json() if seen.status else None}
    )


def _timestamp() -> str:
    return datetime.now().astimezone().isoformat(timespec="seconds")
