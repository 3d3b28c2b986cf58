"""Keep whose each machine is, and whose names are hidden. Only founders and standbys have these files."""

from __future__ import annotations

import json
import secrets
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path

from geo_diloco import system
from geo_diloco.errors import RemoteProtocolError
from geo_diloco.manifest import PeerId
from geo_diloco.runtime.storage.disk import atomic_write
from geo_diloco.runtime.wire.credit import (
    EXCHANGE_BYTES_MAX,
    OWNERS_PER_EXCHANGE,
    HiddenNames,
    MachineOwner,
    PeopleExchange,
)

PEOPLE_FILE = "people.jsonl"
HIDDEN_FILE = "hidden-names"


class OwnerLog:
    """Each machine's newest owner, and the order of the changes, from which the file and other servers read on."""

    def __init__(self, folder: Path) -> None:
        self._path = folder / PEOPLE_FILE
        self.by_machine: dict[str, MachineOwner] = {}
        self.name = secrets.token_hex(8)
        self._changes: list[MachineOwner] = []
        self._num_saved: int | None = 0
        """How many changes the file holds, or None if it must be rewritten."""
        with suppress(FileNotFoundError):
            data = system.read_file(self._path)
            for owner in owners_in(data.splitlines()):
                self.put(owner)
            self._num_saved = None if self._num_saved is None else len(self._changes)

    def put(self, owner: MachineOwner) -> bool:
        """Return whether `owner` was newer than the machine's. All servers break a tie in the same way."""
        old = self.by_machine.get(owner.machine)
        if old is not None and (old.since_ms, old) >= (owner.since_ms, owner):
            return False
        self.by_machine[owner.machine] = owner
        self._changes.append(owner)
        if len(self._changes) > 2 * len(self.by_machine) + OWNERS_PER_EXCHANGE:
            self._changes = list(self.by_machine.values())
            self.name = secrets.token_hex(8)
            self._num_saved = None
        return True

    def read(self, name: str, position: int) -> tuple[list[MachineOwner], int]:
        """Return some changes from a position in the log of that name on, and the position after them."""
        start = min(position, len(self._changes)) if name == self.name else 0
        owners = self._changes[start : start + OWNERS_PER_EXCHANGE]
        return owners, start + len(owners)

    def take_write(self) -> Callable[[], None] | None:
        """Return the write that brings the file up to date, for another thread. Call `write_failed` if it raises."""
        start = self._num_saved
        self._num_saved = len(self._changes)
        if start == len(self._changes):
            return None
        return partial(self._write, self._changes[start:], appends=bool(start))

    def write_failed(self) -> None:
        self._num_saved = None

    def _write(self, owners: list[MachineOwner], *, appends: bool) -> None:
        if not appends:
            atomic_write(self._path, owners_text(owners).encode())
            return
        with self._path.open("ab") as file:
            file.write(owners_text(owners).encode())
            file.flush()
            system.sync(file.fileno())


def owners_text(owners: Iterable[MachineOwner]) -> str:
    """Each line begins with its line break, so that a write after a torn one loses nothing."""
    return "".join(f"\n{json.dumps(each, separators=(',', ':'))}" for each in owners)


def owners_in(lines: Iterable[bytes]) -> Iterator[MachineOwner]:
    """Skip damaged lines. Other servers supply those again."""
    for line in lines:
        with suppress(RemoteProtocolError):
            yield from PeopleExchange.parse(b'{"owners":[%b]}' % line).owners


class HiddenStore:
    """Holds the newest list of hidden names. The owner's command writes the founder's file, even while it runs."""

    def __init__(self, folder: Path, *, run: str, owner: PeerId) -> None:
        self._path = folder / HIDDEN_FILE
        self._run = run
        self._owner = owner
        self.serial = 0
        self.ids: frozenset[str] = frozenset()
        self.signed = ""
        self._reload()

    def offer(self, signed: str) -> None:
        """Adopt a list if it is newer. Raises RemoteProtocolError unless it is empty or the owner has signed it."""
        if signed in ("", self.signed):
            return
        offered = HiddenNames.verified(signed, run=self._run, owner=self._owner)
        if offered.serial > self.serial:
            self.serial = offered.serial
            self.ids = frozenset(offered.ids)
            self.signed = signed

    def sync(self) -> None:
        """Adopt the file's list if it is newer, and else write this one. Raises OSError."""
        if self._reload() != self.signed and self.signed:
            atomic_write(self._path, self.signed.encode())

    def _reload(self) -> str:
        with suppress(FileNotFoundError, UnicodeDecodeError, RemoteProtocolError):
            saved = system.read_file(self._path, EXCHANGE_BYTES_MAX).decode()
            self.offer(saved)
            return saved
        return ""
