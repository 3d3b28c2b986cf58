"""Compute the run's progress, and end the run at the first limit on tokens, minutes or commits.

Minutes count from the first reported inner step, so start-up time is excluded. A resumed run continues from the
progress on its chain. If the owner changes the rule, progress continues from its current value and reaches 1 at the new
end (`amendments.Stretch`).
"""

from __future__ import annotations

from geo_diloco.manifest import MonoMs, RunRules, Seq, StopSpec
from geo_diloco.protocol.amendments import UNSTRETCHED, Stretch
from geo_diloco.protocol.chain.ledger import Ledger
from geo_diloco.protocol.reasons import Reason, Why

MINUTE_MS = 60_000


class StopRule:
    """Decides when the run ends. `reason` stays set unless the rule is amended."""

    def __init__(self, rules: RunRules, stretch: Stretch = UNSTRETCHED) -> None:
        self._spec = rules.stop
        self._budget_reached = Why.TOKEN_LIMIT if rules.script is None else Why.SAMPLE_LIMIT
        self._stretch = stretch
        self._began_at: int | None = None
        self._checked_seq: Seq | None = None
        """The ledger's seq when the commit and token limits were last checked."""
        self._now = MonoMs(0)
        """The time of the last check."""
        self.reason: Reason | None = None

    def begin(self, ledger: Ledger, now: MonoMs) -> None:
        """Start counting minutes, including those of earlier terms. Later calls have no effect."""
        if self._began_at is not None:
            return
        served_ms = int(self._stretch.share_at(ledger.progress) * self._spec.minutes * MINUTE_MS)
        self._began_at = now - served_ms

    @property
    def deadline(self) -> MonoMs | None:
        """When the time limit is reached. None without a time limit, before training starts, and once the run is
        ending.
        """
        if self._spec.minutes == 0 or self.reason is not None or self._began_at is None:
            return None
        return MonoMs(self._began_at + int(self._spec.minutes * MINUTE_MS))

    def check(self, ledger: Ledger, now: MonoMs) -> None:
        """Set `reason` if a limit is reached."""
        self._now = now
        if self.reason is None and ledger.seq != self._checked_seq:
            self._checked_seq = ledger.seq
            self.reason = self._reached(ledger)
        deadline = self.deadline
        if deadline is not None and now >= deadline:
            self.reason = Why.TIME_LIMIT(self._spec.minutes)

    def _reached(self, ledger: Ledger) -> Reason | None:
        if self._spec.commits and ledger.num_commits >= self._spec.commits:
            return Why.COMMIT_LIMIT(ledger.num_commits)
        if self._spec.tokens and ledger.tokens_total() >= self._spec.tokens:
            return self._budget_reached(self._spec.tokens)
        return None

    def progress(self, tokens_total: int, num_commits: int, now: MonoMs) -> float:
        """Return the completed fraction of the run: the largest fraction of any limit, or 0 without limits."""
        return self._stretch.progress_at(self._fraction(self._spec, tokens_total, num_commits, now))

    def _fraction(self, stop: StopSpec, tokens_total: int, num_commits: int, now: MonoMs) -> float:
        fractions = [0.0]
        if stop.tokens:
            fractions.append(tokens_total / stop.tokens)
        if stop.commits:
            fractions.append(num_commits / stop.commits)
        if stop.minutes and self._began_at is not None:
            fractions.append((now - self._began_at) / (stop.minutes * MINUTE_MS))
        return min(1.0, max(fractions))

    def stretch_for(
        self, stop: StopSpec, ledger: Ledger, *, begins_cooldown: bool = False, unmerged: int = 0
    ) -> Stretch:
        """Return the rescaling that keeps progress continuous if the rule changes to `stop` now.

        A cooldown begins at the progress of its rescaling, so it always gets a new one. Its progress stands still
        while the `unmerged` tokens arrive, which were trained before it.
        """
        if stop == self._spec and not begins_cooldown:
            return self._stretch
        tokens_total, num_commits = ledger.tokens_total(), ledger.num_commits
        progress = max(ledger.progress, self.progress(tokens_total, num_commits, self._now))
        begins_at = tokens_total + unmerged if begins_cooldown else tokens_total
        return Stretch(progress=progress, share=self._fraction(stop, begins_at, num_commits, self._now))

    def amend(self, stop: StopSpec, stretch: Stretch) -> None:
        """Switch to a new rule. The next `check` decides again whether the run is over."""
        self._spec, self._stretch, self.reason, self._checked_seq = stop, stretch, None, None
