"""What a peer says while its relays are down."""

import asyncio
import io
from types import SimpleNamespace

import pytest

from geo_diloco.common.observability import EventLog
from geo_diloco.node.folder.rundir import RunDir
from geo_diloco.node.services import outage
from geo_diloco.runtime.net.relay_choice import KnownRelays
from tests.support.runtime.relays import run_with_relay, until

pytestmark = pytest.mark.usefixtures("virtual_time")


@pytest.mark.parametrize(
    ("is_relay_up", "needs_relay", "expected"),
    [
        (False, True, "outage: the relay does not answer"),
        (True, True, "download: failure 2"),
        (False, False, "download: failure 2"),
    ],
)
def test_failures_are_shown_unless_an_outage_explains_them(tmp_path, monkeypatch, is_relay_up, needs_relay, expected):
    monkeypatch.setattr(outage, "SWITCH_S", 0.1)

    async def scenario(site):
        stream = io.StringIO()
        log = EventLog(level="warning", stream=stream)
        relays = KnownRelays()
        relays.take_statement("a" * 32, site.address.endpoint)
        ctx = SimpleNamespace(log=log, trains=True, run_dir=RunDir(tmp_path))
        reporting = asyncio.create_task(outage.OutageReporter(ctx, relays, lambda: False, lambda: needs_relay).run())
        site.stack.callback(reporting.cancel)
        if not is_relay_up:
            await site.stop()
        await asyncio.sleep(0)
        for number in range(3):
            log.note("download", f"failure {number}", level="warning")
        await until(stream.getvalue)
        log.note("link", "another failure", level="warning")
        (line,) = stream.getvalue().splitlines()
        assert line.startswith(expected)

    run_with_relay(scenario)
