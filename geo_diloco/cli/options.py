"""Flags that several commands share, and how they become a `PeerConfig`.

A flag that was not given is None here, so that the environment and a file can speak (`config.load_peer_config`).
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
"""Documented default of a bootstrap's DHT side; a peer's HTTP side has 31340 (`config.PeerConfig`)."""

ConfigFile = Annotated[
    Path | None,
    typer.Option("--config", help="TOML file with settings of this machine: these flags, as save_every_s = 30."),
]
STATE = "~/.local/state/geo_diloco"
"""For help texts: what `config.state_root` is, unless XDG_STATE_HOME says otherwise."""

RunDir = Annotated[Path | None, typer.Option(help=f"Folder for this peer's files. [default: one in {STATE}/runs]")]
Host = Annotated[
    str | None, typer.Option(help="Address to listen on; 0.0.0.0 for all. [default: 127.0.0.1, this machine only]")
]
Port = Annotated[int | None, typer.Option(help="TCP port to listen on for HTTP; 0 takes a free one. [default: 31340]")]
Announce = Annotated[
    str | None,
    typer.Option(
        help="HOST or HOST:PORT under which other machines reach this one. It has to listen there: see --host."
    ),
]
DhtHost = Annotated[
    str | None,
    typer.Option(help="Address to listen on for the DHT, by which peers find each other. [default: as --host]"),
]
DhtPort = Annotated[int | None, typer.Option(help="TCP port to listen on for the DHT. [default: 0, a free one]")]
Bootstraps = Annotated[
    list[str] | None,
    typer.Option(
        "--bootstrap", help="Address of a bootstrap, as `geo-diloco bootstrap` prints it; may be given several times."
    ),
]
Contacts = Annotated[
    list[str] | None,
    typer.Option(
        "--contact",
        metavar="HOST:PORT",
        help="HTTP address of a syncer or standby of the run, which is asked for the way if no bootstrap answers; "
        "may be given several times.",
    ),
]
KeepContributions = Annotated[
    bool | None,
    typer.Option(
        "--keep-contributions/--no-keep-contributions",
        help="While this peer serves the run, keep what learners handed in, so that `replay` can repeat the merges. "
        "Each merge then takes, for every participant, about half a byte (int4) per parameter on disk.",
    ),
]
Threads = Annotated[int | None, typer.Option(help="Processor threads for torch; 0 leaves it to torch. [default: 0]")]
Pace = Annotated[
    int | None,
    typer.Option(
        metavar="MS",
        help="For benchmarks: each training step takes at least this many milliseconds, like that of a slower machine. "
        "[default: 0]",
    ),
]
SaveEvery = Annotated[
    float | None,
    typer.Option(help="Seconds between checkpoints; more for a model that takes long to save. [default: 10]"),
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
    typer.Option(
        help="Send updates, snapshots and contributions at this rate at most: 10mbit, 1.2MB/s. [default: no limit]"
    ),
]
MaxDown = Annotated[str | None, typer.Option(help="Receive them at this rate at most. [default: no limit]")]
Quota = Annotated[
    str | None,
    typer.Option(
        help="After this much data in a day, such as 50GB/day, stop serving others as a mirror. [default: no limit]"
    ),
]
Mirror = Annotated[
    bool | None,
    typer.Option(
        "--mirror/--no-mirror",
        help="Serve updates and snapshots to others, if they can reach this machine. [default: mirror]",
    ),
]
Congestion = Annotated[
    str | None,
    typer.Option(help="TCP congestion control: auto, bbr, cubic or system. [default: auto: BBR if the kernel has it]"),
]
LogLevel = Annotated[
    str | None, typer.Option(help="What is printed while it runs: debug, info, warning or error. [default: info]")
]


def peer_config(config_file: Path | None, **flags: Any) -> PeerConfig:
    """This process's settings; a flag that is None was not given. Raises ConfigError."""
    from geo_diloco.config import load_peer_config

    flags |= {name: flags.get(name) or None for name in ("bootstraps", "contacts")}
    config = load_peer_config(flags, environment=os.environ, file=config_file)
    _warn_if_unreachable(config.host, config.announce)
    return config


def _warn_if_unreachable(host: str, announce: str) -> None:
    from geo_diloco.config import is_loopback

    if announce and is_loopback(host) and not is_loopback(announce):
        say(
            f"warning: --announce {announce}, but this process listens on {host} only: others can't reach it there "
            "unless something here forwards to it; --host 0.0.0.0 listens everywhere",
            err=True,
        )


def say(text: str, *, err: bool = False) -> None:
    """Tell the person who started something that goes on. If nobody listens (`| head -1`), it goes on unheard."""
    try:
        typer.echo(text, err=err)
    except OSError:
        _hush(sys.stderr if err else sys.stdout)


def answer(text: str) -> None:
    """Print what was asked for. Raises ConfigError if it can't be: that is all the command was for."""
    try:
        typer.echo(text)
    except BrokenPipeError:
        _hush(sys.stdout)  # whoever reads has seen enough
    except OSError as exc:
        _hush(sys.stdout)
        raise ConfigError(f"standard output: {exc.strerror or exc}; send it somewhere else") from exc


def _hush(stream: TextIO) -> None:
    """What is still buffered would fail again at exit, with a traceback."""
    with contextlib.suppress(OSError, ValueError):
        os.dup2(os.open(os.devnull, os.O_WRONLY), stream.fileno())


def check_number(flag: str, value: float, low: float, high: float) -> None:
    """Raises ConfigError. `value` may have any number of digits, or be none (NaN)."""
    if not low <= value <= high:
        from geo_diloco.config.validation import shown

        written = f"{value:g}" if isinstance(value, float) else shown(value)
        raise ConfigError(f"{flag} {written}: wanted a number from {low:g} to {high:g}")


def warn_if_exposed(config: PeerConfig, *more: str) -> None:
    """Say that traffic is not encrypted if it may leave this machine. `more`: addresses beside those of the settings.
    For whoever founds a run or joins it for the first time: at each start it would be noise."""
    from geo_diloco.config import is_loopback

    addresses = (config.host, config.dht_host, config.announce, *config.contacts, *more)
    if not all(is_loopback(address) for address in addresses if address):
        say(
            "warning: traffic is not encrypted: whoever is on the network between the machines can read the model, but "
            "not change it; if nobody else may read it, use a VPN or a private network",
            err=True,
        )
