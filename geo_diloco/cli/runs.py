"""`geo-diloco runs` and `remove`, and the lookup that lets other commands take a run's name."""

from __future__ import annotations

import json
import os
import re
import sys
import time
from collections.abc import Collection
from pathlib import Path
from typing import Annotated, Any

import typer

from geo_diloco.cli.options import answer
from geo_diloco.errors import ConfigError, RunDirError
from geo_diloco.runtime.wire.invite_source import FROM_ENVIRONMENT, INVITE_VARIABLE

ANY_ROLE = ("founder", "standby", "learner", "follower")
SERVERS = ANY_ROLE[:2]
OWNER = ANY_ROLE[:1]
RunArgument = Annotated[
    str | None,
    typer.Argument(
        metavar="[RUN]", help="The run's name, its invite, or a peer's folder. [default: the only run here]"
    ),
]


def locate(
    where: str | Path | None, roles: Collection[str] = ANY_ROLE, *, takes_invite: bool = True, newest: bool = False
) -> str:
    """Resolve a command's run argument to a run folder on this machine, or return it unchanged.

    A known run's name or id prefix gives the folder of a peer with one of `roles`. A path or an invite is returned
    unchanged. None means the invite in the environment, if it is set and `takes_invite` is true. Otherwise None means
    the only run on this machine, or the only running one. `newest` prefers the folder with the latest entries.
    """
    text = FROM_ENVIRONMENT if where is None else str(where)
    if text == FROM_ENVIRONMENT:
        if takes_invite and os.environ.get(INVITE_VARIABLE):
            return text
    elif os.path.exists(os.path.expanduser(text)) or re.match(r"\s*(gd\d+-|env:)", text):
        return text
    from geo_diloco.tools.admin.runs import ID_PREFIX_MIN, find_run, folder_of, local_runs

    known = local_runs()
    if text == FROM_ENVIRONMENT:
        if takes_invite and not known:
            raise _no_run_error()
        run = find_run(None)
    elif any(each.has_name(text) or (len(text) >= ID_PREFIX_MIN and each.run.startswith(text)) for each in known):
        run = find_run(text)
    else:
        return text
    return str(folder_of(run.most_advanced() if newest else run, roles))


def _no_run_error() -> RunDirError:
    from geo_diloco.groups.membership import MemberFolder

    if groups := ", ".join(each.invite.name for each in MemberFolder.known()):
        remedy = "keep `geo-diloco join` running until the owner opens one, or give an invite or a folder"
        return RunDirError(f"this machine is a member of {groups}, and has no run at present", remedy=remedy)
    return RunDirError(f"this machine has no run, and {INVITE_VARIABLE} is not set; give an invite or a folder")


def runs(as_json: Annotated[bool, typer.Option("--json", help="Print a JSON list, with the folders.")] = False) -> None:
    """List this machine's runs, with their data, settings and results.

    Other commands take a run's name, or the first characters of its id, in place of a folder.
    """
    from geo_diloco.groups.folder import ongoing_runs
    from geo_diloco.tools.admin.results import run_results
    from geo_diloco.tools.admin.runs import local_runs

    found = [each.summary() | run_results(each) for each in local_runs()]
    ongoing = ongoing_runs()
    for each in found:
        each["handed_over"] = each["state"] == "stopped" and each["run"] in ongoing
    if as_json:
        answer(json.dumps(found))
    else:
        answer(_table(found) if found else "no runs yet; see `geo-diloco join` or `geo-diloco init`")


def _table(found: list[dict[str, Any]]) -> str:
    from geo_diloco.common.observability import aligned_lines, printable, size_text

    found = sorted(found, key=lambda each: each["created_at"])
    sets = list(dict.fromkeys(each["heldout_rows"] for each in found if each["heldout_rows"]))
    rows = [("ID", "NAME", "ROLE", "STATE", "PROGRESS", "SIZE", "DATE", "DATA", "SETTINGS", "RESULT")]
    for each in found:
        state = "handed over" if each["handed_over"] else each["state"]
        facts = each["run"][:8], printable(each["name"])[:60], ", ".join(each["roles"]), state
        date = time.strftime("%Y-%m-%d", time.localtime(each["created_at"]))
        data = printable(", ".join(each["data"]))[:40]
        amounts = f"{each['progress']:.0%}", size_text(each["bytes"])
        rows.append((*facts, *amounts, date, data, _settings_text(each), printable(_result_text(each, found, sets))))
    lines = aligned_lines(rows)
    if sum(each["heldout_loss"] is not None for each in found) > 1:
        lines.append("\nCompare losses only between runs with the same test set, which were measured on the same rows.")
    return "\n".join(lines)


def _settings_text(run: dict[str, Any]) -> str:
    parts = ["LoRA" if run["lora_rank"] else "all weights"]
    parts += [f"{run['epochs']:.2g} epochs"] if run["epochs"] else []
    parts += [f"rate {run['learning_rate']:g}"] if run["learning_rate"] else []
    return ", ".join(parts)


def _result_text(run: dict[str, Any], found: list[dict[str, Any]], sets: list[str]) -> str:
    if run["heldout_loss"] is None:
        return ", ".join(f"{name} {value:.4g}" for name, value in run["reported"].items())
    text = f"loss {run['heldout_loss']:.3f}"
    if run["exact_match"] is not None:
        text = f"{run['exact_match']:.0%} of {run['exact_match_rows']:,} right, {text}"
    if run["heldout_rows"] is None:
        return text
    alike = [each["heldout_loss"] for each in found if each["heldout_rows"] == run["heldout_rows"]]
    rank = ", the lowest" if len(alike) > 1 and run["heldout_loss"] == min(alike) else ""
    return f"{run['verdict'].replace('_', ' ')}; {text} on test set {sets.index(run['heldout_rows']) + 1}{rank}"


def remove(
    run: Annotated[str, typer.Argument(help="The run's name or id, or one of its folders.")],
    yes: Annotated[bool, typer.Option("--yes", help="Do not ask for confirmation.")] = False,
) -> None:
    """Delete all of a stopped run's folders on this machine.

    It asks first if that would delete the owner's key, or a model that was not exported. To remove a member from a
    group, use `group remove`.
    """
    from geo_diloco.common.observability import printable, size_text
    from geo_diloco.groups.folder import held_runs, release_run
    from geo_diloco.node.folder.rundir import RunDir, read_manifest
    from geo_diloco.node.processes.login import LoginEntry
    from geo_diloco.tools.admin.runs import check_stopped, find_run, local_runs, remove_run

    if os.path.isfile(os.path.join(run, "manifest.json")):
        wanted = read_manifest(RunDir(Path(run))).run_id()
        found = next(each for each in local_runs(Path(run)) if each.run == wanted)
    else:
        found = find_run(run, prefer_running=False)
    check_stopped(found)
    what = f"run {found.run[:8]} ({printable(found.name)}, {size_text(found.summary()['bytes'])})"
    has_key = any(each.role == "founder" for each in found.folders)
    losses = found.losses()
    if found.run in held_runs():
        losses.append("the only way to collect the model or the work that a member of its group holds")
    if losses and not yes:
        warning = f"removing {what} deletes {', and '.join(losses)}"
        if sys.stdin is None or not sys.stdin.isatty():
            raise ConfigError(f"{warning}; to go on, run `geo-diloco remove {found.run[:12]} --yes`")
        if not typer.confirm(f"{warning[0].upper()}{warning[1:]}. Remove it?"):
            answer("nothing was removed")
            return
    LoginEntry.of_run(found.run).remove()
    kept = [f"{path} stays, because it holds other files" for path in remove_run(found)]
    if has_key:  # without it, nothing can be collected
        release_run(found.run)
    answer("\n".join([f"removed {what}", *kept]))
