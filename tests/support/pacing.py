"""Pace the learners of a test by merges, so that a busy host changes how long a run takes, but not what it trains.

The mark `paced` turns this on for the learners in the test's process and in all its forks.
After each step, a learner is held while either of these is true of a fragment:

- It has trained one sync interval since it adopted the fragment's newest version.
- It has trained a quarter of an interval since it took a sample that the fragment's round has yet to merge.

Without a syncer it may train a few intervals instead, so that a failover has work to merge. A held learner goes on
sampling and adopting. That is no pause, in which it would hand in its work and leave the rounds.
"""

import os
import time
from collections import deque
from contextlib import contextmanager
from pathlib import Path

VARIABLE = "TEST_PACED"
"""Set while a test with the mark runs. No learner is held while the file that it names exists."""
LATE_SHARE = 1 / 4
"""The part of an interval by which a merge may be late. The plan lengthens the interval from a half on."""
OUTAGE_INTERVALS = 3
HOLD_S_MAX = 2.0
"""After this time a held learner takes one step. The syncer opens no rounds for one that is silent for 5 s."""
POLL_S = 0.01


def install():
    """Change the `Learner` of the package that this process runs. Without `VARIABLE`, it behaves as before."""
    from geo_diloco import Learner

    boundary = Learner.boundary
    if boundary.__module__ == __name__:
        return

    def paced_boundary(learner, tokens, loss):
        is_finished = yield from boundary(learner, tokens, loss)
        if is_finished or VARIABLE not in os.environ or learner._setup.manifest.sync.lockstep:
            return is_finished
        if not hasattr(learner, "pacer"):
            learner.pacer = Pacer(learner)
        learner.pacer.hold()
        return learner.finished

    Learner.boundary = paced_boundary


@contextmanager
def lifted():
    """Let the learners train without merges, as through a partition or while the syncer is suspended."""
    switch = Path(os.environ[VARIABLE])
    switch.touch()
    try:
        yield
    finally:
        switch.unlink()


class Pacer:
    """Holds one learner. It runs on the training thread, and only reads the state of the node's protocol machine."""

    def __init__(self, learner):
        self._learner = learner
        self._port = learner._port
        self._switch = Path(os.environ[VARIABLE])
        self._machine = self._port._receive.__self__._driver.core._learner
        self._merge_waits_s = deque()
        """How long each step of the last interval waited for a merge."""
        self._step_done = self._port.step_done
        self._port.step_done = self._report_step

    def hold(self):
        began = time.monotonic()
        interval = self._interval()
        merge_wait_s = 0.0
        was_held = False
        while self._may_hold() and time.monotonic() - began < HOLD_S_MAX:
            has_syncer = self._machine._syncer is not None
            awaits_merge = has_syncer and self._awaits_merge(interval)
            must_wait = (awaits_merge or self._awaits_round(interval)) if has_syncer else self._awaits_syncer(interval)
            if not must_wait or self._switch.exists():
                break
            was_held = True
            polled = time.monotonic()
            self._port.wait_over(POLL_S)
            self._learner.carry_out_orders()
            merge_wait_s += awaits_merge * (time.monotonic() - polled)
        self._merge_waits_s.append(merge_wait_s)
        while len(self._merge_waits_s) > interval:
            self._merge_waits_s.popleft()
        if was_held:
            self._resume()

    def _report_step(self, step, tokens, step_time_us, *more):
        """Spread the waits for merges over the reported step times, by which the syncer opens its rounds.

        A wait for a round does not count, because that would delay the next round even more.
        """
        wait_us = round(1e6 * sum(self._merge_waits_s) / max(1, len(self._merge_waits_s)))
        self._step_done(step, tokens, step_time_us + wait_us, *more)

    def _may_hold(self):
        """Return False if `step` has something else to wait for or to do."""
        learner = self._learner
        is_over = learner.finished or self._port.is_over
        is_paused = learner.control.pause_reasons
        must_audit = self._port.audit is not None
        return not (is_over or is_paused or learner._is_at_limit() or must_audit)

    def _awaits_merge(self, interval):
        late_steps = max(1, int(LATE_SHARE * interval))
        fresh = filter(_has_fresh_sample, self._machine.accounts)
        return any(self._steps_since(self._machine._sampled_at.get(each.fragment)) >= late_steps for each in fresh)

    def _awaits_round(self, interval):
        others = (each for each in self._machine.accounts if not _has_fresh_sample(each))
        return any(self._steps_since(each.adopted_step) >= interval for each in others)

    def _awaits_syncer(self, interval):
        adopted_step = min(each.adopted_step for each in self._machine.accounts)
        return self._steps_since(adopted_step) >= OUTAGE_INTERVALS * interval

    def _steps_since(self, step):
        return 0 if step is None else self._learner.num_steps - step

    def _interval(self):
        if hasattr(self._machine, "_interval_steps"):
            return self._machine._interval_steps()
        return self._learner._setup.manifest.sync.interval_steps

    def _resume(self):
        """Begin the next step now, at the rate that follows from what was adopted."""
        learner = self._learner
        if hasattr(learner, "_left_at"):  # 0.1.0
            learner._left_at = learner._setup.clock()
            return
        learner._set_rates()
        learner._step_started_at = learner._setup.clock()


def _has_fresh_sample(account):
    """A late sample waits for the fragment's next round, and not for a merge that is under way."""
    undecided = account.undecided
    if undecided is None:
        return False
    contribution = undecided.contribution
    return contribution is None or contribution.base_version >= account.adopted_version
