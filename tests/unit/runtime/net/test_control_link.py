from __future__ import annotations

import asyncio
import json
import zlib
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import patch

import aiohttp
import pytest
from aiohttp import web

from geo_diloco.errors import RefusedError, RemoteProtocolError, TransferError
from geo_diloco.manifest import WIRE_VERSION, BootId, PeerId, RunId
from geo_diloco.protocol.messages import Commit, Envelope, Goodbye, Sampled
from geo_diloco.runtime.net import control
from geo_diloco.runtime.net.client import make_session
from geo_diloco.runtime.net.control import ControlLink, connect_control
from geo_diloco.runtime.net.limits import RequestQueue
from geo_diloco.runtime.server import app as http
from geo_diloco.runtime.wire.identity import Identity
from geo_diloco.runtime.wire.signed import (
    MESSAGE_LINE_BYTES_MAX,
    Signed,
    open_entry,
    pack_line,
    seal_entry,
    seal_envelope,
)
from tests.support.runtime.samples import RUN, Served, commit, envelope, hello
from tests.support.runtime.servers import ME, sealed, with_server

pytestmark = pytest.mark.usefixtures("virtual_time")


def long_commit(peer: PeerId) -> Commit:
    made = commit(peer)
    (participant,) = made.participants
    return replace(made, participants=tuple(replace(participant, peer=PeerId(f"{n:064x}")) for n in range(40)))


async def wait_closed(link: ControlLink) -> str:
    async with asyncio.timeout(10):
        async for item in link:
            raise AssertionError(f"unexpected {item}")
    return link.close_reason


def test_envelopes_and_entries_travel_both_ways(tmp_path: Path) -> None:
    async def talk(it: Served) -> None:
        async with connect_control(it.session, it.url, ME, RUN, expected_peer=it.identity.peer_id) as link:
            assert link.peer == it.identity.peer_id
            link.send(sealed(link, hello()))
            link.send(sealed(link, Goodbye(reason="bye")))
            await it.port.wait_until(lambda: len(it.port.heard) == 2)
            (theirs,) = it.port.links
            assert (theirs.peer, theirs.nonce) == (ME.peer_id, link.nonce)
            entry = commit(it.identity.peer_id)
            theirs.send(sealed(theirs, Goodbye(reason="you too"), identity=it.identity))
            theirs.send(seal_entry(entry, it.identity).to_line())
            first, second = await anext(link), await anext(link)
            assert isinstance(first, Envelope)
            assert first.message == Goodbye(reason="you too")
            assert isinstance(second, Signed)
            assert open_entry(second) == entry
            link.send(seal_entry(entry, ME).to_line())
            await it.port.wait_until(lambda: bool(it.port.entries_heard))
            assert open_entry(it.port.entries_heard[0]) == entry
        await it.port.wait_until(lambda: bool(it.port.ended))
        assert it.port.ended == ["closed"]

    it = with_server(tmp_path, talk)
    assert it.server.counters.control_in > 0
    assert it.server.counters.control_out > 0


def test_a_closed_connection_is_not_pinged(tmp_path):
    async def talk(it):
        async with connect_control(it.session, it.url, ME, RUN) as link:
            link.send(sealed(link, hello()))
            await it.port.wait_until(lambda: bool(it.port.links))
        await control.check_peer_at(it.url, RUN, it.identity.peer_id)
        await it.port.wait_until(lambda: bool(it.port.ended))
        with patch("aiohttp.http.WebSocketWriter.send_frame") as send_frame:
            await asyncio.sleep(2 * control.HEARTBEAT_S)
        send_frame.assert_not_called()

    with_server(tmp_path, talk)


def test_long_entries_travel_packed_both_ways(tmp_path: Path) -> None:
    async def talk(it: Served) -> None:
        async with connect_control(it.session, it.url, ME, RUN, expected_peer=it.identity.peer_id) as link:
            link.send(sealed(link, hello()))
            await it.port.wait_until(lambda: bool(it.port.links))
            (theirs,) = it.port.links
            entry = seal_entry(long_commit(it.identity.peer_id), it.identity)
            packed = pack_line(entry.to_line())
            assert isinstance(packed, bytes) and len(packed) < len(entry.to_line()) / 3
            before = it.server.counters.control_out
            theirs.send(packed)
            assert await anext(link) == entry
            assert it.server.counters.control_out - before == len(packed)
            link.send(pack_line(seal_entry(long_commit(ME.peer_id), ME).to_line()))
            await it.port.wait_until(lambda: bool(it.port.entries_heard))
            assert open_entry(it.port.entries_heard[0]) == long_commit(ME.peer_id)

    with_server(tmp_path, talk)


@pytest.mark.parametrize(
    ("made", "reason"),
    [
        (lambda link: zlib.compress(sealed(link, Goodbye(reason="")).encode()), "not a chain entry"),
        (lambda link: zlib.compress(b"x" * (2 * MESSAGE_LINE_BYTES_MAX)), "truncated or exceeds"),
        (lambda link: zlib.compress(b"x" * 9_999)[:-3], "truncated or exceeds"),
        (lambda link: b"noise", "can't be unpacked"),
        (lambda link: zlib.compress(b"\xff" * 5_000), "can't be unpacked"),
    ],
)
def test_a_malformed_packed_line_closes_the_link_with_a_reason(
    tmp_path: Path, made: Callable[[ControlLink], bytes], reason: str
) -> None:
    async def talk(it: Served) -> None:
        async with connect_control(it.session, it.url, ME, RUN) as link:
            link.send(sealed(link, hello()))
            link.send(made(link))
            assert reason in await wait_closed(link)
        assert len(it.port.heard) == 1 and not it.port.entries_heard

    with_server(tmp_path, talk)


def test_every_message_and_blob_request_passes_the_request_queue(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    class CountedTurns(RequestQueue):
        taken = 0

        async def take(self, *, urgent: bool = False) -> None:
            CountedTurns.taken += 1
            await super().take(urgent=urgent)

    monkeypatch.setattr(http, "RequestQueue", CountedTurns)

    async def talk(it: Served) -> None:
        async with connect_control(it.session, it.url, ME, RUN) as link:
            assert CountedTurns.taken == 1, "the greeting"
            link.send(sealed(link, hello()))
            await it.port.wait_until(lambda: len(it.port.heard) == 1)
            assert CountedTurns.taken == 2
            theirs = it.port.links[0]
            theirs.send(sealed(theirs, Goodbye(reason=""), identity=it.identity))
            theirs.send(pack_line(seal_entry(long_commit(it.identity.peer_id), it.identity).to_line()))
            await anext(link), await anext(link)
            assert CountedTurns.taken == 4
            ref = it.store.put(b"a blob")
            async with it.session.get(f"{it.url}/v1/blobs/{ref.digest}/0") as response:
                assert await response.read() == b"a blob"
            assert CountedTurns.taken == 5

    with_server(tmp_path, talk)


def test_lazily_signed_messages_are_numbered_in_queue_order(tmp_path: Path) -> None:
    async def talk(it: Served) -> None:
        async with connect_control(it.session, it.url, ME, RUN) as link:
            link.send_sealed(lambda: sealed(link, hello()))
            for number in range(50):
                said = Sampled(round=number, fragment=0, attempt=0)  # type: ignore[arg-type]
                link.send_sealed(lambda said=said: sealed(link, said))  # type: ignore[misc]
            link.close()
        await it.port.wait_until(lambda: bool(it.port.ended))
        assert [each.number for each in it.port.heard] == list(range(1, 52))
        assert [each.message.round for each in it.port.heard[1:]] == list(range(50))  # type: ignore[union-attr]

    with_server(tmp_path, talk)


def test_queued_messages_are_sent_before_the_link_closes(tmp_path: Path) -> None:
    async def talk(it: Served) -> None:
        async with connect_control(it.session, it.url, ME, RUN) as link:
            for _ in range(100):
                link.send(sealed(link, hello()))
            link.close("done")
            link.send("dropped")
        await it.port.wait_until(lambda: bool(it.port.ended))
        assert len(it.port.heard) == 100
        assert it.port.ended == ["done"]

    with_server(tmp_path, talk)


def test_the_accepting_end_flushes_its_queue_and_sends_the_close_reason(tmp_path: Path) -> None:
    async def talk(it: Served) -> None:
        async with connect_control(it.session, it.url, ME, RUN) as link:
            link.send(sealed(link, hello()))
            await it.port.wait_until(lambda: bool(it.port.links))
            theirs = it.port.links[0]
            for _ in range(10):
                theirs.send(sealed(theirs, Goodbye(reason=""), identity=it.identity))
            theirs.close("the run is finished")
            assert len([item async for item in link]) == 10
            assert link.close_reason == "the run is finished"
            assert not link.is_refused

    with_server(tmp_path, talk)


def test_stopping_the_server_closes_every_link_with_a_reason(tmp_path: Path) -> None:
    async def talk(it: Served) -> None:
        async with (
            connect_control(it.session, it.url, ME, RUN) as link,
            connect_control(it.session, it.url, Identity.generate(), RUN) as silent,
        ):
            link.send(sealed(link, hello()))
            await it.port.wait_until(lambda: bool(it.port.links))
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(it.server.stop())
                assert await wait_closed(link) == "leaving"
                assert await wait_closed(silent) == "leaving"
        assert it.port.ended == ["leaving"]

    with_server(tmp_path, talk)


# ---- envelopes that are not of this connection


@pytest.mark.parametrize(
    ("changed", "reason"),
    [
        ({"run": "a" * 40}, "another run"),
        ({"to": "b" * 64}, "another receiver"),
        ({"nonce": "c" * 64}, "another nonce"),
        ({"nonce": ""}, "another nonce"),
    ],
)
@pytest.mark.parametrize("is_first", [True, False])
def test_an_envelope_of_another_connection_closes_this_one(
    tmp_path: Path, changed: dict[str, Any], reason: str, is_first: bool
) -> None:
    async def talk(it: Served) -> None:
        async with connect_control(it.session, it.url, ME, RUN) as link:
            if not is_first:
                link.send(sealed(link, hello()))
            link.send(sealed(link, hello(), **changed))
            assert reason in await wait_closed(link)
            assert ME.peer_id[:8] in link.close_reason
        assert len(it.port.heard) == (0 if is_first else 1)
        assert len(it.port.ended) == len(it.port.heard)

    with_server(tmp_path, talk)


def test_the_dialing_end_also_refuses_foreign_envelopes(tmp_path: Path) -> None:
    async def talk(it: Served) -> None:
        for changed in ({"run": "a" * 40}, {"to": "b" * 64}, {"nonce": "c" * 64}):
            async with connect_control(it.session, it.url, ME, RUN) as link:
                link.send(sealed(link, hello()))
                await it.port.wait_until(lambda: bool(it.port.links))
                theirs = it.port.links.pop()
                theirs.send(sealed(theirs, Goodbye(reason=""), identity=it.identity, **changed))
                assert "envelope for another" in await wait_closed(link)
            stranger = Identity.generate()
            async with connect_control(it.session, it.url, ME, RUN) as link:
                link.send(sealed(link, hello()))
                await it.port.wait_until(lambda: bool(it.port.links))
                theirs = it.port.links.pop()
                theirs.send(sealed(theirs, Goodbye(reason=""), identity=stranger))
                assert "another peer" in await wait_closed(link)

    with_server(tmp_path, talk)


def test_an_envelope_from_a_second_sender_closes_the_link(tmp_path: Path) -> None:
    async def talk(it: Served) -> None:
        async with connect_control(it.session, it.url, ME, RUN) as link:
            link.send(sealed(link, hello()))
            link.send(sealed(link, hello(), identity=Identity.generate()))
            assert "another peer" in await wait_closed(link)
        assert [each.sender for each in it.port.heard] == [ME.peer_id]

    with_server(tmp_path, talk)


def test_an_envelope_that_comes_twice_or_out_of_order_is_dropped(tmp_path: Path) -> None:
    async def talk(it: Served) -> None:
        async with connect_control(it.session, it.url, ME, RUN) as link:
            link.send(sealed(link, hello(), number=5))
            for number in (5, 4, 0, 6, 6, 9):
                link.send(sealed(link, Sampled(round=number, fragment=0, attempt=0), number=number))  # type: ignore[arg-type]
            link.close()
        await it.port.wait_until(lambda: bool(it.port.ended))
        assert [each.number for each in it.port.heard] == [5, 6, 9]

    with_server(tmp_path, talk)


@pytest.mark.parametrize("text", ["", "{}", "garbage", "[" * 10_000, "\x00", '{"body":"","signer":"","signature":""}'])
def test_a_malformed_line_closes_the_link_with_a_reason(tmp_path: Path, text: str) -> None:
    async def talk(it: Served) -> None:
        async with connect_control(it.session, it.url, ME, RUN) as link:
            link.send(text)
            assert "signed line" in await wait_closed(link)
        assert not it.port.heard

    with_server(tmp_path, talk)


def test_a_bad_signature_closes_the_link(tmp_path: Path) -> None:
    async def talk(it: Served) -> None:
        async with connect_control(it.session, it.url, ME, RUN) as link:
            honest = Signed.from_line(sealed(link, hello()))
            link.send(replace(honest, signature="0" * 128).to_line())
            assert "signature" in await wait_closed(link)

    with_server(tmp_path, talk)


def test_an_entry_before_the_first_envelope_is_refused(tmp_path: Path) -> None:
    async def talk(it: Served) -> None:
        async with connect_control(it.session, it.url, ME, RUN) as link:
            link.send(seal_entry(commit(ME.peer_id), ME).to_line())
            assert "expected a signed envelope" in await wait_closed(link)

    with_server(tmp_path, talk)


def test_an_oversized_or_binary_message_closes_the_link(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(http, "MESSAGE_LINE_BYTES_MAX", 10_000)

    async def talk(it: Served) -> None:
        async with connect_control(it.session, it.url, ME, RUN) as link:
            link.send(sealed(link, hello()))
            link.send("x" * 20_000)
            await wait_closed(link)
        await it.port.wait_until(lambda: bool(it.port.ended))
        assert it.port.ended == ["message above the size limit"]
        async with it.session.ws_connect(f"{it.url}/v1/control?nonce={'0' * 32}") as socket:
            await socket.receive()
            await socket.send_bytes(b"x")
            closed = await socket.receive()
            assert (closed.type, closed.extra) == (aiohttp.WSMsgType.CLOSE, "binary message on a control connection")

    with_server(tmp_path, talk)


# ---- admission


def test_a_hello_or_a_ballot_must_come_first(tmp_path: Path) -> None:
    async def talk(it: Served) -> None:
        async with connect_control(it.session, it.url, ME, RUN) as link:
            link.send(sealed(link, Goodbye(reason="")))
            assert await wait_closed(link) == "a Hello or a ballot must come first"
        assert not it.port.heard

    with_server(tmp_path, talk)


def test_a_client_that_sends_no_first_message_is_disconnected(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(http, "FIRST_MESSAGE_S", 0.05)

    async def talk(it: Served) -> None:
        async with connect_control(it.session, it.url, ME, RUN) as link:
            assert await wait_closed(link) == "timed out waiting for the first message"

    with_server(tmp_path, talk)


def test_the_same_process_may_dial_again(tmp_path: Path) -> None:
    async def talk(it: Served) -> None:
        async with connect_control(it.session, it.url, ME, RUN) as older:
            older.send(sealed(older, hello()))
            await it.port.wait_until(lambda: len(it.port.links) == 1)
            async with connect_control(it.session, it.url, ME, RUN) as newer:
                newer.send(sealed(newer, hello()))
                await it.port.wait_until(lambda: len(it.port.links) == 2)
                assert await wait_closed(older) == "replaced by a newer connection"
                assert not older.is_refused

    with_server(tmp_path, talk)


def test_a_newer_connection_of_another_process_replaces_the_older(tmp_path: Path) -> None:
    async def talk(it: Served) -> None:
        async with connect_control(it.session, it.url, ME, RUN) as older:
            older.send(sealed(older, hello()))
            await it.port.wait_until(lambda: len(it.port.links) == 1)
            async with connect_control(it.session, it.url, ME, RUN) as newer:
                newer.send(sealed(newer, hello(), boot=BootId("f" * 16)))
                await it.port.wait_until(lambda: len(it.port.links) == 2)
                assert it.port.ended == ["replaced by a newer connection"]
                assert "another process has joined with this peer's identity" in await wait_closed(older)
                assert older.is_refused, "two processes of one run directory would replace each other for ever"
                newer.send(sealed(newer, Goodbye(reason="")))
                await it.port.wait_until(lambda: len(it.port.heard) == 3)
            await it.port.wait_until(lambda: len(it.port.ended) == 2)

    it = with_server(tmp_path, talk)
    assert len(it.port.ended) == 2


def test_nobody_can_replace_a_connection_without_its_key(tmp_path: Path) -> None:
    async def talk(it: Served) -> None:
        async with connect_control(it.session, it.url, ME, RUN) as mine:
            mine.send(sealed(mine, hello()))
            await it.port.wait_until(lambda: len(it.port.links) == 1)
            recorded = sealed(mine, hello())
            async with connect_control(it.session, it.url, Identity.generate(), RUN) as thief:
                thief.send(recorded)
                assert "another nonce" in await wait_closed(thief)
            mine.send(sealed(mine, Goodbye(reason="")))
            await it.port.wait_until(lambda: len(it.port.heard) == 2)
            assert not it.port.ended

    with_server(tmp_path, talk)


def test_too_many_connections_get_status_503(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(http, "LINKS_MAX", 1)

    async def talk(it: Served) -> None:
        async with connect_control(it.session, it.url, ME, RUN):
            with pytest.raises(TransferError, match="503"):
                async with connect_control(it.session, it.url, ME, RUN):
                    pass

    with_server(tmp_path, talk)


# ---- checks of the server


def test_dialing_the_wrong_run_or_peer_fails_with_the_reason(tmp_path: Path) -> None:
    async def talk(it: Served) -> None:
        with pytest.raises(RefusedError, match="serves run"):
            async with connect_control(it.session, it.url, ME, RunId("0" * 40)):
                pass
        with pytest.raises(TransferError, match="another peer"):
            async with connect_control(it.session, it.url, ME, RUN, expected_peer=PeerId("0" * 64)):
                pass
        await it.server.stop()
        with pytest.raises(TransferError):
            async with connect_control(it.session, it.url, ME, RUN):
                pass

    with_server(tmp_path, talk)


@pytest.mark.parametrize(
    ("change", "error"),
    [
        ({"wire": WIRE_VERSION + 1}, RefusedError),
        ({"wire": str(WIRE_VERSION)}, RefusedError),
        ({"run": "0" * 40}, RefusedError),
        ({"peer": "x"}, RemoteProtocolError),
        ({"peer": None}, RemoteProtocolError),
        ({"nonce": "0" * 64}, RemoteProtocolError),
        ({"nonce": None}, RemoteProtocolError),
        (None, RemoteProtocolError),
    ],
)
def test_a_malformed_greeting_is_refused(change: dict[str, Any] | None, error: type[Exception]) -> None:
    async def greet(request: web.Request) -> web.StreamResponse:
        socket = web.WebSocketResponse()
        await socket.prepare(request)
        said = {"nonce": "1" * 32 + request.query["nonce"], "run": RUN, "peer": ME.peer_id, "wire": WIRE_VERSION}
        await socket.send_str(json.dumps(said | change) if change is not None else "[" * 5000)
        await socket.receive()
        return socket

    async def run() -> None:
        app = web.Application()
        app.router.add_get("/v1/control", greet)
        runner = web.AppRunner(app)
        await runner.setup()
        await web.TCPSite(runner, "127.0.0.1", 0).start()
        try:
            async with make_session() as session:
                with pytest.raises(error):
                    async with connect_control(session, f"http://127.0.0.1:{runner.addresses[0][1]}", ME, RUN):
                        pass
        finally:
            await runner.cleanup()

    asyncio.run(run())


# ---- a peer that does not read


def test_a_full_send_queue_disconnects_the_peer_without_blocking(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(control, "QUEUE_MESSAGES_MAX", 10)

    async def talk(it: Served) -> None:
        async with connect_control(it.session, it.url, ME, RUN) as link:
            link.send(sealed(link, hello()))
            await it.port.wait_until(lambda: bool(it.port.links))
            theirs = it.port.links[0]
            for _ in range(11):
                theirs.send(sealed(theirs, Goodbye(reason=""), identity=it.identity))
            assert theirs.is_closing
            assert await wait_closed(link) == "connection lost"
        await it.port.wait_until(lambda: bool(it.port.ended))
        assert it.port.ended == ["too slow: it does not read what it is sent"]

    with_server(tmp_path, talk)


def test_a_queue_is_bounded_in_bytes_too(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(control, "QUEUE_BYTES_MAX", 10_000)

    async def talk(it: Served) -> None:
        async with connect_control(it.session, it.url, ME, RUN) as link:
            link.send("x" * 10_001)
            assert link.is_closing

    with_server(tmp_path, talk)


def test_a_peer_that_stops_reading_is_disconnected(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(control, "SEND_STALL_S", 0.2)

    async def talk(it: Served) -> None:
        async with connect_control(it.session, it.url, ME, RUN) as link:
            link.send(sealed(link, hello()))
            await it.port.wait_until(lambda: bool(it.port.links))
            theirs = it.port.links[0]
            for _ in range(60):  # more than what the sockets' buffers take
                theirs.send("x" * 1_000_000)
            await it.port.wait_until(lambda: bool(it.port.ended))
        assert it.port.ended == ["too slow: it does not read what it is sent"]

    with_server(tmp_path, talk)


def test_a_broken_link_ends_the_iteration_and_is_reported_once(tmp_path: Path) -> None:
    async def talk(it: Served) -> None:
        async with connect_control(it.session, it.url, ME, RUN) as link:
            link.send(sealed(link, hello()))
            await it.port.wait_until(lambda: bool(it.port.links))
            it.port.links[0]._abort()
            assert await wait_closed(link) == "connection lost"
        await it.port.wait_until(lambda: bool(it.port.ended))

    it = with_server(tmp_path, talk)
    assert it.port.ended == ["connection lost"]


def test_cancellation_propagates_and_closes_the_link(tmp_path: Path) -> None:
    async def talk(it: Served) -> None:
        async def follow() -> None:
            async with connect_control(it.session, it.url, ME, RUN) as link:
                link.send(sealed(link, hello()))
                async for _ in link:
                    pass

        task = asyncio.create_task(follow())
        await it.port.wait_until(lambda: bool(it.port.links))
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
        await it.port.wait_until(lambda: bool(it.port.ended))

    with_server(tmp_path, talk)


def test_a_peer_that_ignores_pings_is_disconnected(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(http, "HEARTBEAT_S", 0.1)

    async def talk(it: Served) -> None:
        url = f"{it.url}/v1/control?nonce={'0' * 32}"
        async with it.session.ws_connect(url, autoping=False) as socket:
            greeting = json.loads((await socket.receive()).data)
            made = envelope(ME.peer_id, it.identity.peer_id, hello(), nonce=greeting["nonce"])
            await socket.send_str(seal_envelope(made, ME))
            await it.port.wait_until(lambda: bool(it.port.ended))

    assert with_server(tmp_path, talk).port.ended == ["connection lost"]


def test_a_disconnect_during_the_handshake_logs_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    prepare = web.WebSocketResponse.prepare

    async def after_disconnect(socket: web.WebSocketResponse, request: Any) -> Any:
        request.transport.abort()
        return await prepare(socket, request)

    async def talk(it: Served) -> None:
        with pytest.raises(TransferError):
            await control.check_peer_at(it.url, RUN, it.identity.peer_id)

    monkeypatch.setattr(web.WebSocketResponse, "prepare", after_disconnect)
    with_server(tmp_path, talk)
    assert not caplog.records


def test_a_ping_queued_on_a_lost_connection_ends_the_link(tmp_path):
    async def talk(it):
        async with connect_control(it.session, it.url, ME, RUN) as link:
            link.send(sealed(link, hello()))
            await it.port.wait_until(lambda: len(it.port.heard) == 1)
            await it.port.links[0]._socket.ping()
            await asyncio.sleep(0.1)
            link._socket._writer.transport.abort()
            assert await link.receive() is None
            assert link.close_reason == "connection lost"

    with_server(tmp_path, talk)
