"""Contacts are shared by a machine's peers, queried concurrently, and verified before use."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from geo_diloco.common.observability import EventLog
from geo_diloco.common.retry import Backoff
from geo_diloco.config import default_root
from geo_diloco.errors import RemoteProtocolError, TransferError
from geo_diloco.manifest import WIRE_VERSION, BranchId, Digest, RunManifest, Seq, Term
from geo_diloco.node.folder.rundir import RunDir
from geo_diloco.node.search import directory_or_contacts
from geo_diloco.node.startup import contacts as contacts_module
from geo_diloco.node.startup import join
from geo_diloco.node.startup.contacts import (
    ContactBook,
    ContactUpdater,
    Introduction,
    first_introduction,
    introduction_from,
)
from geo_diloco.node.startup.join import JoinContext
from geo_diloco.planning.recipes.presets import demo_manifest
from geo_diloco.protocol.ballots import Elector
from geo_diloco.protocol.messages import EntryHeader, Found
from geo_diloco.runtime.discovery.contacts import Contacts, read_contacts, write_contacts
from geo_diloco.runtime.discovery.records import PeerRecord
from geo_diloco.runtime.net.client import PortClosedError, Session, StalledPathError, make_session
from geo_diloco.runtime.storage.store import BlobStore
from geo_diloco.runtime.transfer.context import TransferContext
from geo_diloco.runtime.wire.identity import Identity
from geo_diloco.runtime.wire.invite import Invite
from geo_diloco.runtime.wire.signed import Signed, seal_entry
from geo_diloco.runtime.wire.urls import address_from_url
from tests.support.node.directories import UnreachableDirectory
from tests.support.runtime.samples import BOOT, D1, PEER, RememberingPort, served

pytestmark = pytest.mark.usefixtures("virtual_time")

FOUNDER = Identity.generate()
MANIFEST = replace(demo_manifest(), nonce="00" * 16, founder=FOUNDER.peer_id)
RUN = MANIFEST.run_id()
IDENTITY = "QmS3GLgjqzHA3WXTxwQTnLF5fxx5DzAMPu7rK1vLfH7Kuo"
MADDR = f"/ip4/127.0.0.1/tcp/31330/p2p/{IDENTITY}"
FAR = f"/ip4/192.0.2.1/tcp/31330/p2p/{IDENTITY}"


@pytest.fixture(autouse=True)
def _own_state(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))


def found_by(identity: Identity) -> Signed:
    """Return the run's first chain entry, signed by the given identity."""
    entry = Found(
        header=EntryHeader(run=RUN, branch=BranchId(""), term=Term(0), seq=Seq(0), prev=Digest("")),
        state_digests=(D1,),
        momentum_digests=(D1,),
        num_elements=(1,),
        layout_digest=D1,
        boot=BOOT,
        roster=(Elector(identity.peer_id, "ab" * 8, "machine", "127.0.0.1:1"),),
    )
    return seal_entry(entry, identity)


def honest(known: Contacts | None = None) -> RememberingPort:
    return RememberingPort(
        run=RUN, manifest=MANIFEST.canonical_bytes(), entries=[found_by(FOUNDER)], known=known or Contacts()
    )


@asynccontextmanager
async def peer_at(folder: Path, port: RememberingPort) -> AsyncIterator[str]:
    """Start a server and yield its address."""
    async with served(BlobStore(folder / f"blobs-{id(port)}"), port) as it:
        yield address_from_url(it.url)


@asynccontextmanager
async def silent_peer() -> AsyncIterator[str]:
    """Yield the address of a server that accepts connections and never answers."""

    async def say_nothing(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read()
        writer.close()

    listener = await asyncio.start_server(say_nothing, "127.0.0.1", 0)
    async with listener:
        yield f"127.0.0.1:{listener.sockets[0].getsockname()[1]}"


def with_session(go: Callable[[Session], Awaitable[Any]]) -> Any:
    async def scenario() -> Any:
        session = make_session()
        try:
            async with asyncio.timeout(20):
                return await go(session)
        finally:
            await session.close()

    return asyncio.run(scenario())


# ---- saving contacts ---------------------------------------------------------------------------------------------


def lines_of(path: Path) -> list[dict[str, Any]]:
    return [json.loads(line) for line in path.read_text().splitlines()]


def test_peers_on_one_machine_share_their_contacts(tmp_path: Path) -> None:
    async def go() -> None:
        log = EventLog()
        one = ContactBook(RUN, log, own=tmp_path / "one.json")
        await one.remember(Contacts(("a.example:1",)))
        await one.remember(Contacts(("b.example:1",)), Contacts(("heard.example:1",)))
        wanted = ("b.example:1", "a.example:1", "heard.example:1")
        assert read_contacts(tmp_path / "one.json").addresses == wanted
        other = ContactBook(RUN, log, own=tmp_path / "other.json", given=("hand.example:1",))
        assert (await other.read()).addresses == ("hand.example:1", *wanted)
        assert other.origin("hand.example:1") == "given by --contact"
        assert other.origin("a.example:1") == "known from an earlier time"

    asyncio.run(go())


def test_damaged_file_is_logged_once_and_rewritten(tmp_path: Path) -> None:
    path = tmp_path / "contacts.json"
    path.write_bytes(b"{half")

    async def go() -> None:
        log = EventLog(tmp_path / "log.jsonl")
        book = ContactBook(RUN, log, own=path)
        assert not await book.read() and not await book.read()
        (line,) = lines_of(tmp_path / "log.jsonl")
        assert line["topic"] == "contacts" and f"{path} can't be read" in line["text"]
        await book.remember(Contacts(("a.example:1",)))
        assert read_contacts(path) == Contacts(("a.example:1",))
        log.close()

    asyncio.run(go())


def test_a_file_is_written_only_when_it_changes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    written: list[Path] = []

    def count(path: Path, contacts: Contacts) -> None:
        written.append(path)
        write_contacts(path, contacts)

    monkeypatch.setattr(contacts_module, "write_contacts", count)

    async def go() -> None:
        book = ContactBook(RUN, EventLog(), own=tmp_path / "own.json")
        for _ in range(3):
            await book.remember(Contacts(("a.example:1",)))

    asyncio.run(go())
    assert written == [RunDir(default_root(RUN)).contacts, tmp_path / "own.json"]


def test_failed_write_is_logged_and_contacts_stay_in_memory(tmp_path: Path) -> None:
    blocked = tmp_path / "file"
    blocked.write_text("")

    async def go() -> None:
        log = EventLog(tmp_path / "log.jsonl")
        book = ContactBook(RUN, log, own=blocked / "contacts.json")
        await book.remember(Contacts(("a.example:1",)))
        assert book.known.addresses == ("a.example:1",)
        log.close()

    asyncio.run(go())
    assert any("can't be written" in line["text"] for line in lines_of(tmp_path / "log.jsonl"))


# ---- asking ------------------------------------------------------------------------------------------------------


def test_first_valid_answer_wins_without_waiting_for_silent_contacts(tmp_path: Path) -> None:
    async def go(session: Session) -> None:
        known = Contacts(("127.0.0.1:9",), (MADDR,))
        async with silent_peer() as silent, peer_at(tmp_path, honest(known)) as good:
            found = await first_introduction(session, RUN, [silent, "127.0.0.1:1", good])
            assert found == Introduction(address=good, manifest=MANIFEST.canonical_bytes(), contacts=known)

    with_session(go)


def lying(**change: Any) -> RememberingPort:
    port = honest()
    for name, value in change.items():
        setattr(port, name, value)
    return port


@pytest.mark.parametrize(
    ("port", "why"),
    [
        (lying(manifest=RunManifest(nonce="11" * 16).canonical_bytes()), "serves run"),
        (lying(entries=[]), "has no election proof yet"),
        (lying(entries=[found_by(Identity.generate())]), "does not begin with the founder's `found`"),
        (lying(entries=[found_by(FOUNDER), found_by(FOUNDER)]), "not proven"),
    ],
    ids=["another run", "no proof", "another founder", "a wrong proof"],
)
def test_invalid_contact_is_reported_and_does_not_block_a_valid_one(
    tmp_path: Path, port: RememberingPort, why: str
) -> None:
    async def go(session: Session) -> None:
        async with peer_at(tmp_path, port) as liar:
            problems = await first_introduction(session, RUN, [liar])
            assert isinstance(problems, dict) and why in str(problems[liar])
            async with peer_at(tmp_path, honest()) as good:
                found = await first_introduction(session, RUN, [liar, good])
                assert isinstance(found, Introduction) and found.address == good

    with_session(go)


def test_each_unreachable_contact_gets_a_reason(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(contacts_module, "ANSWER_S", 0.05)

    async def go(session: Session) -> None:
        async with silent_peer() as silent:
            problems = await first_introduction(session, RUN, [silent, "127.0.0.1:1"])
            assert isinstance(problems, dict)
            assert isinstance(problems[silent], StalledPathError)
            assert isinstance(problems["127.0.0.1:1"], PortClosedError)
            assert "may be over" not in join._describe_failures(problems)
            del problems[silent]
            assert "may be over or on another machine" in join._describe_failures(problems)

    with_session(go)


def test_loopback_addresses_from_a_remote_peer_are_dropped(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    known = Contacts(("127.0.0.1:9", "a.example:1"), (MADDR, FAR))

    async def go(session: Session) -> None:
        async with peer_at(tmp_path, honest(known)) as address:
            assert (await introduction_from(session, RUN, address)).contacts == known
            monkeypatch.setattr(
                contacts_module, "is_loopback", lambda each: "127.0.0.1" in each and not each.startswith(address)
            )
            found = await introduction_from(session, RUN, address)
            assert found.contacts == Contacts(("a.example:1",), (FAR,))

    with_session(go)


# ---- joining -----------------------------------------------------------------------------------------------------


def joiner_in(folder: Path, session: Session, log: EventLog, *given: str) -> JoinContext:
    folder.mkdir(exist_ok=True)
    run_dir = RunDir(folder)
    book = ContactBook(RUN, log, own=run_dir.contacts, given=given)
    invite = Invite(run=RUN, bootstraps=("/ip4/127.0.0.1/tcp/1/p2p/Qm1",))
    identity, directory = Identity.generate(), UnreachableDirectory()
    return JoinContext(invite, run_dir, identity, log, directory, TransferContext(session), book)  # type: ignore[arg-type]


def test_joining_through_a_contact_is_logged_and_seeds_the_directory(tmp_path: Path) -> None:
    async def go(session: Session) -> None:
        log = EventLog(tmp_path / "log.jsonl")
        async with peer_at(tmp_path, honest(Contacts(maddrs=(MADDR,)))) as good:
            joiner = joiner_in(tmp_path / "peer", session, log, "127.0.0.1:1", good)
            await join._find_run(joiner)
            assert joiner.manifest == MANIFEST and joiner.url == f"https://peer@{good}"
            assert joiner.directory.learned == [MADDR]  # type: ignore[attr-defined]
            assert read_contacts(joiner.run_dir.contacts) == Contacts((good,), (MADDR,))
        log.close()
        texts = [line["text"] for line in lines_of(tmp_path / "log.jsonl")]
        assert texts[0] == f"no bootstrap answers: joining through {good}, given by --contact"

    with_session(go)


def test_a_restarted_standby_does_not_look_for_the_run_at_its_own_address(tmp_path):
    async def go(session):
        joiner = joiner_in(tmp_path / "peer", session, EventLog())
        await joiner.book.remember(Contacts(("127.0.0.1:1", "127.0.0.1:2")))
        book = ContactBook(RUN, EventLog(), own_address="127.0.0.1:1")
        assert (await book.read()).addresses == ("127.0.0.1:2",)
        await book.remember(Contacts(("127.0.0.1:3",)))
        assert "127.0.0.1:1" in (await joiner.book.read()).addresses, "other peers of this machine still need it"

        records = [SimpleNamespace(peer=peer) for peer in (joiner.identity.peer_id, FOUNDER.peer_id)]
        joiner.directory.can_find, joiner.directory.find = True, lambda run: asyncio.sleep(0, records)
        assert await joiner.find_records() == records[1:]

    with_session(go)


def test_join_retries_and_picks_up_newly_saved_contacts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Backoff.__init__, "__defaults__", (0.01, 0.02, 0.5))

    async def go(session: Session) -> None:
        log = EventLog(tmp_path / "log.jsonl")
        joiner = joiner_in(tmp_path / "peer", session, log)
        looking = asyncio.ensure_future(join._find_run(joiner))
        texts: list[str] = []
        while not any("--contact HOST:PORT names one" in text for text in texts):
            await asyncio.sleep(0.001)
            texts = [line["text"] for line in lines_of(tmp_path / "log.jsonl")]
        other = ContactBook(RUN, log)
        await other.remember(Contacts(("127.0.0.1:1",)))
        while not any("answers (1 asked)" in text for text in texts):
            await asyncio.sleep(0.001)
            texts = [line["text"] for line in lines_of(tmp_path / "log.jsonl")]
        async with peer_at(tmp_path, honest()) as good:
            await other.remember(Contacts((good,)))
            await looking
        log.close()
        assert f"joining through {good}, known from an earlier time" in lines_of(tmp_path / "log.jsonl")[-2]["text"]

    with_session(go)


class Arrived(Exception):
    """Raised when the search reaches the peer that has the state."""


def test_next_contact_is_tried_if_the_state_download_fails(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Backoff.__init__, "__defaults__", (0.01, 0.02, 0.5))
    asked: list[str] = []

    async def state_from(joiner: JoinContext, url: str, *unused: Any, **more: Any) -> None:
        asked.append(url)
        if url == "https://peer@good.example:1":
            raise Arrived
        raise RemoteProtocolError("a snapshot that nobody signed")

    monkeypatch.setattr(join, "_catch_up_from", state_from)

    async def go(session: Session) -> None:
        joiner = joiner_in(tmp_path / "peer", session, EventLog(), "liar.example:1", "good.example:1")
        joiner.url = "https://peer@liar.example:1"
        with pytest.raises(Arrived):
            await join.catch_up(joiner, None)

    with_session(go)
    assert asked == ["https://peer@liar.example:1", "https://peer@liar.example:1", "https://peer@good.example:1"]


def test_contacts_are_candidates_only_where_the_directory_names_nobody() -> None:
    record = PeerRecord(
        run=RUN,
        peer=PEER,
        roles=("standby",),
        address="a.example:1",
        term=Term(1),
        boot=BOOT,
        head_seq=Seq(0),
        wire_version=WIRE_VERSION,
    )
    contacts = Contacts(("b.example:1",))
    assert directory_or_contacts([record], contacts) == [(PEER, "a.example:1")]
    assert directory_or_contacts([replace(record, roles=("learner",), address="")], contacts) == [(None, "b.example:1")]


# ---- remembering -------------------------------------------------------------------------------------------------


def test_responding_peers_are_saved_first_and_their_contacts_last(tmp_path: Path) -> None:
    async def go(session: Session) -> None:
        heard = [f"/ip4/127.0.0.1/tcp/{port}/p2p/{IDENTITY}" for port in range(1, 7)]
        book = ContactBook(RUN, EventLog(), own=tmp_path / "own.json")
        await book.remember(Contacts(("old.example:1",), (FAR,)))
        learned: list[str] = []
        async with peer_at(tmp_path, honest(Contacts(("heard.example:1",), tuple(heard)))) as good:
            updater = ContactUpdater(
                book,
                session,
                own=lambda: Contacts(("me.example:1",)),
                named=lambda: ("127.0.0.1:1", good, "me.example:1"),
                learn=learned.extend,
            )
            await updater.refresh()
        kept = read_contacts(tmp_path / "own.json")
        assert kept.addresses == ("me.example:1", good, "old.example:1", "heard.example:1")
        assert kept.maddrs == (*heard[:4], FAR, *heard[4:])
        assert learned == list(kept.maddrs)

    with_session(go)


def test_unreachable_or_malformed_contact_raises(tmp_path: Path) -> None:
    async def go(session: Session) -> None:
        with pytest.raises(TransferError):
            await introduction_from(session, RUN, "127.0.0.1:1")
        with pytest.raises(RemoteProtocolError):
            await introduction_from(session, RUN, "nonsense")

    with_session(go)


def test_an_empty_directory_does_not_delay_the_contacts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(join, "HEAD_START_S", 1e6)

    async def go(session: Session) -> None:
        async with peer_at(tmp_path, honest()) as good:
            joiner = joiner_in(tmp_path / "peer", session, EventLog(), good)
            joiner.directory.can_find = True
            joiner.directory.wait_readable = joiner.directory.wait_first_attempt
            await asyncio.wait_for(join._find_run(joiner), 60)
            assert joiner.url == f"https://peer@{good}"

    with_session(go)
