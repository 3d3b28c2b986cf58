"""What a run's owner does from beside it: with the founder's key and nothing else, from any machine.

The owner's key need not be where the syncer is. Whoever serves is found as anybody finds it: by the process of the run
directory if one was given, by what that one knows, and by the directory that the invite names.

Whether what a peer says of itself to the run's owner is so: that it serves, that its head is one of the run's.

The owner's commands find peers as anybody finds them, and anybody with an invite is found. The chain proves who serves
(`runtime/wire/proof.py`), and whoever is asked shows that it has that key: it signs for one connection. Two answers differ
here: one that contradicts the claim (RemoteProtocolError, RefusedError), and none (TransferError), which may be the
network's fault. What a syncer says of its lease, its electors and its rules stays what it says.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from geo_diloco.config import checked_contacts, manifest_from_bytes
from geo_diloco.errors import (
    ConfigError,
    DirectoryError,
    InviteError,
    ManifestError,
    RefusedError,
    RemoteProtocolError,
    RunDirError,
    TransferError,
)
from geo_diloco.manifest import WIRE_VERSION, BootId, BranchId, Digest, PeerId, RunId, RunManifest, Seq, Term
from geo_diloco.node.admin.status import known_contacts, likely_urls, named_in, visited_directory
from geo_diloco.node.host.rundir import RunDir
from geo_diloco.node.host.settings import read_ports
from geo_diloco.protocol.amendments import AMENDABLE
from geo_diloco.protocol.ballots import Rank
from geo_diloco.protocol.chain.tail import TAIL_MAX
from geo_diloco.protocol.messages import Envelope, Hello
from geo_diloco.runtime.discovery.contacts import Contacts
from geo_diloco.runtime.discovery.records import by_claim
from geo_diloco.runtime.net.client import (
    Session,
    fetch_entries,
    fetch_manifest,
    fetch_proof,
    fetch_status,
    make_session,
)
from geo_diloco.runtime.net.control import connect_control
from geo_diloco.runtime.wire.identity import Identity, admission_proof
from geo_diloco.runtime.wire.invite import Invite, place_of
from geo_diloco.runtime.wire.proof import PROOF_ENTRIES_MAX, Authority, check_entry, is_of_proof, read_proof
from geo_diloco.runtime.wire.signed import INTEGER_MAX, Signed, open_entry, seal_envelope, url_from_address

SHOW_S = 10.0
"""For each of the two things that a claim to serve takes."""
_NOWHERE = Digest("0" * 64)
"""Of no branch and no layout: a visitor is told so, by a signed word, and takes nobody's place."""


class KeyNotShown(TransferError):
    """The chain names that peer, and it did not sign for us: all its doors may be taken, or it is not that peer."""


async def check_syncer(session: Session, url: str, peer: PeerId, *, invite: Invite, founder: PeerId) -> None:
    """That peer serves the newest term that is durable there, and it is that peer who answers. Raises as said above;
    KeyNotShown where only the first is shown."""
    try:
        async with asyncio.timeout(SHOW_S):
            authority = await _authority(session, url, run=invite.run, founder=founder)
    except TimeoutError as exc:
        raise TransferError(f"{url} does not show in {SHOW_S:.0f} s who serves") from exc
    opened = authority.opened.get(authority.term)
    if opened is None or opened.syncer != peer:
        served = "nobody" if opened is None else opened.syncer[:8]
        raise RemoteProtocolError(f"{url} says that {peer[:8]} serves, and shows that {served} does", peer=peer)
    try:
        async with asyncio.timeout(SHOW_S):
            await _check_key(session, url, peer, invite)
    except TimeoutError as exc:
        raise KeyNotShown(f"{url} does not show in {SHOW_S:.0f} s that it is {peer[:8]}") from exc
    except TransferError as exc:
        raise KeyNotShown(f"{url} does not show that it is {peer[:8]}: {exc}") from exc


async def check_head(
    session: Session, url: str, signed: Signed, rank: Rank, *, run: RunId, founder: PeerId
) -> Authority:
    """By the votes of electors, step by step from `found` on, whoever signed that entry served its term: else anybody
    with an invite could make one up, and nobody could follow a reform on top of that. And it has that rank: else an
    old entry could be called the highest, and gone back to. Returns what was shown."""
    entry = open_entry(signed)
    authority = await _authority(session, url, run=run, founder=founder)
    seq = max(authority.seq + 1, entry.header.seq - TAIL_MAX)  # the newest terms may not be durable
    while seq <= entry.header.seq:
        entries = await fetch_entries(session, url, seq)
        if not entries:
            raise TransferError(f"{url} shows no entry {seq}")
        for each in entries:
            shown, seq = open_entry(each), seq + 1
            if is_of_proof(shown) and shown.header.seq <= entry.header.seq:
                authority.add(each, shown)
    check_entry(signed, entry, authority)
    shown_rank = Rank(authority.lineage, entry.header.term, entry.header.seq)
    if shown_rank != rank:
        raise RemoteProtocolError(f"{url} shows an entry of {_text(shown_rank)} and calls it {_text(rank)}")
    return authority


def _text(rank: Rank) -> str:
    return f"reform {rank.lineage}, term {rank.term}, seq {rank.seq}"


async def _authority(session: Session, url: str, *, run: RunId, founder: PeerId) -> Authority:
    lines = await fetch_proof(session, url, entries_max=PROOF_ENTRIES_MAX)
    if not lines:  # as of a process that starts
        raise TransferError(f"{url} shows no proof of who serves")
    return read_proof(lines, run=run, founder=founder)


async def _check_key(session: Session, url: str, peer: PeerId, invite: Invite) -> None:
    visitor = Identity.generate()  # the owner's own key would take the place of its peer's connection
    async with connect_control(session, url, visitor, invite.run, expected_peer=peer) as link:
        proof = ""
        if invite.token:
            proof = admission_proof(invite.token, nonce=link.nonce, peer=visitor.peer_id)
        hello = Hello(
            wire_version=WIRE_VERSION,
            layout_digest=_NOWHERE,
            trains=False,
            host="",
            software="",
            address="",
            step=0,
            tokens=0,
            head_seq=Seq(0),
            undecided=(),
            proof=proof,
        )
        envelope = Envelope(
            run=invite.run,
            branch=BranchId(_NOWHERE),
            term=Term(0),
            boot=BootId("0" * 16),
            sender=visitor.peer_id,
            to=peer,
            nonce=link.nonce,
            number=link.next_number(),
            message=hello,
        )
        link.send(seal_envelope(envelope, visitor))
        async for item in link:
            if isinstance(item, Envelope):  # verified: of that peer, for this connection
                return
    raise TransferError(link.close_reason)


FIND_S = 30.0
"""A person waits for this."""
LOOK_S = 0.3
ANSWER_S = 5.0
"""For one peer to say how it is. Contacts from an earlier time may be gone."""
SILENT_S = 20.0
DOUBT_S = 3.0
"""After that a claim to serve is looked at again that was not shown before: it may have been elected since."""
DIRECTORY_S = 2.0
"""Until then only those are asked whose address is known already."""


@dataclass(frozen=True, kw_only=True)
class OwnedRun:
    """A run, and the key of its owner."""

    invite: Invite
    identity: Identity
    local_url: str
    """Of the process in the run directory; empty if none was given."""
    known: Contacts = field(default_factory=Contacts)
    """Who else may be asked."""

    @property
    def run(self) -> RunId:
        return self.invite.run


def owned(where: str, key: Path | None, contacts: Sequence[str] = ()) -> OwnedRun:
    """From a run directory or an invite, and `HOST:PORT` of peers where no bootstrap answers.

    Raises ConfigError, InviteError or RunDirError.
    """
    place = place_of(where)
    folder = RunDir(place) if isinstance(place, Path) else None
    invite = place if isinstance(place, Invite) else _invite_in(RunDir(place))
    url = "" if folder is None else read_ports(folder).url
    key = key or (None if folder is None else folder.key)
    if key is None:
        raise ConfigError("an invite alone has no key: give --key with the founder's key.pem, or its run directory")
    if not key.is_file():
        raise ConfigError(f"{key} is no file: give --key with the founder's key.pem")
    known = known_contacts(invite.run, checked_contacts(contacts))
    return OwnedRun(invite=invite, identity=Identity.load_or_create(key), local_url=url, known=known)


def _invite_in(folder: RunDir) -> Invite:
    try:
        return Invite.parse(folder.invite.read_text("utf-8").strip())
    except OSError as exc:
        raise RunDirError(f"{folder.root} is not the folder of a peer that can serve: no invite.txt in it") from exc
    except (UnicodeDecodeError, InviteError) as exc:
        why = "not text" if isinstance(exc, UnicodeDecodeError) else exc
        raise RunDirError(f"{folder.invite} is damaged: {why}; give the invite itself, and --key") from exc


@dataclass(frozen=True, kw_only=True)
class LocatedPeer:
    """A peer of the run that answers."""

    url: str
    status: dict[str, Any]


Doubt = RemoteProtocolError | RefusedError | TransferError
"""Why a claim is not believed: what its peer shows contradicts it, or (TransferError) it shows nothing."""


class PeerFinder:
    """Asks the peers of a run how they are. Their answers are what they say, nothing more; but whoever serves shows
    it."""

    def __init__(self, owned: OwnedRun, session: Session) -> None:
        self._owned = owned
        self.session = session
        self._known: list[str] = [owned.local_url] if owned.local_url else likely_urls(owned.invite, owned.known)
        """URLs, most promising first."""
        self._silent_until: dict[str, float] = {}
        """Who let us wait for nothing, and until when that is not tried again."""
        self._shown: set[tuple[object, ...]] = set()
        """Claims to serve that were proven."""
        self._doubts: dict[tuple[object, ...], tuple[float, Doubt]] = {}
        """Those that were not, and when they may be looked at again."""
        self._runs: set[str] = set()
        """URLs that have shown the run's manifest."""
        self.manifest: RunManifest | None = None
        self.why_not = "nobody has answered yet"

    def learn(self, address: str) -> None:
        """An address that somebody named."""
        try:
            url = url_from_address(address)
        except RemoteProtocolError:
            return
        if url not in self._known:
            self._known.append(url)

    async def ask(self, url: str) -> LocatedPeer | None:
        """None if it does not answer, or serves another run."""
        if time.monotonic() < self._silent_until.get(url, 0.0):
            return None
        try:
            async with asyncio.timeout(ANSWER_S):
                if url not in self._runs:
                    canonical = await fetch_manifest(self.session, url, self._owned.run)
                    self.manifest = manifest_from_bytes(canonical)
                    self._runs.add(url)
                status = await fetch_status(self.session, url)
                _check_status(status, url)
        except TimeoutError:
            self.why_not = f"{url} does not answer in {ANSWER_S:.0f} s"
            self._silent_until[url] = time.monotonic() + SILENT_S
            return None
        except (TransferError, RefusedError, RemoteProtocolError, ManifestError) as exc:
            self.why_not = str(exc)
            return None
        for address in named_in(status):
            self.learn(address)
        return LocatedPeer(url=url, status=status)

    async def answers(self) -> list[LocatedPeer]:
        """Everybody whose address is known, and whom they name."""
        found: list[LocatedPeer | None] = []
        asked: list[str] = []
        while new := [url for url in self._known if url not in asked]:
            asked += new
            async with asyncio.TaskGroup() as group:  # one that is gone costs time: all at once
                tasks = [group.create_task(self.ask(url)) for url in new]
            found += [task.result() for task in tasks]
        return [each for each in found if each is not None]

    async def syncer(self) -> LocatedPeer | None:
        """Whoever serves and shows it, of the highest term: a liar must not keep the owner from him. If nobody shows
        that he is the one whom the chain names, one of those who say so: strangers may have taken all his doors."""
        claims = [each for each in await self.answers() if each.status.get("role") == "syncer"]
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(self.doubt(each)) for each in claims]
        doubts = [(each, task.result()) for each, task in zip(claims, tasks, strict=True)]
        shown = [each for each, doubt in doubts if doubt is None]
        named = [each for each, doubt in doubts if isinstance(doubt, KeyNotShown)]
        return max(shown or named, key=lambda each: int(each.status.get("term", 0)), default=None)

    async def doubt(self, found: LocatedPeer) -> Doubt | None:
        """Why it is not to be believed that this peer serves; none if it has shown that it does."""
        assert self.manifest is not None
        status = found.status
        claim = (found.url, status.get("peer"), status.get("branch"), status.get("term"))
        until, doubt = self._doubts.get(claim, (0.0, None))
        if claim in self._shown or (doubt is not None and time.monotonic() < until):
            return doubt
        try:
            peer, invite, founder = PeerId(str(status.get("peer"))), self._owned.invite, self.manifest.founder
            await check_syncer(self.session, found.url, peer, invite=invite, founder=founder)
        except (RemoteProtocolError, RefusedError, TransferError) as exc:
            self._doubts[claim] = time.monotonic() + DOUBT_S, exc
            self.why_not = str(exc)
            return exc
        self._shown.add(claim)
        self._doubts.pop(claim, None)
        return None


def _check_status(status: Mapping[str, Any], url: str) -> None:
    """What the owner's commands read of it is of the form that `status_json` gives it: anybody may answer at an address
    that is in the directory, and must not end the command. Raises RemoteProtocolError."""
    election = status.get("election")
    fine = {
        "role": isinstance(status.get("role"), str),
        "peer": _is_hex(status.get("peer"), 64),
        "term": _are_counts([status.get("term", 0), status.get("lineage", 0)]),
        "branch": _is_hex(status.get("branch"), 0, 64),
        "rules": _are_rules(status.get("rules")),
        "amended": _are(
            status.get("amended"), lambda each: _are_counts([each["number"]]) and isinstance(each["order"], str)
        ),
        "election": election is None or _is_election(election),
    }
    for name, is_fine in fine.items():
        if not is_fine:
            raise RemoteProtocolError(f"{url} answers a status whose {name} makes no sense")


def _is_hex(value: object, *lengths: int) -> bool:
    return isinstance(value, str) and len(value) in lengths and not set(value) - set("0123456789abcdef")


def _are_counts(values: object, number: int | None = None) -> bool:
    """Integers as the wire allows them; -1 is the place before the first entry."""
    listed = isinstance(values, list) and number in (None, len(values))
    return listed and all(type(each) is int and -1 <= each <= INTEGER_MAX for each in values)  # type: ignore[attr-defined]


def _are(values: object, is_one: Callable[[dict[str, Any]], bool]) -> bool:
    """A list of objects, each of that form."""
    try:
        return isinstance(values, list) and all(isinstance(each, dict) and is_one(each) for each in values)
    except KeyError:
        return False


def _are_rules(rules: object) -> bool:
    return isinstance(rules, dict) and _are(
        [rules.get(name) for name in AMENDABLE], lambda each: isinstance(each["value"], int | float | str)
    )


def _is_election(election: object) -> bool:
    def is_seat(seat: dict[str, Any]) -> bool:
        texts = (seat[name] for name in ("enrolment", "host", "address"))
        return _is_hex(seat["peer"], 64) and all(isinstance(text, str) and len(text) < 1024 for text in texts)

    def is_election(each: dict[str, Any]) -> bool:
        best, syncer = each["best"], each["syncer"]
        return (
            _are([each["seat"]], is_seat)
            and _are(
                each.get("electors", []), lambda seat: _is_hex(seat["peer"], 64) and isinstance(seat["here"], bool)
            )
            and _are(each["offers"], lambda offer: is_seat(offer) and _are_counts(offer["held"], 3))
            and _are_counts(each["held"], 3)
            and (isinstance(best, list) and _are_counts(best[:3], 3) and _is_hex("".join(map(str, best[3:])), 0, 64))
            and (isinstance(each["roster"], list) and all(_is_hex(peer, 64) for peer in each["roster"]))
            and (syncer is None or (isinstance(syncer, list) and len(syncer) == 2))
        )

    return _are([election], is_election)


@asynccontextmanager
async def finding(owned: OwnedRun) -> AsyncIterator[PeerFinder]:
    """Also by the directory, as soon as it takes long."""
    session = make_session()
    finder = PeerFinder(owned, session)
    looking = asyncio.create_task(_look(owned, finder))
    try:
        yield finder
    finally:
        looking.cancel()
        await asyncio.gather(looking, return_exceptions=True)
        await session.close()


async def _look(owned: OwnedRun, finder: PeerFinder) -> None:
    """Learn addresses: those that are known from an earlier time, then from the directory, again and again."""
    await asyncio.sleep(DIRECTORY_S)
    for address in owned.known.addresses:
        finder.learn(address)
    async with visited_directory(owned.invite, owned.known, lambda status: None) as directory:
        while True:
            try:
                for record in by_claim(await directory.find(owned.run)):
                    finder.learn(record.address)
            except DirectoryError as exc:
                finder.why_not = str(exc)
            await asyncio.sleep(1.0)


async def wait_syncer(finder: PeerFinder, *, limit_s: float = FIND_S) -> LocatedPeer:
    """Raises DirectoryError if nobody serves now."""
    deadline = time.monotonic() + limit_s
    while True:
        found = await finder.syncer()
        if found is not None:
            return found
        if time.monotonic() >= deadline:
            raise DirectoryError(f"nobody serves this run now, in {limit_s:.0f} s: {finder.why_not}")
        await asyncio.sleep(LOOK_S)
