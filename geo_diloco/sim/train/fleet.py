"""Step times, links and fault plan of the simulated learners.

Each learner's link has a delay and a rate in each direction. A blob takes size / rate + delay, or longer if the
syncer's link is full. A control message takes only the delay.
"""

from __future__ import annotations

import math
from collections.abc import Collection
from dataclasses import dataclass, field, replace

from geo_diloco.config import FaultPlan
from geo_diloco.manifest import OPTIONAL
from geo_diloco.sim.train.behaviour import NORMAL, Behaviour

NO_FAULTS = FaultPlan()


@dataclass(frozen=True, kw_only=True)
class TrainingMachine:
    """The step time and link of one learner."""

    step_ms: int
    """Mean duration of an inner step."""
    up_mbit: float
    """Rate from the learner to the syncer, in Mbit/s."""
    down_mbit: float
    delay_ms: int
    """One-way delay of the link."""
    batch_size: int = 0
    """Sequences per batch. 0 uses the manifest's value."""
    behaviour: Behaviour = field(default=NORMAL, metadata=OPTIONAL)

    def up_ms(self, num_bytes: int) -> int:
        """Return the time to upload this many bytes, excluding the delay."""
        return _transfer_ms(num_bytes, self.up_mbit)

    def down_ms(self, num_bytes: int) -> int:
        return _transfer_ms(num_bytes, self.down_mbit)


@dataclass(frozen=True, kw_only=True)
class TrainingFleet:
    """All learners, and the fault plan."""

    machines: tuple[TrainingMachine, ...]
    joins: tuple[int, ...] = ()
    """The totals of trained tokens at which late learners join, ascending. Those learners are the last of `machines`.
    """
    plan: FaultPlan = NO_FAULTS
    syncer_mbit: float = field(default=0.0, metadata=OPTIONAL)
    """The rate of the syncer's link in each direction. 0 is no limit."""

    @property
    def num_learners(self) -> int:
        return len(self.machines)

    @property
    def num_initial_learners(self) -> int:
        """The number of learners that are present from the start."""
        return len(self.machines) - len(self.joins)

    def with_links(self, factor: float) -> TrainingFleet:
        """Return the fleet with all link rates multiplied by `factor`. Infinitely fast links have no delay either."""
        machines = (
            replace(
                each,
                up_mbit=factor * each.up_mbit,
                down_mbit=factor * each.down_mbit,
                delay_ms=0 if factor == math.inf else each.delay_ms,
            )
            for each in self.machines
        )
        syncer_mbit = 0.0 if factor == math.inf else factor * self.syncer_mbit
        return replace(self, machines=tuple(machines), syncer_mbit=syncer_mbit)

    @property
    def join_tokens(self) -> tuple[int, ...]:
        """For each learner, the total of trained tokens at which it joins."""
        return (0,) * self.num_initial_learners + self.joins

    def without_faults(self) -> TrainingFleet:
        return replace(self, plan=NO_FAULTS)

    def slowest_step_ms_of(self, learners: Collection[int]) -> int:
        """Return the longest step time among these learners, or 0 if there are none."""
        return max((self.machines[i].step_ms for i in learners), default=0)

    def exchange_ms(self, num_bytes: int, learners: Collection[int]) -> int:
        """Return the time for the slowest of these learners to upload `num_bytes` and download as many."""
        machines = [self.machines[i] for i in learners]
        return max(
            (each.up_ms(num_bytes) + each.down_ms(num_bytes) + 2 * each.delay_ms for each in machines), default=0
        )


def _transfer_ms(num_bytes: int, mbit: float) -> int:
    """Return the time to transfer the bytes at `mbit` Mbit/s."""
    return round(8 * num_bytes / (1000 * mbit))
