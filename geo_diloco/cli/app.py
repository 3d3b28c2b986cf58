"""Dispatch `geo-diloco` commands, and turn errors into one line of text and an exit status.

A command's module is imported when it is called or listed; none imports torch, hivemind or transformers before it runs.
"""

from __future__ import annotations

import contextlib
import difflib
import errno
import io
import sys
from collections.abc import Iterator
from importlib import import_module
from typing import Annotated, Any, NoReturn

import typer

from geo_diloco import __version__, system
from geo_diloco.cli.help import SectionedCommand, SectionedGroup
from geo_diloco.errors import GeoDilocoError, UserError, error_text

_COMMANDS = {
    "demo": "demo.command:demo",
    "finetune": "finetune:finetune",
    "group": "group:app",
    "relay": "bootstrap:relay",
    "bootstrap": "bootstrap:bootstrap",
    "init": "init:init",
    "preview": "preview:preview",
    "start": "start:start",
    "join": "join:join",
    "pause": "control:pause",
    "resume": "control:resume",
    "leave": "control:leave",
    "dashboard": "monitor.dashboard:dashboard",
    "status": "monitor.status:status",
    "doctor": "doctor:doctor",
    "install-torch": "install_torch:install_torch",
    "handover": "admin:handover",
    "amend": "admin:amend",
    "finish": "admin:finish",
    "extend": "start:extend",
    "runs": "runs:runs",
    "remove": "runs:remove",
    "reform": "admin:reform",
    "restore": "start:restore",
    "invite": "access.commands:invite",
    "revoke": "access.commands:revoke",
    "pardon": "access.commands:pardon",
    "rotate-token": "access.commands:rotate_token",
    "access": "access.commands:access",
    "export": "export:export",
    "chat": "chat:chat",
    "evaluate": "evaluate:evaluate",
    "snapshots": "export:snapshots",
    "rollback": "export:rollback",
    "tensorboard": "monitor.tensorboard:tensorboard",
    "replay": "replay:replay",
    "bench": "bench:app",
    "simulate": "simulate.command:app",
}
"""The module and attribute (a function or a group) of each command. `help.SECTIONS` orders them in `--help`."""


_UsageError: Any = next(kind for kind in typer.BadParameter.__mro__ if kind.__name__ == "ClickException")
"""The base class of typer's parsing errors. Depending on its version, typer bundles click or imports it."""


WIDTH_MAX = 120
"""Maximum width of help text."""


class _Commands(SectionedGroup):
    def resolve_command(self, ctx: Any, args: list[str]) -> Any:
        try:
            return super().resolve_command(ctx, args)
        except _UsageError as exc:
            suggestions = difflib.get_close_matches(args[0], _COMMANDS)
            if suggestions:
                exc.message = f"No such command {args[0]!r}. Did you mean {' or '.join(map(repr, suggestions))}?"
            raise

    def list_commands(self, ctx: Any) -> list[str]:
        return list(_COMMANDS)

    def get_command(self, ctx: Any, cmd_name: str) -> Any:
        if cmd_name not in _COMMANDS:
            return None
        if cmd_name not in self.commands:
            self.commands[cmd_name] = _load(cmd_name)
        return self.commands[cmd_name]


def _load(name: str) -> Any:
    module, _, attribute = _COMMANDS[name].partition(":")
    target = getattr(import_module(f"geo_diloco.cli.{module}"), attribute)
    if not isinstance(target, typer.Typer):
        single = typer.Typer(add_completion=False, rich_markup_mode=None)
        single.command(name)(target)
        target = single
    target.info.cls = SectionedGroup
    for registered in target.registered_commands:
        registered.cls = SectionedCommand
    command = typer.main.get_command(target)
    command.name = name
    return command


app = typer.Typer(
    cls=_Commands,
    add_completion=False,
    no_args_is_help=True,
    pretty_exceptions_enable=False,
    rich_markup_mode=None,
    context_settings={"help_option_names": ["-h", "--help"], "max_content_width": WIDTH_MAX},
)


def _print_version(asked: bool) -> None:
    if asked:
        typer.echo(f"geo-diloco {__version__}")
        raise typer.Exit


@app.callback()
def _about(
    version: Annotated[
        bool, typer.Option("--version", callback=_print_version, is_eager=True, help="Print the version and exit.")
    ] = False,
) -> None:
    """Train one model on machines that are far apart.

    `finetune` trains a model on this machine, and `finetune --group` on all members of a group from `group create`.
    `init`, `start` and `join` set up any other kind of run, and `demo` shows one.
    """


@contextlib.contextmanager
def path_errors() -> Iterator[None]:
    """Raise UserError for a wrong path argument, such as an invite given as a folder, or another user's folder."""
    try:
        yield
    except OSError as exc:
        if exc.errno not in (errno.ENAMETOOLONG, errno.EACCES, errno.EPERM) or exc.filename is None:
            raise
        name, reason = str(exc.filename), (exc.strerror or str(exc)).lower()
        shown = f"{name[:60]}..." if exc.errno == errno.ENAMETOOLONG else name
        raise UserError(f"{shown}: {reason}; give a path that you can use") from exc


def main(program: typer.Typer = app, name: str = "geo-diloco") -> None:
    """Run the command line. An expected error prints one line on stderr; any other error shows a traceback."""
    system.use_utf8_output()
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):  # do not fail on characters that the terminal cannot encode
            stream.reconfigure(errors="backslashreplace")
    try:
        with path_errors():
            status = program(system.command_arguments(), prog_name=name, standalone_mode=False)
    except _UsageError as exc:
        if not exc.format_message().startswith("Usage:"):
            _exit_with(UserError(_usage_message(exc)))
        # A group was called without a command, so the message is its help.
        with contextlib.suppress(OSError):
            print(exc.format_message(), file=sys.stderr)
        raise SystemExit(UserError.exit_status) from None
    except GeoDilocoError as exc:
        _exit_with(exc)
    except typer.Abort:
        raise KeyboardInterrupt from None
    raise SystemExit(status if isinstance(status, int) else 0)


def _exit_with(failure: GeoDilocoError) -> NoReturn:
    with contextlib.suppress(OSError):
        print(error_text(failure), file=sys.stderr)
    raise SystemExit(failure.exit_status) from None


def _usage_message(exc: Any) -> str:
    """Describe a usage error, and point to the command's help."""
    context = getattr(exc, "ctx", None)
    command = "geo-diloco" if context is None else context.command_path
    message = exc.format_message().rstrip(".")
    return f"{message}{' ' if message.endswith('?') else '; '}see `{command} --help`"
