"""Hold a learner's `TrainingLimit`, and report the work that it has trained but the run has not merged."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from geo_diloco.protocol.chain.ledger import Ledger
from geo_diloco.protocol.effects import Effect, LimitTraining
from geo_diloco.protocol.learner.accounts import Account
from geo_diloco.protocol.messages import NO_LIMIT, ContributionId, TrainingLimit


class Limit:
    """The last limit that a syncer set. It outlives the connection, so a partition cannot overrun the budget."""

    def __init__(self) -> None:
        self._limit = NO_LIMIT
        self.is_waiting = False
        """Whether the training thread stands at its limit."""

    @property
    def has_stopped(self) -> bool:
        """Whether the learner has taken its last step before a closing round."""
        return self.is_waiting and self._limit.is_closing

    @property
    def is_closing(self) -> bool:
        return self._limit.is_closing

    def is_current(self, limit: TrainingLimit) -> bool:
        return limit == self._limit

    def set(self, limit: TrainingLimit) -> list[Effect]:
        has_changed = limit.tokens != self._limit.tokens
        self._limit = limit
        return [LimitTraining(limit.tokens)] if has_changed else []


def unmerged_tokens(
    accounts: Sequence[Account], tokens: int, ledger: Ledger, is_committed: Callable[[ContributionId], bool]
) -> int:
    """Return the tokens that are carried or in flight, averaged over the fragments by size and rounded up."""
    weighted = 0
    for account, num_elements in zip(accounts, ledger.num_elements, strict=True):
        counts = account.status(tokens)
        sent = None if account.undecided is None else account.undecided.contribution
        in_flight = 0 if sent is not None and is_committed(sent.id) else counts.in_flight
        weighted += num_elements * (counts.carried + in_flight)
    return -(-weighted // max(1, sum(ledger.num_elements)))
