"""Change a live run's rules: turn `--set NAME=VALUE` into a signed amendment and wait until it is durable.

The order is signed once and resent to each new syncer. Its number ensures that it applies only once.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from geo_diloco import system
from geo_diloco.common.wording import text_of
from geo_diloco.config import changed_manifest
from geo_diloco.config.quantities import num_tokens
from geo_diloco.config.validation import named as printable
from geo_diloco.errors import ConfigError, RefusedError, RemoteProtocolError, TransferError
from geo_diloco.manifest import BranchId, CodecSpec, RunManifest
from geo_diloco.manifest.codec_defaults import SPARSE_DOWN, SPARSE_UP, with_codec_defaults
from geo_diloco.manifest.codecs import DENSITY_MAX, DENSITY_MIN
from geo_diloco.node.folder.finished import ended_status
from geo_diloco.node.folder.rundir import RunDir
from geo_diloco.node.search import POLL_S
from geo_diloco.protocol.amendments import (
    AMENDABLE,
    CODECS,
    SECTIONS,
    AmendmentOrder,
    Changes,
    why_not_changes,
    why_not_data,
)
from geo_diloco.protocol.reasons import Why
from geo_diloco.runtime.net.client import fetch_status
from geo_diloco.runtime.wire.signed import seal_amendment
from geo_diloco.runtime.wire.status import RuleInfo, RunStatus
from geo_diloco.tools.admin.locate import LocatedPeer
from geo_diloco.tools.admin.owner import (
    ANSWER_S,
    OwnedRun,
    VerifyingFinder,
    load_owned_run,
    open_finder,
    send_order,
    wait_syncer,
)
from geo_diloco.tools.admin.room import check_room

DURABLE_S = 120.0
"""How long to wait for an amendment to become durable, allowing for a handover or an election."""
TOKEN_COUNTS = ("tokens", "keep_every", "keep_at")
SETTINGS = tuple(name for name in AMENDABLE if name not in SECTIONS["cooldown"])
"""What `--set` takes."""
SWITCHES = {"on": True, "true": True, "off": False, "false": False}


def amend(
    where: str,
    settings: Sequence[str],
    *,
    key: Path | None = None,
    contacts: Sequence[str] = (),
    wait: bool = True,
    limit_s: float | None = None,
    confirm: Callable[[str], bool] | None = None,
) -> dict[str, Any]:
    """Change settings of a running run, such as its stop rule, batch or mixture.

    Args:
        where: The folder of a founder or standby, or the run's invite.
        settings: The changes, each as `NAME=VALUE`, for example `["quorum=2", "minutes=90"]`.
        key: The owner's `key.pem`. Defaults to the one in the folder, and is required with an invite.
        contacts: Addresses of peers, as `HOST:PORT`, to try if no bootstrap answers.
        wait: Whether to wait until a majority of the electors has stored the amendment.
        limit_s: How long to search for the syncer, in seconds. The default is two leases, and at least 30.
        confirm: Never called, since an amendment needs no confirmation.

    Returns:
        A dict with the amendment's `number`, the names of the changed settings (`given`), the `rules` now in force
        (None without `wait`), and `warnings` about effects that may be unintended.

    Raises:
        ConfigError: A setting can't be amended, the key is not the owner's, or the run is finished.
        ManifestError: A value is not allowed for this run.
        ResourceError: A server has no room for the snapshots that `keep_every` or `keep_at` asks for.
        InviteError: `where` is neither a folder nor a valid invite.
        RunDirError: The folder has no readable invite.
        DirectoryError: No syncer was found within `limit_s`.
        RefusedError: Another amendment took effect instead, or the run finished first.
        TransferError: The amendment was not delivered or not confirmed in time. It may still take effect.
    """
    run = load_owned_run(where, key, contacts)
    _parse_settings(settings)
    if ended := recorded_end(run):
        raise _finished_error(run, ended, settings)

    def propose(status: RunStatus, manifest: RunManifest) -> Proposal:
        if status.finished:
            raise _finished_error(run, status, settings)
        return parse_proposal(settings, status.rules, manifest, run.folder)

    return send_amendment(run, propose, wait=wait, limit_s=limit_s)


class Proposal(NamedTuple):
    changes: Changes
    warnings: Sequence[str] = ()
    needs_room: bool = False
    """Whether every server must have room for the snapshots that it asks for."""


Propose = Callable[[RunStatus, RunManifest], Proposal]
"""Chooses an amendment for the syncer's status."""


def send_amendment(run: OwnedRun, propose: Propose, *, wait: bool, limit_s: float | None) -> dict[str, Any]:
    """Do what `amend` does, with the changes that `propose` returns."""
    return asyncio.run(_send(run, propose, wait=wait, limit_s=limit_s))


async def _send(run: OwnedRun, propose: Propose, *, wait: bool, limit_s: float | None) -> dict[str, Any]:
    async with open_finder(run, is_lazy=True) as finder:
        syncer = await wait_syncer(finder, limit_s=limit_s)
        finder.check_owner(run.identity)
        status = await _newest_status(finder, syncer)
        changes, cautions, needs_room = propose(status, finder.manifest)
        if needs_room:
            cautions = [*cautions, *await check_room(finder, status, changes)]
        order = _next_order(run, status, changes)
        signed = seal_amendment(order, run.identity)
        try:
            await send_order(finder.session, syncer.url, run, "amend", signed)
        except TransferError:
            if not wait:  # otherwise `_wait_durable` sends it again
                raise
        rules = await _wait_durable(finder, run, order, signed, status.seq) if wait else None
    warnings = [*cautions, *_warnings(changes, status)]
    return {"number": order.number, "given": list(changes.given()), "rules": rules, "warnings": warnings}


async def _newest_status(finder: VerifyingFinder, syncer: LocatedPeer) -> RunStatus:
    """The search may have waited for silent peers, and a cooldown counts from the tokens in this status."""
    with contextlib.suppress(TimeoutError, TransferError, RemoteProtocolError):
        async with asyncio.timeout(finder.request_s(ANSWER_S)):
            status = finder.read_status(syncer.url, await fetch_status(finder.session, syncer.url))
        if (status.peer, status.role, status.term) == (syncer.status.peer, "syncer", syncer.status.term):
            return status
    return syncer.status


def recorded_end(run: OwnedRun) -> RunStatus | None:
    """Return the last status of a run whose folder knows that it has finished."""
    status = None if run.folder is None else ended_status(run.run, [RunDir(run.folder)])
    return status if status is not None and status.end_is_durable else None


def _finished_error(run: OwnedRun, status: RunStatus, settings: Sequence[str]) -> ConfigError:
    """Return the error for a finished run, which suggests the equivalent `extend` command."""
    has_limit = any(name in SECTIONS["stop"] for name, _ in _parse_settings(settings))
    given = [*settings, *([] if has_limit else [f"tokens={2 * max(1, status.tokens_total)}"])]
    is_founders = run.folder is not None and RunDir(run.folder).key.exists()
    command = ["geo-diloco", "extend", str(run.folder) if is_founders else "FOUNDER_DIR"]
    return ConfigError(
        f"the run is finished ({status.finish_reason}) and can't be amended any more; reopen it with "
        f"`{system.command_line(command + [part for each in given for part in ('--set', each)])}`"
    )


# ---- parsing -----------------------------------------------------------------------------------------------------


def _parse_settings(settings: Sequence[str]) -> list[tuple[str, str]]:
    """Split the settings into names and values. Raises ConfigError if there are none or a name repeats."""
    wanted = [_parse_setting(each) for each in settings]
    if not wanted:
        raise ConfigError(f"nothing to amend: give --set NAME=VALUE; what can be amended is {', '.join(SETTINGS)}")
    names = [name for name, _ in wanted]
    if repeated := next((name for name in names if names.count(name) > 1), ""):
        raise ConfigError(f"--set {repeated}: given {names.count(repeated)} times; set it only once")
    return wanted


def _parse_setting(setting: str) -> tuple[str, str]:
    """Split `NAME=VALUE`, accepting the name with its section (`sync.quorum`) or without it."""
    name, equals, text = setting.partition("=")
    sections = {f"{section}.{each}": each for section, names in SECTIONS.items() for each in names}
    sections |= {name.replace("_", ".", 1): name for name in CODECS}
    name = sections.get(name.strip(), name.strip())
    if name not in SETTINGS or not equals:
        raise ConfigError(f"--set {printable(setting)}: only {', '.join(SETTINGS)} can be amended, as NAME=VALUE")
    return name, text.strip()


def parse_proposal(
    settings: Sequence[str], rules: Mapping[str, RuleInfo], manifest: RunManifest, folder: Path | None
) -> Proposal:
    """Check `NAME=VALUE` settings as if the manifest had been written so. Raises ConfigError or ManifestError.

    `folder` is that of a peer, which lists the run's files.
    """
    texts = dict(_parse_settings(settings))
    values = {name: _parse_value(name, text, rules) for name, text in texts.items() if name != "exclude"}
    if manifest.script is not None and "learning_rate" in values:
        raise ConfigError(f"--set learning_rate: {text_of(Why.SCRIPT_SETS_RATE())}")
    keys = [name for name in SETTINGS if name not in ("weights", "exclude")]
    in_force = {name: _parse_value(name, _format_value(rules[name].value), rules) for name in keys}
    known = {name: values.get(name, in_force[name]) for name in keys}
    sections = {section: {name: known[name] for name in names if name in known} for section, names in SECTIONS.items()}
    del sections["cooldown"]
    codecs = {name: _codec_json(value) for name, value in known.items() if name in CODECS}
    changed = changed_manifest(manifest, sections | codecs, source="--set")
    warnings: list[str] = []
    if "exclude" in texts:
        values["exclude"], warnings = _excluded(texts["exclude"], str(rules["exclude"].value), manifest, folder)
    changes = Changes(**(_dependent_changes(changed, in_force["codec_up"]) | values))
    # The wire format has narrower limits than a manifest.
    if why_not := why_not_changes(changes) or why_not_data(changes, manifest.rules(), ()):
        raise ConfigError(f"--set: {text_of(why_not)}")
    return Proposal(changes, warnings, needs_room=True)


def _excluded(
    text: str, in_force: str, manifest: RunManifest, folder: Path | None
) -> tuple[tuple[str, ...], list[str]]:
    """Return the excluded files with those in `text` added, and any warnings. `none` takes all files back."""
    if text == "none":
        return (), []
    from geo_diloco.tools.admin.exclusion import RunFiles  # imports torch

    files = RunFiles(manifest, folder)
    names = tuple(dict.fromkeys([*filter(None, in_force.split(",")), *files.resolve(text)]))
    return names, files.check(names)


def _dependent_changes(changed: RunManifest, old_codec: CodecSpec) -> dict[str, Any]:
    """Return new values for the settings that were at the old upload codec's defaults: the new codec's defaults."""
    fitted = with_codec_defaults(dataclasses.replace(changed, codec_up=old_codec), changed, {"codec.up.density"})
    implied: dict[str, Any] = {}
    if fitted.outer != changed.outer:
        implied["eta"] = fitted.outer.eta
    if fitted.codec_up_choices != changed.codec_up_choices:
        implied["codec_up_choices"] = fitted.codec_up_choices
    return implied


def _codec_json(value: CodecSpec | tuple[CodecSpec, ...]) -> Any:
    return [dataclasses.asdict(each) for each in value] if isinstance(value, tuple) else dataclasses.asdict(value)


def _format_value(value: object) -> str:
    return {True: "on", False: "off"}[value] if isinstance(value, bool) else str(value)


def _parse_value(name: str, text: str, rules: Mapping[str, RuleInfo]) -> Any:
    kind = AMENDABLE[name].kind
    try:
        if kind is bool:
            return SWITCHES[text.lower()]
        if name in TOKEN_COUNTS and not text.lstrip("-").isdecimal():
            return num_tokens(text)
        if name == "weights":
            return tuple(map(float, text.split(",")))
        if name == "codec_up_choices":
            current_codec = str(rules["codec_up"].value)
            return tuple(
                _parse_codec(each.strip(), current_codec, SPARSE_UP) for each in text.split(",") if each.strip()
            )
        if name in CODECS:
            return _parse_codec(text, str(rules[name].value), SPARSE_UP if name == "codec_up" else SPARSE_DOWN)
        return kind(text)
    except (ValueError, KeyError) as exc:
        wanted = {bool: "on or off", int: "a whole number"}.get(kind, "a number")
        if name in TOKEN_COUNTS:
            wanted = "a whole number, or a count such as 500k or 2B,"
        if name == "weights":
            wanted = "a number for each source, as 3,1,"
        if name in CODECS:
            wanted = "a codec, as sparse:16 or int8:64" if name != "codec_up_choices" else "codecs, as bf16,int8:64"
        raise ConfigError(f"--set {name}={printable(text)}: {wanted} is required") from exc


def _parse_codec(text: str, current: str, sparse: CodecSpec) -> CodecSpec:
    """Parse a codec such as `int8:64` (a block size) or `sparse:16` (one value in 16).

    A missing number is taken from the `current` codec if both codecs are sparse, or neither is.
    """
    name, _, number = text.partition(":")
    if (name == "sparse") == current.startswith("sparse"):
        number = number or current.partition(":")[2]
    if name == "sparse":
        if number and not 1 / DENSITY_MAX <= float(number) <= 1 / DENSITY_MIN:
            limits = f"{1 / DENSITY_MAX:g} to {1 / DENSITY_MIN:g}"
            raise ConfigError(f"--set: {printable(text)}: sparse:N sends one value in N; choose N from {limits}")
        return CodecSpec(name="sparse", density=1 / float(number)) if number else sparse
    return CodecSpec(name=name, block=int(number or CodecSpec.block))  # type: ignore[arg-type]


def _next_order(run: OwnedRun, status: RunStatus, changes: Changes) -> AmendmentOrder:
    number = status.amended[-1].number + 1 if status.amended else 1
    return AmendmentOrder(run=run.run, branch=BranchId(status.branch), number=number, changes=changes)


def _warnings(changes: Changes, status: RunStatus) -> list[str]:
    """Return warnings about changes that are valid but probably unintended."""
    connected = sum(each.connected for each in status.learners)
    warnings = ["earlier held-out losses were measured on other sequences"] if changes.sequences else []
    if changes.quorum is None or changes.quorum <= connected:
        return warnings
    is_are = "learner is" if connected == 1 else "learners are"
    return [
        *warnings,
        f"the quorum is {changes.quorum}, but {connected} {is_are} connected: nothing is merged until more join; "
        f"--set quorum={max(1, connected)} undoes this",
    ]


# ---- confirmation ------------------------------------------------------------------------------------------------


def _has_changes(status: RunStatus, changes: Changes, after_seq: int) -> bool:
    """A folder's status lists no amendments, but says where each setting was last amended."""
    rules = [status.rules.get(name) for name in changes.given()]
    return all(rule is not None and (rule.amended_at or 0) > after_seq for rule in rules)


async def _wait_durable(
    finder: VerifyingFinder, run: OwnedRun, order: AmendmentOrder, signed: str, after_seq: int
) -> Mapping[str, Any]:
    """Wait until the amendment is durable, and return the rules in force. Resend it to any new syncer."""
    limit_s = finder.scaled(DURABLE_S)
    deadline = time.monotonic() + limit_s
    while time.monotonic() < deadline:
        if syncer := await finder.syncer():
            amended = {each.number: each.order for each in syncer.status.amended}
            if amended.get(order.number) == signed:
                return dict(syncer.raw_status["rules"])
            if max(amended, default=0) >= order.number:
                raise RefusedError(f"a different amendment {order.number} took effect first; see `geo-diloco status`")
            if syncer.status.finished:
                raise RefusedError(f"the run finished before amendment {order.number} was in force")
            with contextlib.suppress(TransferError):  # it may have the order already, or no longer be the syncer
                await send_order(finder.session, syncer.url, run, "amend", signed)
        elif (ended := recorded_end(run)) and _has_changes(ended, order.changes, after_seq):
            return {name: rule.model_dump() for name, rule in ended.rules.items()}  # a group's syncer leaves at once
        await asyncio.sleep(POLL_S)
    raise TransferError(
        f"amendment {order.number} is not durable after {limit_s:.0f} s: a majority of the electors does not answer, "
        "see `geo-diloco status`; it may still come into force"
    )
