from __future__ import annotations

import asyncio
import time

import pytest

from benchmarks.support.percentiles import counts_between, quantile
from geo_diloco.runtime.driver import EVERY_S, LagProbe
from tests.support import virtual_time


def between(before: dict[str, dict[str, int]], probe: LagProbe, name: str) -> dict[float, int]:
    return counts_between(before[name], probe.status()[name])


def test_a_stall_counts_once_for_each_missed_sample() -> None:
    probe = LagProbe()
    for _ in range(95):
        probe.note(0.001, 0.001)
    probe.note(5 * EVERY_S, 0.0)
    late = counts_between({}, probe.status()["late_ms"])
    assert sum(late.values()) == 95 + 5, "a stall of five intervals counts as five samples"
    assert quantile(late, 0.5) == pytest.approx(1.0, rel=0.13)
    assert quantile(late, 0.96) == pytest.approx(20.0, rel=0.13)
    assert quantile(late, 1.0) == pytest.approx(100.0, rel=0.13)
    busy = counts_between({}, probe.status()["busy_ms"])
    assert quantile(busy, 1.0) == pytest.approx(1.0, rel=0.13), "time without the processor does not count as busy"


def test_counts_between_covers_only_the_samples_between_two_statuses() -> None:
    probe = LagProbe()
    probe.note(3.0, 3.0)
    before = probe.status()
    probe.note(0.010, 0.004)
    assert list(between(before, probe, "late_ms").values()) == [1]
    assert quantile(between(before, probe, "late_ms"), 1.0) == pytest.approx(10.0, rel=0.13)
    assert quantile(between(before, probe, "busy_ms"), 1.0) == pytest.approx(4.0, rel=0.13)
    assert quantile({}, 0.99) == 0.0


@pytest.mark.usefixtures("virtual_time")
@pytest.mark.parametrize("processor_share", [1.0, 0.25])
def test_a_blocking_step_is_measured_in_the_event_loop(monkeypatch: pytest.MonkeyPatch, processor_share: float) -> None:
    monkeypatch.setattr(time, "process_time", lambda: processor_share * time.monotonic())
    probe = LagProbe()

    async def run() -> None:
        task = asyncio.create_task(probe.run())
        await asyncio.sleep(0)
        virtual_time.now += EVERY_S + 0.08
        await asyncio.sleep(EVERY_S / 2)
        task.cancel()

    asyncio.run(run())
    late, busy = (quantile(counts_between({}, probe.status()[name]), 1.0) for name in ("late_ms", "busy_ms"))
    assert (late, busy) == pytest.approx((80.0, 80.0 * processor_share), rel=0.13)
