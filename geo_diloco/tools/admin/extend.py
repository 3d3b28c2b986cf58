"""Reopen a finished run with a new stop rule.

The finished run has no syncer, and its electors may be gone. So the owner's next start appends a reform that makes the
founder the only elector and carries the amendment. This module checks the request and leaves it in the folder.
After a cooldown, the amendment also names the snapshot that the founder then restores.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple, NoReturn

from geo_diloco import system
from geo_diloco.common.wording import text_of
from geo_diloco.errors import ConfigError, RunDirError
from geo_diloco.manifest import RunManifest, RunRules, StopSpec
from geo_diloco.node.control.commands import send_command
from geo_diloco.node.folder.extension import Extension, write_extension
from geo_diloco.node.folder.finished import whole_ledger
from geo_diloco.node.folder.rundir import RunDir, disk_failures, hold, is_held, read_manifest, wait_until_free
from geo_diloco.protocol.amendments import (
    SECTIONS,
    Changes,
    Stretch,
    newest_number,
    rules_after,
    rules_at,
    stretch_of,
    why_not_data,
)
from geo_diloco.protocol.chain.ledger import Ledger
from geo_diloco.runtime.storage.archive import SnapshotArchive
from geo_diloco.runtime.storage.chain import read_log, winning_chain
from geo_diloco.runtime.wire.status import rule_infos
from geo_diloco.tools.admin.amend import Proposal, parse_proposal

LEAVE_S = 600.0


class _Plan(NamedTuple):
    extension: Extension
    rules: RunRules
    warnings: Sequence[str]
    ledger: Ledger


def refuse_unasked(warning: str) -> NoReturn:
    """Stand in for the `confirm` of a caller that gave none."""
    raise ConfigError(
        f"{warning}. Nobody could be asked, so nothing was changed",
        remedy="to accept that, pass `confirm=lambda warning: True`",
    )


def extend(
    run_dir: Path | str, settings: Sequence[str], *, confirm: Callable[[str], bool] = refuse_unasked
) -> StopSpec:
    """Reopen a finished run with a higher limit, so that `found` or `geo-diloco start` continues it.

    If the founder is still running, it is asked to leave first. The finished model is kept as a snapshot. A run that
    ended with a cooldown goes on from the snapshot that was kept before it, at the full rate.

    Args:
        run_dir: The founder's folder.
        settings: The changes, each as `NAME=VALUE`, as for `amend`. At least one must raise `tokens`, `minutes` or
            `commits`. Limits are totals since the start of the run. If the manifest has no stop rule, they may be left
            out, and the run then has no limit again.
        confirm: Called with a warning, such as that the folder lacks the snapshot from before a cooldown. The run is
            extended only if it returns True. By default such an extension is refused.

    Returns:
        The new stop rule.

    Raises:
        ConfigError: The run is not finished, a setting can't be amended, no limit is raised, or `confirm` declined.
        ManifestError: A value is not allowed for this run.
        ResourceError: There is no room for the requested snapshots, or for a finished model that has not been
            exported on this machine.
        RunDirError: The folder is not the founder's, is damaged, or is still in use.
    """
    from geo_diloco.tools.admin.final_model import check_room_ahead, secure_final_model

    folder = RunDir(Path(run_dir))
    manifest, quoted = read_manifest(folder), system.quote(str(folder.root))
    if not folder.key.exists():
        raise RunDirError(
            f"{folder.root} is not the founder's folder, which `extend` needs. To begin a new run from this one's "
            f"model: geo-diloco init --from {quoted} --data FILE"
        )
    plan = _plan(folder, manifest, settings)  # validate before stopping the founder
    check_room_ahead(folder, plan.ledger, plan.rules)
    if not all(map(confirm, plan.warnings)):
        raise ConfigError("nothing was changed")
    if is_held(folder.root):
        with suppress(RunDirError):  # already leaving, or run by a script, which `hold` reports
            send_command("leave", str(folder.root), wait_s=LEAVE_S)
            wait_until_free([folder.root], LEAVE_S, lambda: None)
    held = hold(folder.root)
    try:
        plan = _plan(folder, manifest, settings)
        secure_final_model(folder, plan.ledger)
        with disk_failures(folder.root):
            write_extension(folder, plan.extension)
    finally:
        held.release()
    return plan.rules.stop


def _plan(folder: RunDir, manifest: RunManifest, settings: Sequence[str]) -> _Plan:
    chain, quoted = winning_chain(read_log(folder.chain)), system.quote(str(folder.root))
    ledger = whole_ledger(manifest.run_id(), folder, chain) if chain else None
    given = system.command_line(part for each in settings for part in ("--set", each))
    if ledger is None or ledger.finished is None:
        resume = "" if is_held(folder.root) else f"resume it with `geo-diloco start {quoted}`, and "
        raise ConfigError(
            f"{folder.root} does not record that the run finished. If it is unfinished, {resume}change it with "
            f"`geo-diloco amend {quoted} {given}`. If it finished without its founder, begin a new run with "
            "`geo-diloco init --from FOLDER --data FILE`, from the folder of a peer that saw the end"
        )
    rules = rules_at(manifest.rules(), ledger.amended, ledger.plan if manifest.script else None)
    changes = Changes()
    warnings: list[str] = []
    if settings:
        proposal = parse_proposal(settings, rule_infos(rules, ledger.amended), manifest, folder.root)
        changes = proposal.changes
        warnings += proposal.warnings
    if why_not := why_not_data(changes, rules, ledger.amended):
        raise ConfigError(f"--set: {text_of(why_not)}")
    used = _amounts_used(ledger, rules.stop)
    example = f"geo-diloco extend {quoted} --set tokens={2 * max(1, ledger.tokens_total())}"
    limits = {name: value for name, value in changes.given().items() if name in SECTIONS["stop"]}
    for name, value in limits.items():
        if 0 < value <= used[name]:
            raise ConfigError(
                f"--set {name}={value:g}: limits are totals, and the run has {used[name]:,g}; try `{example}`"
            )
    if not limits and manifest.stop == StopSpec() and manifest.script is None:
        changes = replace(changes, tokens=0)
    elif not limits:
        raise ConfigError(f"give a new limit of tokens, minutes or commits, such as `{example}`")
    changes = _without_reached_limits(changes, rules.stop, used)
    if rules.cooldown.cooldown_from:
        reopening = _before_cooldown(changes, folder, rules, ledger)
        changes = reopening.changes
        warnings += reopening.warnings
    extended = rules_after(rules, changes)
    stop = extended.stop
    share = max((used[name] / limit for name in used if (limit := getattr(stop, name))), default=0.0)
    first_share = ledger.leases.frontier if changes.weights else 0
    extension = Extension(newest_number(ledger.amended) + 1, changes, Stretch(progress=share, share=share), first_share)
    return _Plan(extension, extended, warnings, ledger)


def _before_cooldown(changes: Changes, folder: RunDir, rules: RunRules, ledger: Ledger) -> Proposal:
    """Add the end of the cooldown and the return to its snapshot. By default, standbys keep the cooled model too."""
    changes = replace(changes, cooldown_from=0, keep_at=changes.keep_at or ledger.tokens_total())
    snapshot = SnapshotArchive(folder.snapshots).kept_for(rules.cooldown.cooldown_from)
    if snapshot is not None:
        return Proposal(replace(changes, restore=snapshot.commit))
    warning = (
        f"{folder.root} lacks the snapshot from before the cooldown, so the run would go on from the cooled model. If "
        "`geo-diloco snapshots` lists it on a standby, you can then go back with `geo-diloco rollback` there"
    )
    return Proposal(changes, [warning])


def _amounts_used(ledger: Ledger, stop: StopSpec) -> dict[str, float]:
    """Return how much of each limit is used. Minutes are known only if the run had a limit on them."""
    minutes = stop.minutes * stretch_of(ledger.amended).share_at(ledger.progress)
    return {"tokens": ledger.tokens_total(), "commits": ledger.num_commits, "minutes": minutes}


def _without_reached_limits(changes: Changes, stop: StopSpec, used: dict[str, float]) -> Changes:
    """Remove old limits that would end the run again at once. A limit on minutes is always removed, because the chain
    does not show whether it was reached.
    """
    is_reached = {
        name: getattr(stop, name) and (name == "minutes" or getattr(stop, name) <= used[name]) for name in used
    }
    dropped: dict[str, Any] = {name: 0 for name in used if is_reached[name] and getattr(changes, name) is None}
    return replace(changes, **dropped)
