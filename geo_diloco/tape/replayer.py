"""Replay a tape on fresh state machines and compare their effects with the recorded ones."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from geo_diloco.errors import TapeError
from geo_diloco.migrations.tapes import replaying_release
from geo_diloco.protocol.effects import Effect
from geo_diloco.protocol.peer import PeerMachine
from geo_diloco.tape.record import TapeBoot, TapeEvent, read_tape
from geo_diloco.tape.serialization import effects_hash


@dataclass
class ReplayResult:
    """The result of a replay. `divergence` describes the first record that differs, if any."""

    num_boots: int = 0
    num_events: int = 0
    num_effects: int = 0
    updates_checked: int = 0
    """The updates that were applied again. `tools/admin/replay.py` fills in this count and the next two."""
    merges_redone: int = 0
    """This peer's commits whose merge was repeated with identical results."""
    merges_missing: int = 0
    """This peer's commits whose merge could not be repeated, because their contributions are not stored."""
    divergence: str | None = None
    gaps: int = 0
    """Places where records are missing, because segments were deleted or the disk stayed full."""
    events_not_replayed: int = 0
    """Events after a gap in their process, or of another revision. Only their format and checksums were verified."""
    events_of_other_revisions: int = 0
    """Those of `events_not_replayed` that another revision of the core recorded."""
    replay_with: str | None = None
    """A release that can replay those."""


Watch = Callable[[TapeBoot, TapeEvent, Sequence[Effect]], str | None]
"""A callback for each record and its effects, in order. It ends the replay by returning a description of a mismatch."""


def replay(path: Path, *, watch: Watch | None = None) -> ReplayResult:
    """Feed a tape to fresh cores, one per boot; stop at the first record whose effects differ. Raises TapeError."""
    result = ReplayResult()
    for part in read_tape(path):
        result.gaps += part.follows_gap
        if not part.boot.has_this_core:
            result.events_of_other_revisions += len(part.events)
            result.replay_with = replaying_release(part.boot.rules.revision)
        if part.first_event or not part.boot.has_this_core:
            result.events_not_replayed += len(part.events)
            if changed := next(filter(_checksum_error, part.events), None):
                result.divergence = f"{_location(changed)}: {_checksum_error(changed)}"
                return result
            continue
        result.num_boots += 1
        for record, effects in replay_boot(part):
            result.num_events += 1
            result.num_effects += len(effects)
            difference = _checksum_error(record) or _difference(part, record, effects)
            if difference is None and watch is not None:
                difference = watch(part, record, effects)
            if difference is not None:
                result.divergence = f"{_location(record)}: {difference}"
                return result
    if not (result.num_boots or result.gaps or result.replay_with):
        raise TapeError(f"{path}: the file contains no tape records")
    return result


def _location(record: TapeEvent) -> str:
    return f"{record.file}:{record.line}: {type(record.event).__name__}".removeprefix(":")


def replay_boot(part: TapeBoot, core: PeerMachine | None = None) -> Iterator[tuple[TapeEvent, list[Effect]]]:
    """Yield each recorded event with the effects that it causes in `core`, by default a fresh one.

    Raises TapeError if another revision recorded them, or if the core fails on an event or ends up inconsistent.
    """
    if not part.boot.has_this_core:
        release = replaying_release(part.boot.rules.revision)
        raise TapeError(f"another revision of the core recorded these events; replay them with {release}")
    core = core or part.boot.fresh_core()
    for record in part.events:
        try:
            effects = core.handle(record.event, record.at)
        except Exception as exc:  # the core trusts its events, but a tape may have been edited
            raise TapeError(f"{_location(record)}: the core failed on this event: {_describe_error(exc)}") from exc
        yield record, effects
    try:
        core.check_invariants()
    except Exception as exc:
        last = _location(part.events[-1]) if part.events else part.line
        raise TapeError(f"{last}: the core's state is inconsistent after this record: {_describe_error(exc)}") from exc


def _describe_error(exc: Exception) -> str:
    return f"{type(exc).__name__} {' '.join(str(exc).split())[:200]}".strip()


def _checksum_error(record: TapeEvent) -> str | None:
    after = record.changed_after
    return None if after is None else f"checksum mismatch: a record after line {after} was modified"


def _difference(part: TapeBoot, record: TapeEvent, effects: list[Effect]) -> str | None:
    replayed = effects_hash(effects) if effects else None
    if replayed == record.effects or (record.effects is None and record is part.events[-1]):
        return None
    names = ", ".join(type(effect).__name__ for effect in effects) or "no effects"
    return f"the replay produced {names} (hash {replayed}), but the tape has hash {record.effects}"
