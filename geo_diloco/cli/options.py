"""Flags that several commands share, and how they become a `PeerConfig`.

A flag that was not given is None, so that the environment or a config file can set it (`config.load_peer_config`).
"""

from __future__ import annotations

import contextlib
import inspect
import os
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import fields
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, TextIO, get_origin, get_type_hints

import typer

from geo_diloco.common.machine_settings import SETTING_TYPES, SETTINGS, flag_of
from geo_diloco.errors import ConfigError
from geo_diloco.planning.request import RunRequest, option_flag

if TYPE_CHECKING:
    from geo_diloco.config import PeerConfig

BOOTSTRAP_PORT = 31330
"""The default DHT port of a bootstrap. A peer's default HTTP port is 31340 (`config.PeerConfig`)."""

_REQUEST_FIELDS = {each.name: each for each in fields(RunRequest)}
_REQUEST_TYPES = get_type_hints(RunRequest)
REQUEST_OPTIONS = tuple(_REQUEST_FIELDS)

ConfigFile = Annotated[
    Path | None,
    typer.Option("--config", help="TOML file with values for these flags, such as save_every_s = 30."),
]
Private = Annotated[bool, typer.Option("--private", help="Admit only the holders of an invite. This is the default.")]
Yes = Annotated[bool, typer.Option("--yes", help="Do not ask for confirmation.")]
NeedlessYes = Annotated[bool, typer.Option("--yes", help="Accepted, although nothing is asked.")]


def option(name: str) -> Any:
    """Return the flag of a machine setting."""
    setting = SETTINGS[name]
    flag = flag_of(name)
    if SETTING_TYPES[name] is bool and not setting.flag:
        flag += f"/--no-{flag.removeprefix('--')}"
    return typer.Option(
        flag, help=setting.help, metavar=setting.metavar, rich_help_panel=setting.group, hidden=setting.hidden
    )


Contacts = Annotated[list[str] | None, option("contacts")]


def add_flags(command: Callable[..., None], *, settings: Sequence[str] = (), request: Sequence[str] = ()) -> None:
    """Replace `**flags` in a command's signature with these options of a `RunRequest` and these machine settings.

    Settings bring `--config` along. A parameter that the command declares itself is kept.
    """
    parameters = dict(inspect.signature(command, eval_str=True).parameters)
    del parameters["flags"]
    added = [*map(_request_parameter, request)]
    added += [_parameter(name, Annotated[_flag_type(name) | None, option(name)]) for name in settings]
    added += [_parameter("config", ConfigFile)] if settings else []
    for each in added:
        parameters.setdefault(each.name, each)
    command.__signature__ = inspect.Signature(list(parameters.values()))  # type: ignore[attr-defined]


def _request_parameter(name: str) -> inspect.Parameter:
    declared = _REQUEST_FIELDS[name]
    flag = typer.Option(option_flag(name), **declared.metadata)
    return _parameter(name, Annotated[_REQUEST_TYPES[name], flag], declared.default)


def _parameter(name: str, annotation: object, default: object = None) -> inspect.Parameter:
    return inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY, default=default, annotation=annotation)


def flag_words(values: Mapping[str, Any]) -> list[str]:
    """Write out options and settings as a user would type them. None is left out."""
    words = []
    for name, value in values.items():
        flag = flag_of(name) if name in SETTINGS else option_flag(name)
        for each in value if isinstance(value, list) else [value]:
            if isinstance(each, bool):
                words.append(flag if each else f"--no-{flag.removeprefix('--')}")
            elif each is not None:
                words += [flag, str(each)]
    return words


def request_words(request: RunRequest, names: Sequence[str] = REQUEST_OPTIONS) -> list[str]:
    """Write out those of the options that differ from their defaults."""
    values = {name: getattr(request, name) for name in names}
    return flag_words({name: value for name, value in values.items() if value is not _REQUEST_FIELDS[name].default})


def _flag_type(name: str) -> Any:
    """Return the type that typer parses. Units and choices stay text, because `PeerConfig` checks them."""
    kind = SETTING_TYPES[name]
    if get_origin(kind) is tuple or SETTINGS[name].repeats:
        return list[str]
    is_plain = kind in (bool, int, float, Path | None) and SETTINGS[name].unit is None
    return kind if is_plain else str


def peer_config(config_file: Path | None, **flags: Any) -> PeerConfig:
    """Combine flags, environment and config file. None means a flag was not given. Raises ConfigError."""
    from geo_diloco.config import load_peer_config

    given = {name: value for name, value in flags.items() if value not in ([], ())}
    return load_peer_config(given, environment=os.environ, file=config_file)


def say(text: str, *, err: bool = False) -> None:
    """Print a progress message. If the output is closed, as by `| head -1`, discard it and continue."""
    try:
        typer.echo(text, err=err)
    except OSError:
        _discard_output(sys.stderr if err else sys.stdout)


def confirm_plan(plan: str, question: str, *, yes: bool) -> bool:
    """Print a plan and, unless `yes` is set, ask whether to apply it. Raises ConfigError without a terminal."""
    typer.echo(plan)
    if not (yes or has_terminal()):
        raise ConfigError(
            "there is no terminal to ask on, so nothing was changed",
            remedy="to apply that plan, repeat the command with --yes",
        )
    return yes or typer.confirm(question, err=True)


def has_terminal() -> bool:
    """Return whether somebody can see a question and answer it."""
    return sys.stdin is not None and sys.stdin.isatty() and sys.stderr.isatty()


def confirmer(question: str, stop_talking: Callable[[], object], *, yes: bool) -> Callable[[str], bool]:
    """Return a function that prints a warning and asks whether to go on. It raises ConfigError if nobody can answer."""

    def confirm(warning: str) -> bool:
        stop_talking()
        if not (yes or has_terminal()):
            raise ConfigError(
                f"{warning}. There is no terminal to ask on, so nothing was changed",
                remedy="to accept that, repeat the command with --yes",
            )
        say(f"warning: {warning}", err=True)
        return yes or typer.confirm(question, err=True)

    return confirm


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
