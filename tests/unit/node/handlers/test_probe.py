"""Only a refused dial, at an address where the syncer's process has answered, counts as evidence of its death."""

from __future__ import annotations

import asyncio
import socket
from contextlib import asynccontextmanager
from types import SimpleNamespace

import pytest

from geo_diloco.common.observability import EventLog
from geo_diloco.errors import TransferError
from geo_diloco.node.handlers.probe import PAUSES_S, SyncerProbe
from geo_diloco.protocol.ballots import PeerBoot
from geo_diloco.protocol.events import SyncerGone
from geo_diloco.runtime.driver import Driver
from geo_diloco.runtime.net.client import PortClosedError, StallError, fetch_status, make_session
from tests.support.node.fake_core import RecordingCore

SYNCER, URL = PeerBoot("b" * 64, "1" * 16), "https://syncer"
REFUSED, RESET, SILENT = PortClosedError("refused"), TransferError("reset"), StallError("no answer")
DIRECT, PROXIED = URL, ""


@pytest.fixture(autouse=True)
def no_pauses(monkeypatch):
    monkeypatch.setattr("geo_diloco.node.handlers.probe.PAUSES_S", (0,) * len(PAUSES_S))
    monkeypatch.setattr("geo_diloco.node.handlers.probe.AFTER_REFUSAL_S", 0)


async def settle():
    await asyncio.gather(*asyncio.all_tasks() - {asyncio.current_task()})


def refusals_reported(link_url, answers, *, reconnects=False, next_syncer=SYNCER):
    """Follow a syncer, lose the link, and answer each dial in turn. An inbound link has no URL.

    The core drops its promise at the second refusal.
    """
    core, answers = RecordingCore(), list(answers)
    core.election = SimpleNamespace(watched_syncer=SYNCER)

    @asynccontextmanager
    async def connect(url, expected):
        assert (url, expected) == (URL, SYNCER.peer)
        if isinstance(answer := answers.pop(0), Exception):
            raise answer
        yield SimpleNamespace(direct_url=answer)

    async def scenario():
        driver = Driver(core, log=EventLog())
        probe = SyncerProbe(driver, connect, lambda peer: URL, lambda peer: reconnects or len(core.heard) == 2)
        for _ in range(2):
            probe.heartbeat(SimpleNamespace(peer=SYNCER.peer, boot=SYNCER.boot, direct_url=link_url, is_closing=False))
            await settle()
        core.election.watched_syncer = next_syncer
        probe.disconnected(SYNCER.peer)
        await settle()
        await driver.close()
        assert driver.failure is None and not answers

    asyncio.run(scenario())
    assert set(core.heard) <= {SyncerGone(SYNCER.peer, SYNCER.boot)}
    return len(core.heard)


@pytest.mark.parametrize(
    ("link_url", "answers", "refusals"),
    [
        pytest.param(URL, [REFUSED, REFUSED], 2, id="killed"),
        pytest.param(URL, [REFUSED, DIRECT], 1, id="a forwarder restarts"),
        pytest.param(URL, [RESET, REFUSED, REFUSED], 2, id="the listener closes last"),
        pytest.param("", [DIRECT, REFUSED, REFUSED], 2, id="the syncer opened the link"),
        pytest.param(URL, [DIRECT], 0, id="alive or restarted"),
        pytest.param(URL, [SILENT] * len(PAUSES_S), 0, id="silent"),
        pytest.param("", [REFUSED], 0, id="never reached"),
        pytest.param("", [PROXIED], 0, id="behind a reverse proxy"),
    ],
)
def test_what_counts_as_evidence(link_url, answers, refusals):
    assert refusals_reported(link_url, answers) == refusals


def test_nothing_is_dialed_once_the_link_is_back_or_another_process_serves():
    assert not refusals_reported(URL, [], reconnects=True)
    assert not refusals_reported(URL, [], next_syncer=PeerBoot(SYNCER.peer, "2" * 16))


@pytest.mark.parametrize("by_proxy", [False, True])
def test_a_closed_port_is_reported_only_if_it_is_the_peers_own(monkeypatch, by_proxy):
    async def fetch(url):
        async with make_session() as session:
            await fetch_status(session, url)

    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        url = f"http://127.0.0.1:{closed.getsockname()[1]}"
        if by_proxy:
            monkeypatch.setenv("http_proxy", url)
            monkeypatch.setenv("no_proxy", "localhost")
        with pytest.raises(TransferError) as caught:
            asyncio.run(fetch("http://syncer.invalid:1" if by_proxy else url))
    assert isinstance(caught.value, PortClosedError) != by_proxy
    assert ("the proxy" in str(caught.value)) == by_proxy
