"""Replay a tape on fresh state machines and compare their effects with the recorded ones."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import islice
from pathlib import Path
from typing import NamedTuple

from geo_diloco.errors import TapeError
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
    """Events after a gap in their process. Only their format and checksums were verified."""


class _Compared(NamedTuple):
    record: TapeEvent
    effects: list[Effect]
    difference: str | None


Watch = Callable[[TapeBoot, TapeEvent, Sequence[Effect]], str | None]
"""A callback for each record and its effects, in order. It ends the replay by returning a description of a mismatch."""


def replay(path: Path, *, watch: Watch | None = None) -> ReplayResult:
    """Feed a tape to fresh cores, one per boot; stop at the first record whose effects differ. Raises TapeError."""
    result = ReplayResult()
    for part in read_tape(path):
        result.gaps += part.follows_gap
        if part.first_event:
            result.events_not_replayed += len(part.events)
            if changed := next(filter(_checksum_error, part.events), None):
                result.divergence = f"{_location(changed)}: {_checksum_error(changed)}"
                return result
            continue
        result.num_boots += 1
        for record, effects, difference in _compare_boot(part):
            result.num_events += 1
            result.num_effects += len(effects)
            difference = _checksum_error(record) or difference
            if difference is None and watch is not None:
                difference = watch(part, record, effects)
            if difference is not None:
                result.divergence = f"{_location(record)}: {difference}"
                return result
    if not result.num_boots and not result.gaps:
        raise TapeError(f"{path}: the file contains no tape records")
    return result


def _compare_boot(part: TapeBoot) -> Iterator[_Compared]:
    """Yield each event with its effects and their difference from the tape.

    The last bit of a released peer's sums depended on its Python, which a tape does not name. So the other way of
    adding is tried at a difference, and it is kept if it reproduces all events so far.
    """
    for index, compared in enumerate(_compare(part, compensates=False)):
        if compared.difference is not None:
            other = _compare(part, compensates=True)
            agrees_before = all(each.difference is None for each in islice(other, index))
            if agrees_before and (again := next(other)).difference is None:
                yield again
                yield from other
                return
        yield compared


def _compare(part: TapeBoot, *, compensates: bool) -> Iterator[_Compared]:
    rules = replace(part.boot.rules, compensates_sums=compensates)
    core = replace(part.boot, rules=rules).fresh_core()
    for record, effects in replay_boot(part, core):
        yield _Compared(record, effects, _difference(part, record, effects))


def _location(record: TapeEvent) -> str:
    return f"{record.file}:{record.line}: {type(record.event).__name__}".removeprefix(":")


def replay_boot(part: TapeBoot, core: PeerMachine | None = None) -> Iterator[tuple[TapeEvent, list[Effect]]]:
    """Yield each recorded event with the effects that it causes in `core`, by default a fresh one.

    Raises TapeError, naming the line, if the core fails on an event or ends in an inconsistent state.
    """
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
    replayed = effects_hash(effects, part.boot.version) if effects else None
    if replayed == record.effects or (record.effects is None and record is part.events[-1]):
        return None
    names = ", ".join(type(effect).__name__ for effect in effects) or "no effects"
    return f"the replay produced {names} (hash {replayed}), but the tape has hash {record.effects}"
