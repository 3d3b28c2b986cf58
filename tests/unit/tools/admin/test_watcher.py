"""The watcher leaves a deposed syncer and marks its data as stale when nobody answers."""

import asyncio
import time

from geo_diloco.runtime.storage.store import BlobStore
from geo_diloco.runtime.wire.status import RunStatus
from geo_diloco.runtime.wire.urls import address_from_url
from geo_diloco.tools.admin import watch
from tests.support.election_status import C, election, seat
from tests.support.node.local_status import LOCAL
from tests.support.runtime.samples import RUN, served


def test_a_deposed_syncer_and_an_outage(tmp_path, monkeypatch, closed_port):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.setattr(watch, "STALE_S", 0.1)
    monkeypatch.setattr(watch, "DISCOVER_S", 600)

    async def until(watcher, holds):
        async with asyncio.timeout(60):
            while not ((seen := await watcher.next()).status and holds(seen)):
                pass
        return seen

    async def go():
        async with served(BlobStore(tmp_path / "a")) as old, served(BlobStore(tmp_path / "b")) as new:
            view = election(electors=[], standbys=[seat(C, address=address_from_url(new.url))])
            old.port.more_status = {"run": RUN, "term": 1, "election": view}
            async with watch.StatusWatcher(LOCAL, [address_from_url(old.url)], interval_s=0.05) as watcher:
                await until(watcher, lambda seen: seen.status.term == 1)
                view["lease_ms"], new.port.more_status = -1, {"run": RUN, "term": 2}
                await until(watcher, lambda seen: seen.status.term == 2)
                old.port.more_status = new.port.more_status = {"run": "another run on the same port"}
                seen = await until(watcher, lambda seen: seen.stale)
                assert (seen.status.run, seen.health.problems[0].code) == (RUN, "unreachable")
                new.port.more_status = {"run": RUN, "term": 3}
                await until(watcher, lambda seen: seen.status.term == 3 and not seen.stale)

    asyncio.run(go())


def test_frequent_answers_do_not_speed_up_the_updates(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))

    async def search(watcher):
        while True:
            watcher._publish(RunStatus())
            await asyncio.sleep(0.001)

    async def go():
        async with watch.StatusWatcher(LOCAL, interval_s=0.1) as watcher:
            began = time.monotonic()
            for _ in range(4):
                await watcher.next()
            assert time.monotonic() - began > 0.29  # a busy machine only adds to it

    monkeypatch.setattr(watch.StatusWatcher, "_run", search)
    asyncio.run(go())


def test_a_finished_run_is_followed_again_once_it_is_extended(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.setattr(watch, "STALE_S", 0.1)
    monkeypatch.setattr(watch, "AFTER_END_S", 0.05)
    monkeypatch.setattr(watch, "DISCOVER_S", 600)

    async def go():
        async with served(BlobStore(tmp_path / "a")) as peer, asyncio.timeout(60):
            peer.port.more_status = {"run": RUN, "term": 1, "finished": True}
            async with watch.StatusWatcher(LOCAL, [address_from_url(peer.url)], interval_s=0.05) as watcher:
                while not (await watcher.next()).status:
                    pass
                peer.port.more_status = {"run": RUN, "term": 1}  # as a peer that has not heard of the end would say
                while (seen := await watcher.next()).age_s < 0.5:
                    assert seen.status.finished
                peer.port.more_status = {"run": RUN, "term": 2}
                while (await watcher.next()).status.finished:
                    pass

    asyncio.run(go())
