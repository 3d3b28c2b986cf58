"""The owner's folder of a group: its key, its address, its members, and what they last reported."""

from __future__ import annotations

import re
import secrets
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

from pydantic import BaseModel, TypeAdapter, ValidationError, model_validator

from geo_diloco import system
from geo_diloco.common.observability import printable
from geo_diloco.common.relay_address import RELAYS_MAX, RelayAddress, parse_relays, relays_text
from geo_diloco.config import state_root
from geo_diloco.config.peer import make_own_folder
from geo_diloco.errors import ConfigError, RunDirError
from geo_diloco.manifest import PeerId
from geo_diloco.migrations.groups import with_copies
from geo_diloco.node.folder.rundir import disk_failures
from geo_diloco.runtime.storage.disk import atomic_write
from geo_diloco.runtime.storage.people import HiddenStore
from geo_diloco.runtime.wire.credit import PersonRow
from geo_diloco.runtime.wire.group import AWAITED_MAX, GROUP_NAME, GroupInvite, MemberState, StandbyState
from geo_diloco.runtime.wire.identity import Identity
from geo_diloco.runtime.wire.urls import at_relays, public_contacts, relay_endpoints

ONLINE_S = 10.0
"""A member counts as offline this long after its last check-in."""
ID_PREFIX_MIN = 6
SHORT_ID = 8
"""The characters of an id that commands print."""
PRINTED_ID = re.compile(rf"[0-9a-f]{{{SHORT_ID}}}|[0-9a-f]{{64}}")
MEMBERS_MAX = 128
PEERS_KEPT = 64
_LOCK_POLL_S = 0.2


class GroupAddress(BaseModel):
    """Where members find the owner. Without a relay, runs are served at the port after the group's."""

    relay: str = ""
    """As the setting of that name, which may have several."""
    host: str = ""
    port: int = 0
    port_mapping: bool = False
    contacts: tuple[str, ...] = ()


class GroupPublishing(BaseModel):
    """Where a public group has its page, as in the settings of these names. Each run has a folder below that."""

    publish: str = ""
    public_url: str = ""


class RunCopy(BaseModel):
    """What the owner knows of the state that a member's standby keeps of one run."""

    address: str = ""
    """Where that standby last served."""
    is_finished: bool = False
    may_be_ahead: bool = True
    """False if the owner has followed the run until it stopped it for everybody."""


class MemberRecord(BaseModel):
    name: str
    """As at its admission, so that it cannot take another's place later."""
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
    copies: dict[str, RunCopy] = {}
    """By awaited run."""
    contacts: tuple[str, ...] = ()
    """The owner's addresses that it knows. If it has not said which, those of its likely invite."""

    def holds_model(self, run: str) -> bool:
        return run in self.copies and self.copies[run].is_finished

    def describe(self, key: str) -> str:
        """Name the machine, given its id, so that it cannot be mistaken for another."""
        facts = ", ".join(filter(None, [f"id {key[:SHORT_ID]}", self.device]))
        return printable(f"{self.name} ({facts})")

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
    public: GroupPublishing | None = None
    """None in a private group. No group ever changes its kind."""
    is_closed: bool = False
    """Whether a public group sends its volunteers away, until its next run."""
    former_relays: str = ""
    """The newest relays that were replaced. The owner looks there for the members that know no other."""
    members: dict[str, MemberRecord] = {}
    departed: dict[str, MemberRecord] = {}
    """The latest members that have left by themselves. They can return with the invite, so they can be removed."""
    ongoing: str = ""
    awaited: list[str] = []
    """As in `Announcement`."""

    @model_validator(mode="before")
    @classmethod
    def _migrate(cls, stored: Any) -> Any:
        return with_copies(stored)

    def holders(self, run: str) -> dict[str, MemberRecord]:
        """Return the trusted members that have a copy of the run."""
        return {key: each for key, each in self.members.items() if each.is_trusted and run in each.copies}

    def standby_addresses(self, run: str) -> list[str]:
        addresses = [each.copies[run].address for each in self.holders(run).values()]
        return at_relays(filter(None, addresses), relay_endpoints(self.address.contacts))

    def uninformed(self) -> dict[str, MemberRecord]:
        """Return the members that know none of the owner's current addresses."""
        current = set(self.address.contacts)
        return {key: each for key, each in self.members.items() if each.contacts and current.isdisjoint(each.contacts)}

    def retired_relays(self) -> tuple[RelayAddress, ...]:
        """Return the former relays, for as long as a member may need one."""
        return parse_relays(self.former_relays) if self.uninformed() else ()

    def move(self, address: GroupAddress) -> None:
        for member in self.members.values():
            member.contacts = member.contacts or self.address.contacts
        listed = relay_endpoints(address.contacts)
        earlier = dict.fromkeys((*parse_relays(self.address.relay), *parse_relays(self.former_relays)))
        self.former_relays = relays_text([each for each in earlier if each.endpoint not in listed][:RELAYS_MAX])
        self.address = address

    def waiting_models(self) -> list[str]:
        """Return the runs whose finished model a trusted member holds."""
        return [run for run in self.awaited if any(each.holds_model(run) for each in self.holders(run).values())]

    def share(self, run: str) -> None:
        """Note that a member stands by for the run. To make room, forget the oldest run that has least to lose."""
        self.ongoing = run
        if run in self.awaited:
            return
        if len(self.awaited) >= AWAITED_MAX:
            models = self.waiting_models()
            self._forget(min(self.awaited, key=lambda each: (each in models, bool(self.holders(each)))))
        self.awaited = [*self.awaited, run]

    def recall(self, runs: Iterable[str]) -> None:
        """Await the runs that a new member keeps. This record may have replaced one that awaited them."""
        self.awaited = list(dict.fromkeys((*self.awaited, *runs)))[:AWAITED_MAX]

    def settle(self, run: str, *, has_everything: bool) -> None:
        """Note that the run has finished, or that its owner has stopped it."""
        if self.ongoing == run:
            self.ongoing = ""
        if has_everything and run in self.awaited:
            self._forget(run)

    def dismiss(self, key: str) -> None:
        """Note that a member has left. If it returns, it must be trusted anew."""
        if member := self.members.pop(key, None):
            member.is_trusted = False
            member.copies = {}
            self.departed = dict([*self.departed.items(), (key, member)][-MEMBERS_MAX:])

    def _forget(self, run: str) -> None:
        self.awaited.remove(run)
        for member in self.members.values():
            member.copies.pop(run, None)


class StageRecord(BaseModel):
    """What a public group keeps of one run. It outlasts the run's folder."""

    run: str
    name: str
    place: str
    """The run's folder in the group's public location."""
    folder: Path
    founder: str
    served_at: float
    is_finished: bool = False
    people: list[PersonRow] = []
    hidden: list[str] = []

    def hidden_now(self) -> frozenset[str]:
        """The owner may have hidden a name since the run was served."""
        store = HiddenStore(self.folder, run=self.run, owner=PeerId(self.founder))
        return store.ids if store.serial else frozenset(self.hidden)


class MemberSighting(BaseModel):
    """A member's last check-in."""

    at: float = 0.0
    state: str = MemberState.OFFLINE
    detail: str = ""
    run: str = ""
    has_seen_end: bool = False
    standby: str = StandbyState.UNABLE
    standby_obstacle: str = ""
    has_address: bool = False
    kept: dict[str, bool] = {}

    def stands_by(self, run: str) -> bool:
        states = (StandbyState.CHANGING, StandbyState.RUNNING, StandbyState.COMPLETE)
        return self.is_online and self.run == run and self.standby in states

    @property
    def is_online(self) -> bool:
        return self.state != MemberState.OFFLINE and time.time() - self.at < ONLINE_S


def why_no_standby(seen: MemberSighting, *, has_relay: bool) -> str:
    """Say why a trusted member can't take over, as far as it has reported that. The words follow its name."""
    if not seen.is_online:
        return "is offline"
    if seen.state == MemberState.RESTING:
        return f"is resting ({seen.detail})"
    if not (seen.has_address or has_relay):
        return "must join with --announce or --relay, since this group has no relay"
    if seen.standby == StandbyState.FAILED and not seen.standby_obstacle:
        return "could not stand by; its terminal says why, and it tries again when its user repeats `join`"
    return seen.standby_obstacle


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
        contacts = record.address.contacts
        is_public = record.public is not None
        return GroupInvite(group=key, name=self.name, secret=record.secret, contacts=contacts, is_public=is_public)

    def volunteers_invite(self) -> GroupInvite:
        return replace(self.invite(), secret="", contacts=public_contacts(self.read().address.contacts))

    def set_address(self, address: GroupAddress, public: GroupPublishing | None = None) -> GroupAddress:
        """Create the group if necessary, and return the address that it had. `public` is for a new group."""
        with self._locked():
            record = self.read() if self.exists else GroupRecord(secret=_new_secret(), address=address, public=public)
            earlier = record.address
            if address != earlier:
                record.move(address)
            self._write(record)
        return earlier

    def read(self) -> GroupRecord:
        try:
            return GroupRecord.model_validate_json(system.read_file(self._record))
        except (OSError, ValidationError) as exc:
            remedy = (
                "restore it from a backup. Or delete it, create the group again, and have each member stop and join "
                "with the new invite. Then trust them again, and repeat a run's command to collect its model"
            )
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
            key = self.find(record, wanted)
            record.secret = _new_secret()
            return record.members.pop(key, None) or record.departed.pop(key)

    def trust(self, wanted: Sequence[str], *, is_trusted: bool) -> None:
        """Let members take over as the syncer, or not any more. Raises ConfigError, and then changes nothing."""
        with self.editing() as record:
            for key in [self.find(record, each) for each in wanted]:
                if key in record.members:
                    record.members[key].is_trusted = is_trusted
                elif is_trusted:
                    problem = f"{record.departed[key].describe(key)} has left {self.name}"
                    raise ConfigError(problem, remedy="trust it once it has joined again")

    def find(self, record: GroupRecord, wanted: str) -> str:
        """Return the id of the one member, present or else departed, with this id or name. Raises ConfigError.

        Members choose their names, so the forms in which ids are printed are never taken for a name.
        """
        everybody = record.members | record.departed
        found = [key for key in everybody if len(wanted) >= ID_PREFIX_MIN and key.startswith(wanted)]
        if not PRINTED_ID.fullmatch(wanted):
            named = [key for key, each in everybody.items() if each.name == wanted and key not in found]
            found += [key for key in named if key in record.members] or named
        if len(found) == 1:
            return found[0]
        problem = f"{len(found) or 'no'} members of {self.name} match {printable(wanted[:64])!r}"
        if not found and PRINTED_ID.fullmatch(wanted):
            remedy = f"give one from the ID column of `geo-diloco group members {self.name}`"
            raise ConfigError(f"{problem}, which counts only as an id", remedy=remedy)
        if not found:
            raise ConfigError(problem, remedy=f"give a name or an id from `geo-diloco group members {self.name}`")
        machines = ", ".join(everybody[key].describe(key) for key in found[:4])
        remedy = f"give an id; `geo-diloco group members {self.name} --json` has them in full"
        raise ConfigError(f"{problem}: {machines}", remedy=remedy)

    def stages(self) -> list[StageRecord]:
        """Return a public group's runs, with the one that was served last at the end. Raises RunDirError."""
        stages = []
        for path in self.root.glob("stages/*.json"):
            try:
                stages.append(StageRecord.model_validate_json(system.read_file(path)))
            except (OSError, ValidationError) as exc:
                remedy = "restore it, or delete it to take that run's credit off the group's page"
                raise RunDirError(f"{path} is damaged", remedy=remedy) from exc
        return sorted(stages, key=lambda each: each.served_at)

    def save_stage(self, stage: StageRecord) -> None:
        with disk_failures(self.root):
            (self.root / "stages").mkdir(exist_ok=True)
            atomic_write(self.root / "stages" / f"{stage.run}.json", stage.model_dump_json().encode())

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
            make_own_folder(self.root)
            with (self.root / "edit.lock").open("ab") as file:
                system.lock(file.fileno(), waits=True)
                yield
        except OSError as exc:
            raise RunDirError(f"{self.root}: {exc.strerror or exc}", remedy="make room, or make it writable") from exc

    def _write(self, record: GroupRecord) -> None:
        atomic_write(self._record, record.model_dump_json(indent=1).encode(), mode=0o600)


def public_groups() -> list[str]:
    """Return the names of this machine's public groups."""
    return [name for name, record in _records().items() if record.public is not None]


def ongoing_runs() -> set[str]:
    """Return the runs that the members of this machine's groups go on with while their owner is away."""
    return {record.ongoing for record in _records().values()} - {""}


def held_runs() -> set[str]:
    """Return the runs of which members of this machine's groups may hold work that it has not collected."""
    runs = set()
    for record in _records().values():
        for member in (each for each in record.members.values() if each.is_trusted):
            runs |= {run for run, copy in member.copies.items() if copy.is_finished or copy.may_be_ahead}
    return runs


def release_run(run: str) -> None:
    """Stop awaiting a run. Members delete their copies once they hear of that. Raises RunDirError."""
    for name, record in _records().items():
        if run in (record.ongoing, *record.awaited):
            with GroupFolder(name).editing() as edited:
                edited.settle(run, has_everything=True)


def _records() -> dict[str, GroupRecord]:
    records = {}
    for path in state_root().glob("groups/*/group.json"):
        with suppress(ConfigError, RunDirError):
            records[path.parent.name] = GroupFolder(path.parent.name).read()
    return records


def _new_secret() -> str:
    return secrets.token_urlsafe(16)
