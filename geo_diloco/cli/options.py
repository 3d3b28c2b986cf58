"""Flags that several commands share, and how they become a `PeerConfig`.

A flag that was not given is None, so that the environment or a config file can set it (`config.load_peer_config`).
"""

from __future__ import annotations

import contextlib
import os
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, TextIO

import typer

from geo_diloco.errors import ConfigError

if TYPE_CHECKING:
    from geo_diloco.config import PeerConfig

BOOTSTRAP_PORT = 31330
"""The default DHT port of a bootstrap. A peer's default HTTP port is 31340 (`config.PeerConfig`)."""

ConfigFile = Annotated[
    Path | None,
    typer.Option("--config", help="TOML file with values for these flags, such as save_every_s = 30."),
]
STATE = "~/.local/state/geo_diloco"
"""The default of `config.state_root`, for help texts. XDG_STATE_HOME overrides it."""

RunDir = Annotated[Path | None, typer.Option(help=f"Folder for this peer's files. [default: one in {STATE}/runs]")]
Host = Annotated[
    str | None, typer.Option(help="Address to listen on; 0.0.0.0 for all. [default: 127.0.0.1, this machine only]")
]
Port = Annotated[int | None, typer.Option(help="TCP port to listen on for HTTP; 0 takes a free one. [default: 31340]")]
Announce = Annotated[
    str | None,
    typer.Option(
        help="HOST or HOST:PORT at which others reach this machine (set --host too), or a proxy's https://HOST."
    ),
]
DhtHost = Annotated[
    str | None,
    typer.Option(help="Address to listen on for peer discovery (DHT). [default: same as --host]"),
]
DhtPort = Annotated[int | None, typer.Option(help="TCP port to listen on for the DHT. [default: 0, a free one]")]
Bootstraps = Annotated[
    list[str] | None,
    typer.Option("--bootstrap", metavar="ADDRESS", help="Address printed by `geo-diloco bootstrap`. Repeatable."),
]
Contacts = Annotated[
    list[str] | None,
    typer.Option(
        "--contact",
        metavar="HOST:PORT",
        help="Syncer or standby to contact if no bootstrap answers. Repeatable.",
    ),
]
KeepContributions = Annotated[
    bool | None,
    typer.Option(
        "--keep-contributions/--no-keep-contributions",
        help="As syncer, keep learners' contributions so that `replay` can verify merges. With int4, each takes "
        "about half a byte of disk per parameter.",
    ),
]
KeepHistory = Annotated[
    bool | None,
    typer.Option(
        "--keep-history/--no-keep-history",
        help="Keep the whole chain and every tape. Disk use then grows with the run. [default: off]",
    ),
]
PortMapping = Annotated[
    bool | None,
    typer.Option(
        "--port-mapping/--no-port-mapping",
        help="Ask the router to forward the DHT port (UPnP, NAT-PMP) when listening beyond loopback. [default: on]",
    ),
]
MaxMemory = Annotated[
    str | None, typer.Option(metavar="SIZE", help="Limit on main memory, such as 8GB. [default: no limit]")
]
MaxDisk = Annotated[
    str | None, typer.Option(metavar="SIZE", help="Limit on this peer's folder, such as 20GB. [default: no limit]")
]
LeaveWithin = Annotated[
    str | None,
    typer.Option(
        metavar="TIME",
        help="On SIGTERM, hand in work, save and exit within this time, such as 30s. [default: no limit]",
    ),
]
Threads = Annotated[int | None, typer.Option(help="CPU threads for torch; 0 uses all cores. [default: 0]")]
Pace = Annotated[
    int | None,
    typer.Option(
        metavar="MS",
        help="Minimum step time in milliseconds, to imitate a slow machine. [default: 0]",
    ),
]
SaveEvery = Annotated[
    float | None,
    typer.Option(help="Seconds between checkpoints; longer if saving is slow. [default: 10]"),
]
DataDir = Annotated[
    Path | None,
    typer.Option(help="File or folder with this machine's own data, or a copy of the run's. [default: the run's]"),
]
ResourceCheck = Annotated[
    bool | None,
    typer.Option(
        "--resource-check/--no-resource-check",
        help="Refuse to start if the run needs more memory or disk than is available. [default: check]",
    ),
]
MaxUp = Annotated[
    str | None,
    typer.Option(help="Upload limit, such as 10mbit or 1.2MB/s. [default: no limit]"),
]
MaxDown = Annotated[str | None, typer.Option(help="Download limit. [default: no limit]")]
Quota = Annotated[
    str | None,
    typer.Option(help="Stop mirroring after this much traffic, such as 50GB/day. [default: no limit]"),
]
Mirror = Annotated[
    bool | None,
    typer.Option(
        "--mirror/--no-mirror",
        help="Serve updates and snapshots to others and share the merge, if they can reach this machine. "
        "[default: mirror]",
    ),
]
Backup = Annotated[
    str | None,
    typer.Option(
        metavar="URL", help="While syncer, back up the run to a folder or fsspec URL, such as s3://BUCKET/PATH."
    ),
]
BackupEvery = Annotated[str | None, typer.Option(help="Time between backups. [default: 10m]")]
Congestion = Annotated[
    str | None,
    typer.Option(help="TCP congestion control: auto, bbr, cubic or system. [default: auto: BBR if the kernel has it]"),
]
Metrics = Annotated[
    str | None,
    typer.Option(
        metavar="[HOST:]PORT",
        help="Serve Prometheus metrics here, such as 31350; on loopback unless HOST is given. [default: none]",
    ),
]
LogLevel = Annotated[str | None, typer.Option(help="Verbosity: debug, info, warning or error. [default: info]")]


def peer_config(config_file: Path | None, **flags: Any) -> PeerConfig:
    """Combine flags, environment and config file. None means a flag was not given. Raises ConfigError."""
    from geo_diloco.config import load_peer_config

    flags |= {name: flags.get(name) or None for name in ("bootstraps", "contacts")}
    return load_peer_config(flags, environment=os.environ, file=config_file)


def say(text: str, *, err: bool = False) -> None:
    """Print a progress message. If the output is closed, as by `| head -1`, discard it and continue."""
    try:
        typer.echo(text, err=err)
    except OSError:
        _discard_output(sys.stderr if err else sys.stdout)


def confirm_plan(plan: str, question: str, *, yes: bool) -> bool:
    """Print a plan and, unless `yes` is set, ask whether to apply it. Raises ConfigError if there is no input."""
    typer.echo(plan)
    try:
        return yes or typer.confirm(question)
    except typer.Abort as exc:
        if not isinstance(exc.__context__, EOFError):
            raise
        typer.echo()
        raise ConfigError("the input ended without an answer, so nothing was changed; add --yes to confirm") from None


def answer(text: str) -> bool:
    """Print a command's result. Return False if the reader closed the pipe; raise ConfigError for other failures."""
    try:
        typer.echo(text)
    except BrokenPipeError:
        _discard_output(sys.stdout)
        return False
    except OSError as exc:
        _discard_output(sys.stdout)
        raise ConfigError(f"standard output: {exc.strerror or exc}; send it somewhere else") from exc
    return True


def _discard_output(stream: TextIO) -> None:
    """Redirect a broken stream to /dev/null, so that flushing it at exit does not raise again."""
    with contextlib.suppress(OSError, ValueError):
        os.dup2(os.open(os.devnull, os.O_WRONLY), stream.fileno())


def check_number(flag: str, value: float, low: float, high: float) -> None:
    """Raise ConfigError, naming `flag`, unless `low <= value <= high`. This also rejects NaN."""
    if not low <= value <= high:
        from geo_diloco.config.validation import shown

        written = f"{value:g}" if isinstance(value, float) else shown(value)
        raise ConfigError(f"{flag} {written}: wanted a number from {low:g} to {high:g}")
