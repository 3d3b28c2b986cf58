"""The `virtual_time` fixture that the runtime's timeout and rate tests depend on."""

import asyncio
import time

import pytest

from geo_diloco.runtime.transfer.throttle import Shaper

pytestmark = pytest.mark.usefixtures("virtual_time")


def test_only_idle_time_counts():
    async def run():
        began = time.monotonic()
        time.sleep(0.1)  # noqa: ASYNC251 - stands in for losing the processor
        job = asyncio.create_task(asyncio.to_thread(time.sleep, 0.5))
        await asyncio.sleep(0.2)
        assert job.done()
        assert time.monotonic() - began == pytest.approx(0.2, abs=0.05)

    asyncio.run(run())


def test_clocks_bound_at_import_are_virtual_too():
    assert Shaper()._clock() == time.monotonic()
