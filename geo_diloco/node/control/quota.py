"""Keep all of a learner's traffic within `--quota`.

A learner that merely paused would still follow the run. So it leaves, which also frees its place and its card, and
its next start waits for the next day before it opens any connection.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

from geo_diloco.common.observability import EventLog, compared_sizes, duration_text, size_text
from geo_diloco.data.sources.stores.client import RemoteFile
from geo_diloco.errors import QuotaError, ResourceError
from geo_diloco.learner.lifecycle.control import TrainingControl
from geo_diloco.runtime.net.client import add_middleware
from geo_diloco.runtime.transfer.context import TransferContext
from geo_diloco.runtime.transfer.throttle import Quota

POLL_S = 0.1
LEAVE_SHARE = 0.95
"""The learner leaves at this share of its quota. The rest is for handing in its last work."""
PACKET_SHARE = 0.05
"""What TLS, TCP and IP add to the bytes that are counted."""
REQUEST_BYTES = 1500
"""What the headers of a request and its response take, with the packets that acknowledge them."""
WAIT_REASON = "today's --quota is used up"


def check_quota(bytes_per_day: int, num_parameters: int) -> None:
    """Raise ResourceError if each day's quota would go on the weights, which are outdated by the next day."""
    needed = round(4 * num_parameters * (1 + PACKET_SHARE) / LEAVE_SHARE)
    if 0 < bytes_per_day <= needed:
        need, allowed = compared_sizes(needed, bytes_per_day)
        raise ResourceError(
            f"a learner that returns to this run downloads {need} before it trains, and --quota allows {allowed} a day",
            remedy="give a quota of several times that, or `--quota none`",
        )


def _is_used_up(quota: Quota) -> bool:
    return 0 < LEAVE_SHARE * quota.bytes_per_day <= quota.used


async def wait_for_quota(quota: Quota, control: TrainingControl, log: EventLog) -> None:
    if not _is_used_up(quota):
        return
    until = f"midnight UTC, in {duration_text(quota.seconds_left)}"
    log.note("quota", f"{WAIT_REASON}, so this learner sends and receives nothing until {until}; Ctrl-C leaves")
    control.pause(WAIT_REASON)
    while _is_used_up(quota):  # noqa: ASYNC110
        await asyncio.sleep(1.0)
    control.resume(WAIT_REASON)
    log.note("quota", "a new day has begun, so this learner joins again")


async def watch_quota(
    transfers: TransferContext, control: TrainingControl, leave: Callable[[ResourceError, str], None]
) -> None:
    """Add to the quota what the rate limits do not see, until the transfers are closed, and leave in time."""
    quota = transfers.bandwidth.quota
    counters = transfers.counters
    has_left = False

    async def count_request(request: Any, send: Callable[[Any], Any]) -> Any:
        quota.spend(REQUEST_BYTES)
        return await send(request)

    def uncounted() -> int:
        others = counters.control_in + counters.control_out + RemoteFile.bytes_fetched
        return round(others + PACKET_SHARE * (others + counters.blob_in + counters.blob_out))

    add_middleware(transfers.session, count_request)
    added = uncounted()
    while not transfers.session.closed:
        await asyncio.sleep(POLL_S)
        before = added
        added = uncounted()
        quota.spend(added - before)
        if _is_used_up(quota) and not has_left:
            has_left = True
            quota.save()
            problem = f"this learner left, because its --quota of {size_text(quota.bytes_per_day)} a day is used up"
            leave(QuotaError(problem, remedy="start it again, and it waits until midnight UTC"), WAIT_REASON)
        if quota.why_used_up():
            control.leave(WAIT_REASON, 0.0)  # the checkpoint keeps the work that is not handed in
