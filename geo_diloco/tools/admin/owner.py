"""Load the run owner's key, and verify peers' claims before `amend` and `reform` act on them.

The chain proves who the syncer is, and the peer proves that it has that key by signing for one connection.
RemoteProtocolError and RefusedError mean that a claim was contradicted. TransferError means that there was no answer,
which may be the network's fault. A syncer's report of its lease, electors and rules is not verified.

The time limits of the owner's commands suit the default lease, and `lease_scaled` extends them for longer ones.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import Any, Literal

from geo_diloco.common.retry import at_most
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
from geo_diloco.manifest import ElectionSpec, PeerId, RunId, RunManifest
from geo_diloco.node.addresses.settings import read_ports
from geo_diloco.node.folder.credentials import folder_principal
from geo_diloco.node.folder.rundir import RunDir, is_held, serving_folder
from geo_diloco.node.search import POLL_S, fetch_authority, known_contacts, likely_urls
from geo_diloco.protocol.amendments import AMENDABLE
from geo_diloco.protocol.ballots import Rank
from geo_diloco.protocol.chain.tail import TAIL_MAX
from geo_diloco.runtime.discovery.contacts import Contacts
from geo_diloco.runtime.net.access import AccessControl
from geo_diloco.runtime.net.client import (
    Session,
    TransferRefused,
    fetch_entries,
    fetch_status,
    plain_text,
    post_order,
)
from geo_diloco.runtime.net.control import check_peer_at, check_wire_version, connect_control
from geo_diloco.runtime.net.signing import signed_session
from geo_diloco.runtime.storage.policy import PolicyStore
from geo_diloco.runtime.wire.authorization import Principal
from geo_diloco.runtime.wire.identity import Identity
from geo_diloco.runtime.wire.invite import Invite, parse_folder_or_invite
from geo_diloco.runtime.wire.proof import Authority, belongs_in_proof, check_entry
from geo_diloco.runtime.wire.signed import INTEGER_MAX, Order, Signed, open_entry, seal_order
from geo_diloco.runtime.wire.status import ElectionInfo, RunStatus
from geo_diloco.runtime.wire.urls import address_from_url, url_from_address
from geo_diloco.tools.admin.locate import LocatedPeer, PeerFinder

FIND_S = 30.0
ANSWER_S = 5.0
VERIFY_S = 10.0
"""The timeout for each step of verifying a peer's claim."""
RECHECK_S = 3.0
"""How long to wait before checking a rejected claim again, since the peer may have been elected meanwhile."""
DIRECTORY_S = 2.0
"""Delay before the DHT is searched too."""
SLOW_FACTOR = 6
"""How much longer each request may take after a search in which requests timed out."""
Wish = Literal["amend", "reform", "hand_over", "rollback"]


class KeyNotProven(TransferError):
    """The chain names this peer, but it did not prove its key: it may be at its connection limit, or an impostor."""


def lease_scaled(seconds: float, manifest: RunManifest) -> float:
    """Extend a time limit in proportion to the run's lease, if that is longer than the default."""
    return seconds * max(1.0, manifest.election.lease_seconds / ElectionSpec().lease_seconds)


def running_status(folder: RunDir, run: RunId) -> RunStatus | None:
    """Return the status of the folder's peer, or None if it does not run or answer."""

    async def fetch(url: str) -> RunStatus:
        async with signed_session(folder_principal(folder, run)) as session:
            return RunStatus.parse(await fetch_status(session, url))

    url = read_ports(folder).url
    if not url or not is_held(folder.root):
        return None
    try:
        return asyncio.run(fetch(url))
    except TransferError, RemoteProtocolError:
        return None


async def check_syncer(
    session: Session, url: str, peer: PeerId, *, invite: Invite, founder: PeerId, limit_s: float = VERIFY_S
) -> None:
    """Verify that `peer` won the latest term that is durable at `url`, and that it is the one answering there."""
    try:
        async with asyncio.timeout(limit_s):
            authority = await fetch_authority(session, url, run=invite.run, founder=founder)
    except TimeoutError as exc:
        raise TransferError(f"{address_from_url(url)} sent no election proof within {limit_s:.0f} s") from exc
    opened = authority.opened.get(authority.term)
    if opened is None or opened.syncer != peer:
        elected = "nobody" if opened is None else opened.syncer[:8]
        raise RemoteProtocolError(
            f"{address_from_url(url)} claims that {peer[:8]} is the syncer, but its chain names {elected}", peer=peer
        )
    try:
        connection = connect_control(session, url, Identity.generate(), invite.run, expected_peer=peer)
        async with asyncio.timeout(limit_s), connection:
            pass  # the greeting is signed for this connection
    except TimeoutError as exc:
        raise KeyNotProven(f"{address_from_url(url)} did not prove in {limit_s:.0f} s that it is {peer[:8]}") from exc
    except TransferError as exc:
        raise KeyNotProven(f"{address_from_url(url)} did not prove that it is {peer[:8]}: {plain_text(exc)}") from exc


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
    if isinstance(place, Invite):
        folder, invite = None, place
    else:
        folder = serving_folder(place)
        invite = _invite_in(folder)
    url = "" if folder is None else read_ports(folder).url
    key = key or (None if folder is None else folder.key)
    if key is None:
        raise ConfigError("an invite alone has no key: give --key with the founder's key.pem, or its run directory")
    if not key.is_file():
        raise ConfigError(f"{key} is not a file: give --key with the founder's key.pem")
    known = known_contacts(invite.run, checked_contacts(contacts), *filter(None, [folder]))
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
        self._has_timed_out = False
        self._is_slow = False
        self.has_heard_founder = False
        """Whether a status came from the founder, even one that was then rejected."""

    @cached_property
    def manifest(self) -> RunManifest:
        """The run's manifest, available once a peer has answered."""
        return manifest_from_bytes(self.manifest_bytes)

    @cached_property
    def _access(self) -> AccessControl:
        own = Principal.of_invite(self.invite, self._run.identity)
        return AccessControl(self.manifest, PolicyStore(self.manifest, self._run.folder), own)

    def scaled(self, seconds: float) -> float:
        """Extend a time limit for the run's lease, which is known once a peer has answered."""
        with suppress(ManifestError):
            if self.manifest_bytes:
                return lease_scaled(seconds, self.manifest)
        return seconds

    def request_s(self, seconds: float) -> float:
        return self.scaled(seconds) * (SLOW_FACTOR if self._is_slow else 1)

    def allow_slow_answers(self) -> bool:
        """Give all later requests more time if one has timed out. Return whether another search is worthwhile."""
        if self._is_slow or not self._has_timed_out:
            return False
        self._is_slow = True
        self._silent_until.clear()
        self._checked.clear()
        return True

    @property
    def why_nobody(self) -> str:
        """Why the search found no syncer. A refusal explains more than the last failure."""
        return self._refusal or self.why_not

    def _record_failure(self, url: str, error: Exception) -> None:
        super()._record_failure(url, error)
        if isinstance(error, TimeoutError):
            self._has_timed_out = True

    async def answers(self) -> list[LocatedPeer]:
        """Return the answering peers that may serve, so that a reform makes no learner or revoked peer a syncer."""
        found = await super().answers()
        allowed = await asyncio.gather(*map(self.may_serve, found))
        return [each for each, is_allowed in zip(found, allowed, strict=True) if is_allowed]

    async def may_serve(self, found: LocatedPeer) -> bool:
        peer, policy = PeerId(found.status.peer), self._access.policy
        if not policy.current.token_key:
            return not policy.current.revokes(peer)
        try:
            async with asyncio.timeout(self.request_s(ANSWER_S)):
                await check_peer_at(found.url, self.invite.run, peer, access=self._access)
        except (RemoteProtocolError, RefusedError) as exc:
            self.why_not = str(exc)
            return False
        except (TimeoutError, TransferError) as exc:
            self._has_timed_out |= isinstance(exc, TimeoutError)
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
        self.has_heard_founder |= raw.get("peer") == self.manifest.founder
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
        if not verified:
            self.needs_directory.set()
        return max(verified or named, key=lambda each: each.status.term, default=None)

    async def claim_error(self, found: LocatedPeer) -> ClaimError | None:
        """Return why the peer's claim to be the syncer is rejected, or None if it is verified."""
        claim = (found.url, found.status.peer, found.status.branch, found.status.term)
        if claim not in self._checked or time.monotonic() >= self._checked[claim][0]:
            try:
                peer = PeerId(found.status.peer)
                founder = self.manifest.founder
                limit_s = self.request_s(VERIFY_S)
                await check_syncer(self.session, found.url, peer, invite=self.invite, founder=founder, limit_s=limit_s)
                self._checked[claim] = math.inf, None
            except (RemoteProtocolError, RefusedError, TransferError) as exc:
                self._checked[claim] = time.monotonic() + RECHECK_S, exc
                self._has_timed_out |= isinstance(exc.__cause__, TimeoutError)
                self.why_not = plain_text(exc)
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
        "rules": status.rules.keys() >= AMENDABLE.keys(),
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
async def open_finder(run: OwnedRun, *, uses_dht: bool = True, is_lazy: bool = False) -> AsyncIterator[VerifyingFinder]:
    """Open a session signed by the owner, and yield a finder that searches in the background.

    One that `is_lazy` opens the DHT only once it has missed the syncer. The process must wait for that to import torch.
    Raises WireMismatch if the folder's own peer runs with another wire version, as it may after an upgrade.
    """
    trusted = [run.local_url, *map(url_from_address, run.invite.contacts)]
    async with signed_session(Principal.of_invite(run.invite, run.identity), trusted) as session:
        if run.folder is not None and run.local_url and is_held(run.folder):
            async with at_most(ANSWER_S):
                await check_wire_version(session, run.local_url, run.run)
        finder = VerifyingFinder(run, session)
        if is_lazy:
            finder.needs_directory.clear()
        async with finder.discovering(run.known, after_s=DIRECTORY_S if uses_dht else math.inf):
            yield finder


async def send_order(
    session: Session, url: str, run: OwnedRun, wish: Wish, signed: str = "", to: PeerId | None = None
) -> None:
    def order(nonce: str) -> str:
        return seal_order(Order(run=run.run, nonce=nonce, wish=wish, signed=signed, to=to), run.identity)

    await post_order(session, url, order)


async def wait_syncer(finder: VerifyingFinder, *, limit_s: float | None = None) -> LocatedPeer:
    """Wait for a verified syncer. Raises DirectoryError if none is found.

    Without `limit_s`, the search lasts long enough for an election, and ends with another try for slow peers.
    """
    started = time.monotonic()
    while True:
        found = await finder.syncer()
        if found is not None:
            return found
        waited_s = time.monotonic() - started
        if limit_s is None:
            is_over = waited_s >= finder.scaled(FIND_S) and not finder.allow_slow_answers()
        else:
            is_over = waited_s >= limit_s
        if is_over:
            raise DirectoryError(
                f"nobody serves this run now (searched for {waited_s:.0f} s): {finder.why_nobody}",
                remedy="see `geo-diloco status`, and repeat the command once the run has a syncer",
            )
        await asyncio.sleep(POLL_S)
