"""The owner's folder of a group: its key, its address, its members, and what they last reported."""

from __future__ import annotations

import secrets
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from pydantic import BaseModel, TypeAdapter, ValidationError

from geo_diloco import system
from geo_diloco.common.observability import printable
from geo_diloco.config import state_root
from geo_diloco.errors import ConfigError, RunDirError
from geo_diloco.runtime.storage.disk import atomic_write
from geo_diloco.runtime.wire.group import AWAITED_MAX, GROUP_NAME, GroupInvite, MemberState, StandbyState
from geo_diloco.runtime.wire.identity import Identity

ONLINE_S = 10.0
"""A member counts as offline this long after its last check-in."""
ID_PREFIX_MIN = 6
PEERS_KEPT = 64
_LOCK_POLL_S = 0.2


class GroupAddress(BaseModel):
    """Where members find the owner. Without a relay, runs are served at the port after the group's."""

    relay: str = ""
    host: str = ""
    port: int = 0
    port_mapping: bool = False
    contacts: tuple[str, ...] = ()


class MemberRecord(BaseModel):
    name: str
    device: str = ""
    has_gpu: bool = False
    earlier_runs: int = 0
    earlier_tokens: int = 0
    run: str = ""
    """The last run that merged its work."""
    run_tokens: dict[str, int] = {}
    """By the peer ids that it had in that run."""
    peers: list[str] = []
    """The ids of its newest learners, which may have left by the time that the owner returns."""
    is_trusted: bool = False
    standby_address: str = ""
    """Where its standby last served."""

    @property
    def runs(self) -> int:
        return self.earlier_runs + bool(self.run)

    @property
    def tokens(self) -> int:
        return self.earlier_tokens + sum(self.run_tokens.values())

    def add_peer(self, peer: str) -> None:
        if peer not in self.peers:
            self.peers = [*self.peers, peer][-PEERS_KEPT:]

    def credit(self, run: str, merged: dict[str, int]) -> None:
        if run != self.run:
            self.earlier_runs = self.runs
            self.earlier_tokens = self.tokens
            self.run = run
            self.run_tokens = {}
        self.run_tokens |= merged


class GroupRecord(BaseModel):
    format: int = 1
    secret: str
    address: GroupAddress
    members: dict[str, MemberRecord] = {}
    ongoing: str = ""
    awaited: list[str] = []
    """As in `Announcement`."""

    def standby_addresses(self) -> list[str]:
        return [each.standby_address for each in self.members.values() if each.is_trusted and each.standby_address]

    def share(self, run: str) -> None:
        """Note that a member stands by for the run."""
        self.ongoing = run
        if run not in self.awaited:
            self.awaited = [*self.awaited, run][-AWAITED_MAX:]
            for each in self.members.values():
                each.standby_address = ""

    def settle(self, run: str, *, has_everything: bool) -> None:
        """Note that the run has finished, or that its owner has stopped it."""
        if self.ongoing == run:
            self.ongoing = ""
        if has_everything and run in self.awaited:
            self.awaited.remove(run)


class MemberSighting(BaseModel):
    """A member's last check-in."""

    at: float = 0.0
    state: str = MemberState.OFFLINE
    detail: str = ""
    run: str = ""
    has_seen_end: bool = False
    standby: str = StandbyState.UNABLE
    has_address: bool = False
    kept: dict[str, bool] = {}
    needs_owner: bool = False
    """Whether its release can neither vote nor follow another syncer."""

    def stands_by(self, run: str) -> bool:
        states = (StandbyState.CHANGING, StandbyState.RUNNING, StandbyState.COMPLETE)
        return self.is_online and self.run == run and self.standby in states

    @property
    def is_online(self) -> bool:
        return self.state != MemberState.OFFLINE and time.time() - self.at < ONLINE_S


_SIGHTINGS = TypeAdapter(dict[str, MemberSighting])


@contextmanager
def taking_turns(lock: Path, on_wait: Callable[[], None]) -> Iterator[None]:
    """Hold a lock file, which its holder may delete. While another process has it, keep calling `on_wait`."""
    with system.open_file(lock, "a+b") as file:
        while True:
            try:
                system.lock(file.fileno())
                break
            except BlockingIOError:
                on_wait()
                time.sleep(_LOCK_POLL_S)
        yield


class GroupFolder:
    """Several processes may use it at once. The one that serves the group holds `turn`."""

    def __init__(self, name: str) -> None:
        if not GROUP_NAME.fullmatch(name):
            raise ConfigError(f"{name[:60]!r} can't name a group; use up to 40 letters, digits, - and _")
        self.name = name
        self.root = state_root() / "groups" / name
        self.turn = self.root / "turn.lock"
        self._record = self.root / "group.json"
        self._sightings = self.root / "sightings.json"

    @classmethod
    def existing(cls, name: str | None) -> GroupFolder:
        """Return the group with this name, or the only one. Raises ConfigError."""
        names = sorted(path.parent.name for path in state_root().glob("groups/*/group.json"))
        if name in names or (name is None and len(names) == 1):
            return cls(name or names[0])
        if names:
            problem = "name a group" if name is None else f"this machine owns no group {name[:60]!r}"
            raise ConfigError(problem, remedy=f"it owns {', '.join(names)}")
        raise ConfigError("this machine owns no group", remedy="make one with `geo-diloco group create`")

    @property
    def exists(self) -> bool:
        return self._record.exists()

    def identity(self) -> Identity:
        repair = "restore it from a backup, or delete its folder and create the group again"
        return Identity.load_or_create(self.root / "key.pem", repair=repair)

    def invite(self) -> GroupInvite:
        record = self.read()
        key = self.identity().peer_id
        return GroupInvite(group=key, name=self.name, secret=record.secret, contacts=record.address.contacts)

    def set_address(self, address: GroupAddress) -> bool:
        """Create the group if necessary. Return whether its members now need a new invite."""
        with self._locked():
            record = self.read() if self.exists else GroupRecord(secret=_new_secret(), address=address)
            has_moved = record.address.contacts[:1] != address.contacts[:1]
            record.address = address
            self._write(record)
        return has_moved

    def read(self) -> GroupRecord:
        try:
            return GroupRecord.model_validate_json(system.read_file(self._record))
        except (OSError, ValidationError) as exc:
            remedy = "restore it from a backup, or delete it and create the group again"
            raise RunDirError(f"{self._record} is missing or damaged", remedy=remedy) from exc

    @contextmanager
    def editing(self) -> Iterator[GroupRecord]:
        """Yield the record, and save it if it was changed."""
        with self._locked():
            record = self.read()
            before = record.model_copy(deep=True)
            yield record
            if record != before:
                self._write(record)

    def remove_member(self, wanted: str) -> MemberRecord:
        """Remove a member, given its name or id. The invite changes, because that member could return with it."""
        with self.editing() as record:
            key = self._find(record, wanted)
            record.secret = _new_secret()
            return record.members.pop(key)

    def trust(self, wanted: Sequence[str], *, is_trusted: bool) -> None:
        """Let members take over as the syncer, or not any more. Raises ConfigError, and then changes nothing."""
        with self.editing() as record:
            for each in wanted:
                record.members[self._find(record, each)].is_trusted = is_trusted

    def _find(self, record: GroupRecord, wanted: str) -> str:
        found = [key for key, each in record.members.items() if each.name == wanted]
        found = found or [key for key in record.members if len(wanted) >= ID_PREFIX_MIN and key.startswith(wanted)]
        if len(found) != 1:
            problem = f"{len(found) or 'no'} members of {self.name} match {printable(wanted[:64])!r}"
            raise ConfigError(problem, remedy=f"give a name or an id from `geo-diloco group members {self.name}`")
        return found[0]

    def sightings(self) -> dict[str, MemberSighting]:
        with suppress(OSError, ValidationError):
            return _SIGHTINGS.validate_json(system.read_file(self._sightings))
        return {}

    def save_sightings(self, sightings: dict[str, MemberSighting]) -> None:
        with suppress(OSError):
            atomic_write(self._sightings, _SIGHTINGS.dump_json(sightings), syncs=False)

    @contextmanager
    def _locked(self) -> Iterator[None]:
        try:
            self.root.mkdir(parents=True, exist_ok=True)
            with (self.root / "edit.lock").open("ab") as file:
                system.lock(file.fileno(), waits=True)
                yield
        except OSError as exc:
            raise RunDirError(f"{self.root}: {exc.strerror or exc}", remedy="make room, or make it writable") from exc

    def _write(self, record: GroupRecord) -> None:
        atomic_write(self._record, record.model_dump_json(indent=1).encode(), mode=0o600)


def ongoing_runs() -> set[str]:
    """Return the runs that the members of this machine's groups go on with while their owner is away."""
    runs = set()
    for path in state_root().glob("groups/*/group.json"):
        with suppress(ConfigError, RunDirError):
            runs.add(GroupFolder(path.parent.name).read().ongoing)
    return runs - {""}


def _new_secret() -> str:
    return secrets.token_urlsafe(16)
