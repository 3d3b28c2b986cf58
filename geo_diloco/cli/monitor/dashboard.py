"""`geo-diloco dashboard`, and the `--dashboard` flags of `demo`, `start` and `join`."""

from __future__ import annotations

import os
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Annotated

import typer

from geo_diloco.cli import options
from geo_diloco.cli.runs import RunArgument, locate
from geo_diloco.errors import ConfigError

if TYPE_CHECKING:
    from geo_diloco.tools.admin.dashboard import Dashboard

DASHBOARD_FILE = "dashboard-listen"
"""The file in a founder's folder by which `start` serves the page again. It has the address, if one was given."""
_DEFAULT = "[default: 127.0.0.1:31380, or a free port]"
DashboardFlag = Annotated[bool, typer.Option("--dashboard", help="Serve a web page that shows the run.")]
DashboardListen = Annotated[
    str | None, typer.Option(metavar="[HOST:]PORT", help=f"Address of the page; implies --dashboard. {_DEFAULT}")
]


def dashboard(
    run: RunArgument = None,
    listen: Annotated[str | None, typer.Option(metavar="[HOST:]PORT", help=f"Address of the page. {_DEFAULT}")] = None,
    allowed_hosts: Annotated[
        list[str] | None,
        typer.Option("--allow-host", metavar="NAME", help="Another host name that browsers may use. Repeatable."),
    ] = None,
    contacts: options.Contacts = None,
) -> None:
    """Show a running or finished run in the browser.

    The page is read-only, and its address holds a secret. Press Ctrl-C to stop serving it.
    """
    from geo_diloco.runtime.wire.invite import parse_folder_or_invite

    place = parse_folder_or_invite(locate(run))
    for name in allowed_hosts or ():
        if not name.isascii() or set(name) & set(":/* ,"):
            raise ConfigError(f"--allow-host {name[:60]!r}: wanted one host name with no port, such as run.example.org")
    with suppress(KeyboardInterrupt), _create("--listen", listen, allowed_hosts or ()) as page:
        page.watch(place, contacts or ())
        options.say(f"dashboard: {page.server.url}")
        while True:
            time.sleep(3600)  # on Windows, Ctrl-C interrupts a sleep but not a wait for a lock


@contextmanager
def optional_dashboard(enabled: bool, listen: str | None) -> Iterator[Dashboard | None]:
    """Serve the page if either flag was given. Under torchrun, only rank 0 does. Raises ConfigError."""
    if (not enabled and listen is None) or ("WORLD_SIZE" in os.environ and os.environ.get("RANK", "0") != "0"):
        yield None
        return
    with _create("--dashboard-listen", listen, ()) as page:
        options.say(f"dashboard: {page.server.url}", err=True)  # standard output may be JSON
        yield page


def _create(flag: str, listen: str | None, allowed_hosts: Sequence[str]) -> Dashboard:
    from geo_diloco.config.listen import split_listen
    from geo_diloco.tools.admin.dashboard import Dashboard

    try:
        address = None if listen is None else split_listen(listen)
    except ValueError as exc:
        raise ConfigError(f"{flag} {listen!r:.60}: {exc}") from exc
    return Dashboard(address, allowed_hosts)
