"""Load the run owner's key, and verify peers' claims before `amend` and `reform` act on them.

The chain proves who the syncer is, and the peer proves that it has that key by signing for one connection.
RemoteProtocolError and RefusedError mean that a claim was contradicted. TransferError means that there was no answer,
which may be the network's fault. A syncer's report of its lease, electors and rules is not verified.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import Any, Literal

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
from geo_diloco.manifest import PeerId, RunId, RunManifest
from geo_diloco.node.admin.locate import LocatedPeer, PeerFinder
from geo_diloco.node.host.rundir import RunDir
from geo_diloco.node.host.settings import read_ports
from geo_diloco.node.search import POLL_S, fetch_authority, known_contacts, likely_urls
from geo_diloco.protocol.amendments import AMENDABLE, FIRST_VERSION
from geo_diloco.protocol.ballots import Rank
from geo_diloco.protocol.chain.tail import TAIL_MAX
from geo_diloco.runtime.discovery.contacts import Contacts
from geo_diloco.runtime.net.access import AccessControl
from geo_diloco.runtime.net.client import Session, TransferRefused, fetch_entries, post_order
from geo_diloco.runtime.net.control import check_peer_at, connect_control
from geo_diloco.runtime.net.signing import signed_session
from geo_diloco.runtime.storage.policy import PolicyStore
from geo_diloco.runtime.wire.authorization import Principal
from geo_diloco.runtime.wire.identity import Identity
from geo_diloco.runtime.wire.invite import Invite, parse_folder_or_invite
from geo_diloco.runtime.wire.proof import Authority, belongs_in_proof, check_entry
from geo_diloco.runtime.wire.signed import INTEGER_MAX, Order, Signed, open_entry, seal_order
from geo_diloco.runtime.wire.status import ElectionInfo, RunStatus
from geo_diloco.runtime.wire.urls import address_from_url, url_from_address

FIND_S = 30.0
ANSWER_S = 5.0
VERIFY_S = 10.0
"""The timeout for each step of verifying a peer's claim."""
RECHECK_S = 3.0
"""How long to wait before checking a rejected claim again, since the peer may have been elected meanwhile."""
DIRECTORY_S = 2.0
"""Delay before the DHT is searched too."""
Wish = Literal["amend", "reform", "hand_over", "rollback"]
_RULES_OF_EVERY_RELEASE = {name for name, setting in AMENDABLE.items() if setting.since == FIRST_VERSION}


class KeyNotProven(TransferError):
    """The chain names this peer, but it did not prove its key: it may be at its connection limit, or an impostor."""


async def check_syncer(session: Session, url: str, peer: PeerId, *, invite: Invite, founder: PeerId) -> None:
    """Verify that `peer` won the latest term that is durable at `url`, and that it is the one answering there."""
    try:
        async with asyncio.timeout(VERIFY_S):
            authority = await fetch_authority(session, url, run=invite.run, founder=founder)
    except TimeoutError as exc:
        raise TransferError(f"{address_from_url(url)} sent no election proof within {VERIFY_S:.0f} s") from exc
    opened = authority.opened.get(authority.term)
    if opened is None or opened.syncer != peer:
        elected = "nobody" if opened is None else opened.syncer[:8]
        raise RemoteProtocolError(
            f"{address_from_url(url)} claims that {peer[:8]} is the syncer, but its chain names {elected}", peer=peer
        )
    try:
        connection = connect_control(session, url, Identity.generate(), invite.run, expected_peer=peer)
        async with asyncio.timeout(VERIFY_S), connection:
            pass  # the greeting is signed for this connection
    except TimeoutError as exc:
        raise KeyNotProven(f"{address_from_url(url)} did not prove in {VERIFY_S:.0f} s that it is {peer[:8]}") from exc
    except TransferError as exc:
        raise KeyNotProven(f"{address_from_url(url)} did not prove that it is {peer[:8]}: {exc}") from exc


async def check_head(
    session: Session, url: str, signed: Signed, rank: Rank, *, run: RunId, founder: PeerId
) -> Authority:
    """Verify that an elected syncer signed a chain head, and that its reform, term and entry numbers match `rank`.

    No peer could follow a reform built on a forged entry, and an old entry with an inflated rank would roll the run
    back.
    """
    entry = open_entry(signed)
    authority = await fetch_authority(session, url, run=run, founder=founder)
    seq = max(authority.seq + 1, entry.header.seq - TAIL_MAX)  # the newest terms may not be durable
    while seq <= entry.header.seq:
        try:
            entries = await fetch_entries(session, url, seq)
        except TransferRefused:
            seq = await _first_kept(session, url, seq + 1, entry.header.seq)
            continue
        if not entries:
            raise TransferError(f"{address_from_url(url)} did not provide entry {seq}")
        for each in entries:
            earlier, seq = open_entry(each), seq + 1
            if belongs_in_proof(earlier) and earlier.header.seq <= entry.header.seq:
                authority.add(each, earlier)
    check_entry(signed, entry, authority)
    actual_rank = Rank(authority.lineage, entry.header.term, entry.header.seq)
    if actual_rank != rank:
        raise RemoteProtocolError(
            f"{address_from_url(url)} claims {_format_rank(rank)}, but its entry is at {_format_rank(actual_rank)}"
        )
    return authority


async def _first_kept(session: Session, url: str, low: int, high: int) -> int:
    """Return the first entry number from `low` to `high` that the peer has not deleted by compaction.

    Deleted entries are durable, so the election proof already covers them.
    """
    while low < high:
        middle = (low + high) // 2
        try:
            await fetch_entries(session, url, middle, limit=1)
            high = middle
        except TransferRefused:
            low = middle + 1
    return low


def _format_rank(rank: Rank) -> str:
    return f"reform {rank.lineage}, term {rank.term}, seq {rank.seq}"


@dataclass(frozen=True, kw_only=True)
class OwnedRun:
    """A run, and the key of its owner."""

    invite: Invite
    identity: Identity
    local_url: str
    """The base URL of the peer in `folder`, or empty if only an invite was given."""
    known: Contacts = field(default_factory=Contacts)
    """The given and saved contacts."""
    folder: Path | None = None

    @property
    def run(self) -> RunId:
        return self.invite.run


def load_owned_run(where: str, key: Path | None, contacts: Sequence[str] = ()) -> OwnedRun:
    """Load a run's invite and its owner's key. `where` is a folder or an invite.

    Raises ConfigError, InviteError or RunDirError.
    """
    place = parse_folder_or_invite(where)
    folder = RunDir(place) if isinstance(place, Path) else None
    invite = place if isinstance(place, Invite) else _invite_in(RunDir(place))
    url = "" if folder is None else read_ports(folder).url
    key = key or (None if folder is None else folder.key)
    if key is None:
        raise ConfigError("an invite alone has no key: give --key with the founder's key.pem, or its run directory")
    if not key.is_file():
        raise ConfigError(f"{key} is not a file: give --key with the founder's key.pem")
    known = known_contacts(invite.run, checked_contacts(contacts))
    root = None if folder is None else folder.root
    return OwnedRun(invite=invite, identity=Identity.load_or_create(key), local_url=url, known=known, folder=root)


def _invite_in(folder: RunDir) -> Invite:
    try:
        return Invite.parse(folder.invite.read_text("utf-8").strip())
    except OSError as exc:
        raise RunDirError(f"{folder.root} is not the folder of a founder or standby: no invite.txt in it") from exc
    except (UnicodeDecodeError, InviteError) as exc:
        why = "not text" if isinstance(exc, UnicodeDecodeError) else exc
        raise RunDirError(f"{folder.invite} is damaged: {why}; give the invite itself, and --key") from exc


ClaimError = RemoteProtocolError | RefusedError | TransferError
"""The reason why a claim was not verified. A TransferError means no evidence; the others mean contrary evidence."""


class VerifyingFinder(PeerFinder):
    """Skips peers with an implausible status and verifies claims to be the syncer."""

    peers_max = None

    def __init__(self, run: OwnedRun, session: Session) -> None:
        urls = [run.local_url] if run.local_url else likely_urls(run.invite, run.known)
        super().__init__(session, run.invite, urls, timeout_s=ANSWER_S)
        self._run = run
        self._checked: dict[tuple[object, ...], tuple[float, ClaimError | None]] = {}
        """The expiry and the result of each checked claim."""

    @cached_property
    def manifest(self) -> RunManifest:
        """The run's manifest, available once a peer has answered."""
        return manifest_from_bytes(self.manifest_bytes)

    @cached_property
    def _access(self) -> AccessControl:
        own = Principal.of_invite(self.invite, self._run.identity)
        return AccessControl(self.manifest, PolicyStore(self.manifest, self._run.folder), own)

    async def answers(self) -> list[LocatedPeer]:
        """Return the answering peers that may serve, so that a reform makes no learner or revoked peer a syncer."""
        found = await super().answers()
        allowed = await asyncio.gather(*map(self._may_serve, found))
        return [each for each, is_allowed in zip(found, allowed, strict=True) if is_allowed]

    async def _may_serve(self, found: LocatedPeer) -> bool:
        peer, policy = PeerId(found.status.peer), self._access.policy
        if not policy.current.token_key:
            return not policy.current.revokes(peer)
        try:
            async with asyncio.timeout(ANSWER_S):
                await check_peer_at(found.url, self.invite.run, peer, access=self._access)
        except (RemoteProtocolError, RefusedError) as exc:
            self.why_not = str(exc)
            return False
        except (TimeoutError, TransferError):
            self.why_not = f"{peer[:8]} did not prove that it may serve"
        return self._access.is_standby(peer)

    def check_owner(self, identity: Identity) -> None:
        if identity.peer_id != self.manifest.founder:
            raise ConfigError(f"the key given is not that of the run's owner, {self.manifest.founder[:8]}")

    def read_status(self, url: str, raw: Mapping[str, Any]) -> RunStatus:
        try:
            _ = self.manifest
        except ManifestError as exc:
            raise RefusedError(str(exc)) from exc
        return _checked_status(raw, url)

    async def syncer(self) -> LocatedPeer | None:
        """Return the verified syncer with the highest term.

        Fall back to a syncer that the chain names but that did not prove its key, because strangers may be using up its
        connections.
        """
        claims = [each for each in await self.answers() if each.status.role == "syncer"]
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(self.claim_error(each)) for each in claims]
        results = [(each, task.result()) for each, task in zip(claims, tasks, strict=True)]
        verified = [each for each, claim_error in results if claim_error is None]
        named = [each for each, claim_error in results if isinstance(claim_error, KeyNotProven)]
        return max(verified or named, key=lambda each: each.status.term, default=None)

    async def claim_error(self, found: LocatedPeer) -> ClaimError | None:
        """Return why the peer's claim to be the syncer is rejected, or None if it is verified."""
        claim = (found.url, found.status.peer, found.status.branch, found.status.term)
        if claim not in self._checked or time.monotonic() >= self._checked[claim][0]:
            try:
                peer = PeerId(found.status.peer)
                await check_syncer(self.session, found.url, peer, invite=self.invite, founder=self.manifest.founder)
                self._checked[claim] = math.inf, None
            except (RemoteProtocolError, RefusedError, TransferError) as exc:
                self._checked[claim] = time.monotonic() + RECHECK_S, exc
                self.why_not = str(exc)
        return self._checked[claim][1]


def _checked_status(raw: Mapping[str, Any], url: str) -> RunStatus:
    """Check the values that may end up in a signed order, so that a stranger's status can't abort the command."""
    status = RunStatus.parse(raw)
    valid = {
        "role": "role" in raw,
        "peer": _is_id(status.peer),
        "term": _in_range(status.term),
        "lineage": _in_range(status.lineage),
        "branch": raw.get("branch") == "" or _is_id(status.branch),
        "rules": status.rules.keys() >= _RULES_OF_EVERY_RELEASE,
        "amended": "amended" in raw and _in_range(*(each.number for each in status.amended)),
        "election": status.election is None or _is_valid(status.election),
    }
    for key, is_valid in valid.items():
        if not is_valid or (key in raw and key not in status.model_fields_set):
            raise RemoteProtocolError(f"{address_from_url(url)} sent a status with an invalid {key} field")
    return status


def _is_valid(election: ElectionInfo) -> bool:
    electors, ranks = [election.seat, *election.offers], [election.held, *(each.held for each in election.offers)]
    return (
        all(map(_is_id, [*election.roster, *(each.peer for each in [*electors, *election.electors])]))
        and all(len(text) < 1024 for each in electors for text in (each.enrolment, each.host, each.address))
        and all(_in_range(*rank) for rank in [*ranks, election.best[:3]])
        and (not election.best[3] or _is_id(election.best[3]))
    )


def _is_id(text: str) -> bool:
    return len(text) == 64 and set(text) <= set("0123456789abcdef")


def _in_range(*values: int) -> bool:
    return all(-1 <= each <= INTEGER_MAX for each in values)  # -1 is the seq before the first entry


@asynccontextmanager
async def open_finder(run: OwnedRun, *, uses_dht: bool = True) -> AsyncIterator[VerifyingFinder]:
    """Open a session signed by the owner, and yield a finder that searches in the background."""
    trusted = [run.local_url, *map(url_from_address, run.invite.contacts)]
    async with signed_session(Principal.of_invite(run.invite, run.identity), trusted) as session:
        finder = VerifyingFinder(run, session)
        async with finder.discovering(run.known, after_s=DIRECTORY_S if uses_dht else math.inf):
            yield finder


async def send_order(
    session: Session, url: str, run: OwnedRun, wish: Wish, signed: str = "", to: PeerId | None = None
) -> None:
    def order(nonce: str) -> str:
        return seal_order(Order(run=run.run, nonce=nonce, wish=wish, signed=signed, to=to), run.identity)

    await post_order(session, url, order)


async def wait_syncer(finder: VerifyingFinder, *, limit_s: float = FIND_S) -> LocatedPeer:
    """Wait for a verified syncer. Raises DirectoryError if none is found within `limit_s`."""
    deadline = time.monotonic() + limit_s
    while True:
        found = await finder.syncer()
        if found is not None:
            return found
        if time.monotonic() >= deadline:
            raise DirectoryError(f"nobody serves this run now (searched for {limit_s:.0f} s): {finder.why_not}")
        await asyncio.sleep(POLL_S)
