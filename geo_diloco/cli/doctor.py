"""`geo-diloco doctor`: checks this machine and its path to a run."""

from __future__ import annotations

import inspect
import json
import os
from copy import copy
from typing import TYPE_CHECKING, Annotated, Any, get_args

import typer

from geo_diloco.cli import options
from geo_diloco.cli.join import join
from geo_diloco.common.machine_settings import SETTINGS
from geo_diloco.errors import UserError
from geo_diloco.runtime.wire.invite_source import FROM_ENVIRONMENT, INVITE_VARIABLE, invite_text

if TYPE_CHECKING:
    from geo_diloco.tools.doctor.report import Diagnosis

_SHOWN_FLAGS = {"no_train", "config", *(name for name, setting in SETTINGS.items() if "doctor" in setting.commands)}


def doctor(
    invite: Annotated[
        str | None, typer.Argument(help="The invite of a group or a run, a file that holds it, or env:NAME. Optional.")
    ] = None,
    as_json: Annotated[bool, typer.Option("--json", help="Print the report as JSON.")] = False,
    strict: Annotated[bool, typer.Option("--strict", help="Exit with status 1 on warnings too.")] = False,
    timeout: Annotated[float, typer.Option(metavar="SECONDS", help="Time limit for each network request.")] = 10.0,
    **flags: Any,
) -> None:
    """Check whether this machine can take part in a run.

    Accepts every flag of `join` and changes nothing. Without an invite, checks this machine and each --bootstrap.
    Exits with status 1 if it finds an error.
    """
    from geo_diloco.cli.monitor.notices import wait_notices
    from geo_diloco.runtime.wire.group import GroupInvite
    from geo_diloco.runtime.wire.invite import Invite
    from geo_diloco.tools.doctor.diagnose import diagnose

    if invite is None and os.environ.get(INVITE_VARIABLE):
        invite = FROM_ENVIRONMENT
    try:
        options.check_number("--timeout", timeout, 0.1, 600)
        text = None if invite is None else invite_text(invite)
        parsed = None if text is None else GroupInvite.parse(text) or Invite.parse(text)
        settings = {name: value for name, value in flags.items() if name in SETTINGS}
        config = options.peer_config(flags["config"], **settings)
    except UserError as exc:
        if as_json:
            error = {"code": exc.code, "message": str(exc)}
            options.answer(json.dumps({"ok": False, "findings": [], "checks": [], "error": error}))
        raise
    with wait_notices("the bootstraps to answer") as on_wait:
        diagnosis = diagnose(parsed, config, trains=not flags["no_train"], timeout_s=timeout, on_wait=on_wait)
    options.answer(json.dumps(diagnosis.to_json(strict=strict)) if as_json else _text(diagnosis))
    raise typer.Exit(0 if diagnosis.is_ok(strict=strict) else 1)


def _text(diagnosis: Diagnosis) -> str:
    lines = [f"{each.state:<8} {each.check:<12} {each.code or each.detail}" for each in diagnosis.results]
    for each in diagnosis.findings:
        lines += ["", f"{each.state} {each.code}: {each.detail}", f"  fix: {each.fix}"]
    return "\n".join(lines if diagnosis.findings else [*lines, "", "No problems found."])


def _add_join_flags(command: Any) -> None:
    """Replace `**flags` in the signature of `doctor` with the flags of `join`, so that both accept the same flags."""
    parameters = dict(inspect.signature(command, eval_str=True).parameters)
    del parameters["flags"]
    for name, parameter in inspect.signature(join, eval_str=True).parameters.items():
        kind, option = get_args(parameter.annotation)
        option = copy(option)
        option.hidden = name not in _SHOWN_FLAGS
        parameters.setdefault(name, parameter.replace(annotation=Annotated[kind, option]))
    command.__signature__ = inspect.Signature(list(parameters.values()))


_add_join_flags(doctor)
