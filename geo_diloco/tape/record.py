"""Define the records of a tape, and read them from all its segments."""

from __future__ import annotations

import hashlib
import json
import os
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, BinaryIO, cast

from geo_diloco import system
from geo_diloco.common.rotation import closed_segments
from geo_diloco.errors import TapeError
from geo_diloco.manifest import CORE_REVISION, BootId, Digest, MonoMs, PeerId, RunId, RunRules
from geo_diloco.migrations.tapes import OLDEST_TAPE_VERSION, complete_boot, drop_negotiation
from geo_diloco.protocol.events import Event, StepDone
from geo_diloco.protocol.identity import HelloInfo, LocalPeer
from geo_diloco.protocol.peer import PeerMachine, Role
from geo_diloco.tape.serialization import TAPE_VERSION, build, from_json
from geo_diloco.tape.totals import TokenTotals

_READABLE_VERSIONS = range(OLDEST_TAPE_VERSION, TAPE_VERSION + 1)
LINE_BYTES_MAX = 8 * 1024 * 1024
"""The longest accepted line. Valid records are far shorter, because an entry is at most 4 MiB."""


@dataclass(frozen=True, kw_only=True)
class Boot:
    """The settings of one process start, which suffice to build the same core again."""

    peer: PeerId
    boot: BootId
    role: Role
    run: RunId
    layout_digest: Digest
    hello: HelloInfo
    rules: RunRules
    seat: LocalPeer = field(default_factory=LocalPeer)
    version: int = TAPE_VERSION

    @property
    def has_this_core(self) -> bool:
        """Whether the process ran this revision of the core, so that its events can be executed again."""
        return self.rules.revision == CORE_REVISION

    def fresh_core(self) -> PeerMachine:
        return PeerMachine(
            peer=self.peer,
            boot=self.boot,
            role=self.role,
            rules=self.rules,
            run=self.run,
            layout_digest=self.layout_digest,
            hello=self.hello,
            seat=self.seat,
        )


@dataclass
class TapeEvent:
    """A recorded event. `effects` is the hash of its effects, or None if it had none or they were not recorded."""

    line: int
    at: MonoMs
    event: Event
    effects: str | None = None
    changed_after: int | None = None
    """Set if the checksum shows that a record was modified: the number of the last line that is known to be intact."""
    file: str = ""
    """The name of the segment that `line` refers to."""


@dataclass
class TapeBoot:
    """Consecutive events of one process. Deleted segments split a process into several of these."""

    line: int
    boot: Boot
    events: list[TapeEvent] = field(default_factory=list)
    first_event: int = 0
    """How many events the process had recorded before this part. A part can be replayed only if this is 0."""
    follows_gap: bool = False
    """Whether records directly before this part are missing."""
    totals: TokenTotals | None = None
    """The last totals recorded in this part, advanced to its last step."""


def inputs_hash() -> hashlib.blake2s:
    """Return the checksum over the lines since a `boot` or `segment` record. It also covers events without effects."""
    return hashlib.blake2s(digest_size=8)


def read_tape(path: Path) -> Iterator[TapeBoot]:
    """Yield the parts of a tape and its closed segments, oldest first.

    The last line of a process may be torn, and is then ignored. Any other damage raises TapeError.
    """
    parser = _TapeParser()
    try:
        with ExitStack() as stack:
            for file, follows_gap in _open_segments(path, stack):
                yield from parser.read(file, follows_gap=follows_gap)
    except OSError as exc:
        raise TapeError(f"can't read the tape {path}: {exc.strerror or exc}") from exc
    if parser.part is not None:
        yield parser.part


def predates_rotation(path: Path) -> bool:
    """Return whether the tape was begun in tape version 3, whose folders keep their whole history."""
    with suppress(FileNotFoundError), closed_segments(path).get(1, path).open("rb") as file:
        return (parse_line(file.readline(LINE_BYTES_MAX)) or {}).get("version") == 3
    return False


def _open_segments(path: Path, stack: ExitStack) -> list[tuple[BinaryIO, bool]]:
    """Open all files of a tape before any is read, because a running peer may rotate them.

    Return each file with whether the segment before it is missing.
    """
    try:
        active = stack.enter_context(system.open_file(path))
    except FileNotFoundError:
        if not closed_segments(path):
            raise
        active = None
    files: list[tuple[BinaryIO, bool]] = []
    previous = 0
    for number, segment in closed_segments(path).items():
        with suppress(FileNotFoundError):
            file = stack.enter_context(system.open_file(segment))
            files.append((file, number != previous + 1))
            previous = number
            if active is not None and os.path.sameopenfile(file.fileno(), active.fileno()):
                return files
    return files if active is None else [*files, (active, False)]


class _TapeParser:
    """Groups records into parts and verifies their checksums."""

    def __init__(self) -> None:
        self.part: TapeBoot | None = None
        self._inputs = inputs_hash()
        self._verified = 0
        """The last line of the current file that a checksum has confirmed."""

    def read(self, file: BinaryIO, *, follows_gap: bool) -> Iterator[TapeBoot]:
        """Yield the parts that end in this file."""
        name = Path(file.name).name
        torn: int | None = None
        is_cut = False
        for line, data in _lines(file, name):
            record = parse_line(data)
            if record is None:
                if torn is not None or self.part is None:
                    raise TapeError(f"{name}:{torn or line}: not a JSON record")
                torn, is_cut = line, not data.endswith(b"\n")
                continue
            kind = record.pop("kind", None)
            if torn is not None and kind != "boot":
                raise TapeError(f"{name}:{torn}: not a JSON record")
            torn, previous = None, self.part
            if kind == "boot":
                self.part = TapeBoot(line, _boot_from_record(record, f"{name}:{line}"), follows_gap=follows_gap)
            elif kind == "segment":
                self._add_segment(record, name, line)
            else:
                self._add_record(kind, record, name, line)
            if kind in ("boot", "segment"):
                self._inputs, self._verified, follows_gap = inputs_hash(), line - 1, False
            if previous is not None and previous is not self.part:
                yield previous
            self._inputs.update(data)
        if torn is not None and not is_cut:
            raise TapeError(f"{name}:{torn}: not a JSON record")

    def _add_segment(self, record: dict[str, Any], name: str, line: int) -> None:
        num_events, inputs = record.pop("events", None), record.pop("inputs", None)
        if type(num_events) is not int or num_events < 0:
            raise TapeError(f"{name}:{line}: `events` must be a non-negative integer, not {num_events!r}")
        boot, part = _boot_from_record(record, f"{name}:{line}"), self.part
        if part is None or part.boot != boot or part.first_event + len(part.events) != num_events:
            self.part = TapeBoot(line, boot, first_event=num_events, follows_gap=True)
        elif part.events and inputs != self._inputs.hexdigest():
            part.events[-1].changed_after = self._verified

    def _add_record(self, kind: object, record: dict[str, Any], name: str, line: int) -> None:
        part, where = self.part, f"{name}:{line}"
        if part is None:
            raise TapeError(f"{where}: a tape must begin with a boot record, not {kind!r}")
        if kind == "event":
            at = record.pop("t", None)
            if type(at) is not int:
                raise TapeError(f"{where}: `t` must be an integer number of milliseconds, not {at!r}")
            if not part.boot.has_this_core:
                drop_negotiation(record)
            event = cast(Event, from_json(record, where=where))
            part.events.append(TapeEvent(line, MonoMs(at), event, file=name))
            if isinstance(event, StepDone) and part.totals is not None:
                part.totals.advance(event)
        elif kind == "effects" and part.events and isinstance(record.get("hash"), str):
            part.events[-1].effects = record["hash"]
            if record.get("inputs") == self._inputs.hexdigest():
                self._verified = line
            else:
                part.events[-1].changed_after = self._verified
        elif kind == "totals":
            part.totals = build(TokenTotals, record, where)
        else:
            raise TapeError(f"{where}: unexpected record {kind!r}")


def _lines(file: BinaryIO, name: str) -> Iterator[tuple[int, bytes]]:
    number = 0
    while data := file.readline(LINE_BYTES_MAX + 1):
        number += 1
        if len(data) > LINE_BYTES_MAX:
            raise TapeError(f"{name}:{number}: the line is longer than {LINE_BYTES_MAX} bytes")
        if data.strip():
            yield number, data


def parse_line(data: bytes) -> dict[str, Any] | None:
    try:
        record = json.loads(data)
    except ValueError, RecursionError:
        return None
    return record if isinstance(record, dict) else None


def _boot_from_record(record: dict[str, Any], where: str) -> Boot:
    if (version := record.get("version")) not in _READABLE_VERSIONS:
        raise TapeError(f"{where}: tape version {version!r} is not supported; this program reads 3 to {TAPE_VERSION}")
    complete_boot(record)
    try:
        return cast(Boot, build(Boot, record, where))
    except TapeError as exc:
        raise TapeError(f"{exc}; read the tape with the version of geo_diloco that wrote it") from exc
