"""A learner whose quota is used up waits for midnight UTC."""

import asyncio

import pytest

from geo_diloco.common.observability import EventLog
from geo_diloco.errors import QuotaError
from geo_diloco.learner.lifecycle.control import TrainingControl
from geo_diloco.node.control.quota import WAIT_REASON, wait_for_quota
from geo_diloco.node.processes.attempts import Attempts, CrashAttempts
from geo_diloco.runtime.transfer.throttle import Quota


@pytest.mark.usefixtures("virtual_time")
@pytest.mark.parametrize(("used", "waited_s"), [(940, 0), (950, 4)])
def test_the_wait_ends_at_midnight(used, waited_s):
    async def wait():
        now = asyncio.get_running_loop().time
        began_at = now()
        quota = Quota(None, 1000, clock=lambda: 86_396 + now() - began_at)
        quota.spend(used)
        control = TrainingControl()
        waiting = asyncio.create_task(wait_for_quota(quota, control, EventLog()))
        await asyncio.sleep(0)
        assert control.pause_reasons == ((WAIT_REASON,) if waited_s else ())
        await waiting
        assert not control.pause_reasons
        return now() - began_at

    assert asyncio.run(wait()) == pytest.approx(waited_s, abs=1.1)


@pytest.mark.parametrize("kind", [Attempts, CrashAttempts])
def test_a_used_up_quota_is_no_failure_unless_a_job_would_wait(kind):
    attempts = kind()
    assert [attempts.fail(QuotaError("used up"), None) for _ in range(40)] == [0] * 40
    assert attempts.failures == 0
    assert kind(is_job=True).fail(QuotaError("used up"), None) is None
