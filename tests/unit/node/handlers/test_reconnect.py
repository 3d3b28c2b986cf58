"""`Reconnector` dials the hint, the chain's addresses and then the directory's, and repeats after a disconnect."""

from __future__ import annotations

import asyncio
import io
from collections.abc import Awaitable, Callable
from types import SimpleNamespace
from typing import Any

import pytest

from geo_diloco.common.observability import EventLog
from geo_diloco.common.retry import Backoff
from geo_diloco.errors import RefusedError, TransferError
from geo_diloco.manifest import PeerId
from geo_diloco.node.handlers import reconnect as seeking
from geo_diloco.node.handlers.reconnect import Reconnector
from geo_diloco.protocol.effects import SeekSyncer
from geo_diloco.protocol.events import Tick
from geo_diloco.runtime.driver import Driver
from geo_diloco.runtime.wire.urls import address_from_url, url_from_address
from tests.support.node.fake_core import RecordingCore

pytestmark = pytest.mark.usefixtures("virtual_time")

ME, ANN, BOB, EVE = (PeerId(letter * 64) for letter in "eabc")


class Peer:
    """Holds a `Reconnector`, and stands in for its links and its source pool."""

    def __init__(self) -> None:
        self.core = RecordingCore()
        self.core.election = SimpleNamespace(role="peer")
        self.driver = Driver(self.core, log=EventLog())  # type: ignore[arg-type]
        self.roster: list[tuple[PeerId, str]] = []
        self.directory: list[tuple[PeerId | None, str]] = []
        self.answers: dict[str, asyncio.Future[str] | Exception] = {}
        self.peer_at: dict[str, PeerId] = {}
        """The peer at each address, for dials that expect no particular peer."""
        self.slow: dict[str, asyncio.Event] = {}
        """Events that dials to these addresses wait for."""
        self.dialed: list[str] = []
        self.cancelled: list[str] = []
        self.changed = asyncio.Event()
        self.log_text = io.StringIO()
        self.finished = False
        self.found: list[str] = []
        self.serving: list[str] = []
        fake: Any = self
        self.reconnector = Reconnector(
            self.driver,
            fake,
            fake,
            own=ME,
            look_up=self._look_up,
            is_final=lambda peer: peer == ANN,
            is_finished=lambda: self.finished,
            log=EventLog(stream=self.log_text),
        )

    async def _look_up(self) -> list[tuple[PeerId | None, str]]:
        return self.directory

    def roster_addresses(self) -> list[tuple[PeerId, str]]:
        return self.roster

    def url_of(self, peer: PeerId) -> str | None:
        return None

    def set_presumed_syncer(self, url: str) -> None:
        assert "//peer@" not in url, "transfers are pinned to the peer that answered"
        self.found.append(address_from_url(url))

    def working_address(self, peer: PeerId, announced: str) -> str:
        return announced

    def reached(self, peer: PeerId, url: str) -> None:
        pass

    def set_confirmed_syncer(self, url: str) -> None:
        self.serving.append(address_from_url(url))

    def lost(self) -> None:
        self.found.append("")

    def up(self, url: str) -> asyncio.Future[str]:
        """Make dials to the address succeed, and return a future that ends the connection."""
        self.answers[url] = asyncio.get_running_loop().create_future()
        return self.answers[url]  # type: ignore[return-value]

    async def seek(self, url: str, peer: PeerId | None, *, up: Callable[[PeerId], None]) -> str:
        assert url == url_from_address(address_from_url(url), peer=peer)
        url = address_from_url(url)
        self.dialed.append(url)
        self.changed.set()
        if url in self.slow:
            try:
                await self.slow[url].wait()
            except asyncio.CancelledError:
                self.cancelled.append(url)
                self.changed.set()
                raise
        answer = self.answers.get(url, TransferError("nobody is there"))
        if isinstance(answer, Exception):
            raise answer
        up(peer or self.peer_at.get(url, EVE))
        return await asyncio.shield(answer)

    def hint(self, peer: PeerId | None, address: str = "") -> None:
        self.reconnector.interpreters()[SeekSyncer](SeekSyncer(peer, address))

    async def wait_until(self, holds: Callable[[], bool]) -> None:
        while not holds():
            self.changed.clear()
            await self.changed.wait()

    async def wait_dialed(self, *urls: str) -> None:
        """Wait until the most recent dials are to these addresses, in this order."""
        await self.wait_until(lambda: tuple(self.dialed[-len(urls) :]) == urls)


def with_peer(monkeypatch: pytest.MonkeyPatch, script: Callable[[Peer], Awaitable[None]]) -> None:
    monkeypatch.setattr(Backoff.__init__, "__defaults__", (0.01, 0.02, 0.5))

    async def scenario() -> None:
        it = Peer()
        seeking = asyncio.ensure_future(it.reconnector.run())
        async with asyncio.timeout(10):
            await script(it)
        seeking.cancel()
        await asyncio.gather(seeking, return_exceptions=True)
        await it.driver.close()

    asyncio.run(scenario())


def test_a_peer_that_is_elected_does_not_warn_of_the_link_that_it_closes(monkeypatch):
    async def script(it):
        ends = it.up("a:1")
        it.hint(ANN, "a:1")
        await it.wait_dialed("a:1")
        it.core.election.role = "syncer"
        ends.set_result("elected")
        await asyncio.sleep(1)  # in virtual time
        assert it.found == ["a:1", ""]
        assert "a:1" not in it.log_text.getvalue()

    with_peer(monkeypatch, script)


def test_warnings_name_a_lost_syncer_and_stop_once_the_run_is_finished(monkeypatch: pytest.MonkeyPatch) -> None:
    async def script(it: Peer) -> None:
        ends = it.up("a:1")
        it.hint(ANN, "a:1")
        await it.wait_dialed("a:1")
        it.reconnector.welcomed_by(ANN)
        it.directory = [(EVE, "c:1")]
        ends.set_result("connection lost")
        await it.wait_until(lambda: it.dialed.count("c:1") == 2)
        assert "link a:1: lost the syncer, searching for it: connection lost" in it.log_text.getvalue()
        assert "link c:1: found no syncer here, trying others: nobody is there" in it.log_text.getvalue()
        it.up("b:1")
        it.hint(BOB, "b:1")
        await it.wait_dialed("b:1")
        it.hint(EVE, "d:1")  # BOB is not the syncer, and names EVE
        it.finished = True
        it.directory = []
        await it.wait_until(lambda: it.dialed.count("d:1") == 1)
        it.hint(EVE, "d:1")
        await it.wait_until(lambda: it.dialed.count("d:1") == 2)
        assert "b:1" not in it.log_text.getvalue() and "d:1" not in it.log_text.getvalue()

    with_peer(monkeypatch, script)


def test_chain_addresses_are_dialed_before_the_directory_and_each_only_once(monkeypatch: pytest.MonkeyPatch) -> None:
    async def script(it: Peer) -> None:
        it.roster = [(ANN, "a:1"), (ME, "e:1"), (BOB, "b:1"), (BOB, "")]
        it.directory = [(EVE, "c:1"), (ANN, "a:1"), (EVE, "not an address")]
        await it.wait_dialed("c:1")
        assert it.dialed == ["a:1", "b:1", "c:1"]

    with_peer(monkeypatch, script)


def test_contacts_without_peer_ids_are_dialed_in_turn(monkeypatch: pytest.MonkeyPatch) -> None:
    async def script(it: Peer) -> None:
        it.directory = [(None, "a:1"), (None, "b:1")]
        await it.wait_dialed("a:1", "b:1")
        it.directory = [(None, "b:1"), (None, "a:1"), (None, "c:1")]
        await it.wait_until(lambda: len(it.dialed) >= 5)
        assert it.dialed[2:5] == ["c:1", "a:1", "b:1"]

    with_peer(monkeypatch, script)


def test_hint_replaces_the_current_connection(monkeypatch: pytest.MonkeyPatch) -> None:
    async def script(it: Peer) -> None:
        it.roster = [(ANN, "a:1")]
        it.up("a:1")
        await it.wait_dialed("a:1")
        assert it.reconnector.connection > 0 and it.found[-1] == "a:1"
        it.up("b:1")
        it.hint(BOB, "b:1")
        await it.wait_dialed("b:1")
        assert it.found[-3:] == ["a:1", "", "b:1"]

    with_peer(monkeypatch, script)


def test_lost_syncer_is_dialed_last(monkeypatch: pytest.MonkeyPatch) -> None:
    """It may be unreachable, which takes seconds to detect."""

    async def script(it: Peer) -> None:
        it.up("a:1")
        it.hint(ANN, "a:1")
        await it.wait_dialed("a:1")
        it.roster = [(ANN, "a:1"), (BOB, "b:1"), (EVE, "c:1")]
        lost = it.answers.pop("a:1")
        assert isinstance(lost, asyncio.Future)
        lost.set_result("connection lost")
        await it.wait_dialed("c:1")
        assert it.dialed == ["a:1", "b:1", "c:1"]

    with_peer(monkeypatch, script)


def test_uploads_go_only_to_the_peer_that_sent_the_welcome(monkeypatch: pytest.MonkeyPatch) -> None:
    async def script(it: Peer) -> None:
        it.roster = [(ANN, "a:1")]
        it.up("a:1")
        await it.wait_dialed("a:1")
        assert it.found == ["a:1"] and it.serving == []
        it.reconnector.welcomed_by(BOB)
        assert it.serving == []
        it.reconnector.welcomed_by(ANN)
        assert it.serving == ["a:1"]

    with_peer(monkeypatch, script)


def test_peer_that_is_not_the_syncer_is_dialed_last(monkeypatch: pytest.MonkeyPatch) -> None:
    async def script(it: Peer) -> None:
        it.roster = [(ANN, "a:1"), (BOB, "b:1")]
        it.up("a:1")
        await it.wait_dialed("a:1")
        it.hint(None)
        await it.wait_dialed("a:1", "b:1", "a:1")

    with_peer(monkeypatch, script)


def test_reconnects_after_a_disconnect(monkeypatch: pytest.MonkeyPatch) -> None:
    async def script(it: Peer) -> None:
        it.roster = [(ANN, "a:1")]
        first = it.up("a:1")
        await it.wait_dialed("a:1")
        number = it.reconnector.connection
        it.up("a:1")
        first.set_result("lost")
        await it.wait_dialed("a:1", "a:1")
        assert it.reconnector.connection > number

    with_peer(monkeypatch, script)


def test_syncer_does_not_dial(monkeypatch: pytest.MonkeyPatch) -> None:
    async def script(it: Peer) -> None:
        it.roster = [(ANN, "a:1")]
        it.up("a:1")
        await it.wait_dialed("a:1")
        it.core.election.role = "syncer"
        it.driver.feed(Tick())
        await asyncio.sleep(0.1)
        assert it.dialed == ["a:1"] and it.reconnector.connection == 0
        it.core.election.role = "peer"
        it.driver.feed(Tick())
        await it.wait_dialed("a:1", "a:1")

    with_peer(monkeypatch, script)


def test_only_a_refusal_by_the_run_is_final(monkeypatch: pytest.MonkeyPatch) -> None:
    async def script(it: Peer) -> None:
        it.roster = [(BOB, "b:1")]
        it.answers["b:1"] = RefusedError("go away")
        await it.wait_dialed("b:1", "b:1")
        assert it.reconnector.refused is None
        it.answers["a:1"] = RefusedError("no token")
        it.hint(ANN, "a:1")
        await it.wait_dialed("a:1")
        await asyncio.sleep(0.05)
        assert it.reconnector.refused is not None
        number = len(it.dialed)
        await asyncio.sleep(0.1)
        assert len(it.dialed) == number

    with_peer(monkeypatch, script)


def test_refusal_is_final_once_a_contact_is_identified(monkeypatch: pytest.MonkeyPatch) -> None:
    async def script(it: Peer) -> None:
        it.peer_at["a:1"] = ANN
        connection = it.up("a:1")
        it.directory = [(None, "a:1")]
        await it.wait_until(lambda: it.reconnector.connection > 0)
        connection.set_exception(RefusedError("another process has joined with this peer's identity"))
        await asyncio.sleep(0.05)
        assert it.reconnector.refused is not None and it.dialed == ["a:1"]

    with_peer(monkeypatch, script)


def test_leaving_peer_stops_dialing(monkeypatch: pytest.MonkeyPatch) -> None:
    async def script(it: Peer) -> None:
        it.roster = [(ANN, "a:1")]
        lost = it.up("a:1")
        await it.wait_dialed("a:1")
        it.reconnector.leave()
        lost.set_result("leaving")
        await asyncio.sleep(0.1)
        assert it.dialed == ["a:1"]

    with_peer(monkeypatch, script)


# ---- slow dials --------------------------------------------------------------------------------------------------


def slow_dials(monkeypatch: pytest.MonkeyPatch, slow_s: float = 0.01) -> None:
    monkeypatch.setattr(seeking, "SLOW_S", slow_s)


def test_slow_dial_is_cancelled_when_the_next_one_connects(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    slow_dials(monkeypatch)

    async def script(it: Peer) -> None:
        it.slow["a:1"] = asyncio.Event()
        it.up("b:1")
        it.roster = [(ANN, "a:1"), (BOB, "b:1"), (EVE, "c:1")]
        await it.wait_until(lambda: it.cancelled == ["a:1"])
        assert it.dialed == ["a:1", "b:1"] and it.found == ["b:1"]
        assert it.reconnector.connection == 2
        it.reconnector.welcomed_by(BOB)
        assert it.serving == ["b:1"]

    with_peer(monkeypatch, script)


def test_slow_dial_that_connects_cancels_the_next_one(monkeypatch: pytest.MonkeyPatch) -> None:
    slow_dials(monkeypatch)

    async def script(it: Peer) -> None:
        it.slow = {"a:1": asyncio.Event(), "b:1": asyncio.Event()}
        connection = it.up("a:1")
        it.roster = [(ANN, "a:1"), (BOB, "b:1")]
        await it.wait_dialed("a:1", "b:1")
        it.slow["a:1"].set()
        await it.wait_until(lambda: it.cancelled == ["b:1"])
        assert it.found == ["a:1"] and it.reconnector.connection > 0
        connection.set_result("lost")
        await it.wait_until(lambda: len(it.dialed) > 2)
        assert it.found[:2] == ["a:1", ""]

    with_peer(monkeypatch, script)


def test_a_dial_that_connects_during_a_lookup_stays_the_connection(monkeypatch: pytest.MonkeyPatch) -> None:
    slow_dials(monkeypatch)

    async def script(it: Peer) -> None:
        async def look_up() -> list[tuple[PeerId | None, str]]:
            it.slow["a:1"].set()
            await asyncio.sleep(0.1)
            return [(BOB, "b:1")]

        it.reconnector._look_up = look_up
        it.slow["a:1"] = asyncio.Event()
        it.roster = [(ANN, "a:1")]
        connection, _ = it.up("a:1"), it.up("b:1")
        await asyncio.sleep(0.3)
        assert it.dialed == it.found == ["a:1"] and it.reconnector.connection > 0
        connection.set_result("lost")
        await it.wait_dialed("a:1", "b:1")

    with_peer(monkeypatch, script)


def test_the_end_of_a_superseded_connection_leaves_the_other_one_up(monkeypatch: pytest.MonkeyPatch) -> None:
    slow_dials(monkeypatch)

    async def script(it: Peer) -> None:
        it.slow = {"a:1": asyncio.Event(), "b:1": asyncio.Event()}
        it.roster = [(ANN, "a:1"), (BOB, "b:1")]
        await it.wait_dialed("a:1", "b:1")
        it.reconnector._dials[0].is_up = True
        it.up("b:1")
        it.slow["b:1"].set()
        await asyncio.sleep(0.1)
        assert it.found == ["b:1"] and it.reconnector.connection > 0

    with_peer(monkeypatch, script)


@pytest.mark.parametrize("is_elected", [True, False])
def test_peers_that_answer_are_asked_again_during_an_election(monkeypatch: pytest.MonkeyPatch, is_elected) -> None:
    slow_dials(monkeypatch)
    monkeypatch.setattr(seeking, "ASK_AGAIN_S", 0.01)
    monkeypatch.setattr(seeking, "ELECTION_S", 0.4)
    monkeypatch.setattr(seeking, "SUCCESSOR_FIRST_S", 0.2)

    async def script(it: Peer) -> None:
        it.roster = [(ANN, "a:1"), (BOB, "b:1")]
        connection = it.up("a:1")
        await it.wait_dialed("a:1")
        it.reconnector.welcomed_by(ANN)
        it.slow["a:1"] = asyncio.Event()
        it.directory = [(EVE, "c:1")]
        it.up("b:1").set_result("not the syncer")
        connection.set_result("connection lost")
        await it.wait_dialed("b:1", "b:1")
        assert it.dialed == ["a:1", "b:1", "b:1"]
        if is_elected:
            it.up("b:1")
            await asyncio.sleep(0.1)
            assert it.reconnector.connection > 0 and it.found[-1] == "b:1"
        else:
            await it.wait_dialed("c:1")
            assert it.dialed.count("a:1") == 2, "the lost syncer is dialed once, before the directory's peers"

    with_peer(monkeypatch, script)


def test_pending_dials_are_not_repeated(monkeypatch: pytest.MonkeyPatch) -> None:
    slow_dials(monkeypatch)

    async def script(it: Peer) -> None:
        it.slow = {"a:1": asyncio.Event(), "b:1": asyncio.Event()}
        it.roster = [(ANN, "a:1"), (BOB, "b:1")]
        await it.wait_dialed("a:1", "b:1")
        for _ in range(10):
            await asyncio.sleep(0)
        assert it.dialed == ["a:1", "b:1"]
        it.slow["b:1"].set()
        for _ in range(10):
            await asyncio.sleep(0)
        assert it.dialed == ["a:1", "b:1"] and it.cancelled == []
        it.slow.pop("a:1").set()
        await it.wait_until(lambda: len(it.dialed) > 2)

    with_peer(monkeypatch, script)


def test_hint_cancels_pending_dials(monkeypatch: pytest.MonkeyPatch) -> None:
    slow_dials(monkeypatch)

    async def script(it: Peer) -> None:
        it.slow = {"a:1": asyncio.Event(), "b:1": asyncio.Event()}
        it.roster = [(ANN, "a:1"), (BOB, "b:1")]
        await it.wait_dialed("a:1", "b:1")
        it.up("c:1")
        it.hint(EVE, "c:1")
        await it.wait_dialed("c:1")
        assert sorted(it.cancelled) == ["a:1", "b:1"] and it.found == ["c:1"]

    with_peer(monkeypatch, script)


def test_becoming_the_syncer_cancels_pending_dials(monkeypatch: pytest.MonkeyPatch) -> None:
    slow_dials(monkeypatch)

    async def script(it: Peer) -> None:
        it.slow = {"a:1": asyncio.Event(), "b:1": asyncio.Event()}
        it.roster = [(ANN, "a:1"), (BOB, "b:1")]
        await it.wait_dialed("a:1", "b:1")
        it.core.election.role = "syncer"
        it.driver.feed(Tick())
        await it.wait_until(lambda: sorted(it.cancelled) == ["a:1", "b:1"])
        assert it.reconnector.connection == 0

    with_peer(monkeypatch, script)
