"""The mailbox: what ends a wait of the training thread, and what does not."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from geo_diloco.common.observability import EventLog
from geo_diloco.learner.port import FinishOrder, SampleOrder
from geo_diloco.node.handlers.mailbox import HOLD_S, Mailbox
from geo_diloco.protocol.events import LimitReached, StepDone, Tick
from geo_diloco.runtime.driver import Driver
from tests.support.node.fake_core import RecordingCore

LONG_S = 600.0


@pytest.fixture
def mailbox(tmp_path: Path) -> Iterator[Mailbox]:
    loop = asyncio.new_event_loop()
    log = EventLog(tmp_path / "log.jsonl")
    yield Mailbox(loop, lambda report: None, tmp_path, log)
    log.close()
    loop.close()


def waited(mailbox: Mailbox, event: Callable[[], None]) -> bool:
    """Whether a thread that keeps its pace goes on when that happens."""
    thread = threading.Thread(target=mailbox.wait_over, args=(LONG_S,), daemon=True)
    thread.start()
    event()
    thread.join(120.0)
    return not thread.is_alive()


def test_leaving_ends_the_wait_of_a_paced_step(mailbox: Mailbox) -> None:
    assert waited(mailbox, lambda: mailbox.finish("SIGINT"))
    assert [order.reason for order in mailbox.take_orders() if isinstance(order, FinishOrder)] == ["SIGINT"]


def test_a_failure_ends_the_wait_of_a_paced_step(mailbox: Mailbox) -> None:
    assert waited(mailbox, lambda: mailbox.fail(RuntimeError("gone")))


def test_orders_stay_queued_until_a_paced_step_ends(mailbox: Mailbox) -> None:
    order = SampleOrder(0, 1)
    mailbox.post(order)
    mailbox.wait_over(0.001)
    assert mailbox.take_orders() == [order]


@pytest.mark.usefixtures("virtual_time")
@pytest.mark.parametrize(
    ("step_s", "then", "heard"),
    [
        (0.01, "nothing", [1, 4]),
        (0.01, "event", [1, 4, Tick()]),
        (0.01, "report", [1, 4, LimitReached()]),
        (2 * HOLD_S, "nothing", [1, 2, 3, 4]),
    ],
)
def test_reports_of_short_steps_collapse_but_precede_whatever_follows(tmp_path, step_s, then, heard):
    async def scenario():
        core = RecordingCore()
        driver = Driver(core, log=EventLog())
        mailbox = Mailbox(asyncio.get_running_loop(), lambda report: driver.feed(report.event), tmp_path, EventLog())
        driver.before_event = mailbox.deliver_held_step
        for step in range(1, 5):
            mailbox.step_done(step, step, round(1e6 * step_s), None, 0)
            await asyncio.sleep(step_s)
        if then == "event":
            driver.feed(Tick())
        if then == "report":
            mailbox.send(LimitReached())
        await asyncio.sleep(HOLD_S)
        assert [each.step if isinstance(each, StepDone) else each for each in core.heard] == heard

    asyncio.run(scenario())
