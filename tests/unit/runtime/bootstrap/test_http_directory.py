"""The directory of a machine without hivemind."""

from __future__ import annotations

import asyncio

from aiohttp import test_utils, web

from geo_diloco.manifest import RunId
from geo_diloco.node.services.locator import directory_status
from geo_diloco.runtime.bootstrap.http_directory import HttpDirectory
from geo_diloco.runtime.wire.bootstrap import RecordListing
from geo_diloco.runtime.wire.invite import Invite

RUN = RunId("ab" * 20)


def test_without_a_url_it_is_empty_and_reports_no_outage() -> None:
    invite = Invite(run=RUN, bootstraps=("/dns/a.test/tcp/1/p2p/Qm",), contacts=("a.test:2",))
    reports: list[str] = []

    async def scenario() -> None:
        directory = HttpDirectory(invite.all_bootstraps, reports.append)
        await directory.wait_readable()
        assert await directory.find(RUN) == []
        assert not directory.can_find
        assert directory_status(directory, invite) == {"bootstraps": {"count": 0, "silent_since": None}}
        await directory.close()

    asyncio.run(scenario())
    assert not reports


def test_an_outage_is_reported_once_and_ends_by_itself() -> None:
    bodies = ["<html>"]
    reports: list[str] = []

    async def respond(request: web.BaseRequest) -> web.Response:
        return web.Response(text=bodies[-1])

    async def scenario() -> None:
        async with test_utils.RawTestServer(respond) as server:
            directory = HttpDirectory([f"http://127.0.0.1:{server.port}"], reports.append)
            for _ in range(2):
                assert await directory.find(RUN) == []
            assert directory.silent_since is not None
            assert not directory.can_find
            bodies.append(RecordListing(time=0, records=()).model_dump_json())
            await directory.find(RUN)
            assert directory.silent_since is None
            assert directory.can_find
            await directory.close()

    asyncio.run(scenario())
    assert [each.partition(":")[0] for each in reports] == [
        "no bootstrap answers over HTTP",
        "a bootstrap answers again",
    ]
