"""The learner that `peer.learner` returns on every rank."""

from __future__ import annotations

import time
from collections.abc import Callable, Generator, Mapping
from typing import Any, NoReturn, Protocol

from torch import Tensor
from torch.optim.lr_scheduler import LRScheduler

from geo_diloco.errors import UserError
from geo_diloco.learner.checkpoint.saving import Stateful
from geo_diloco.learner.lifecycle.control import TrainingControl
from geo_diloco.learner.port import Accept, Order
from geo_diloco.learner.step import Learner, checked_tokens
from geo_diloco.learner.training_state import TrainingState

_Report = tuple[int, float | None]


class LeaderCall(Protocol):
    def __call__[T](self, name: str, function: Callable[[list[Any]], T], argument: Callable[[], object] = ...) -> T:
        """Run `function` on rank 0 with each rank's `argument()`, and return its result on all ranks."""


class DistributedLearner(Learner):
    """Passes calls to rank 0's `Learner`. Every rank must make the same calls, but for `warn` and `report_metrics`.

    Attributes have the same value on all ranks, as of the last call.
    """

    def __init__(self, inner: Learner | None, state: TrainingState, control: TrainingControl, call: LeaderCall) -> None:
        """`inner` is None except on rank 0."""
        self._inner, self._leader_call = inner, call
        self.model, self.state, self.control = state.model, state, control
        self.optimizers, self.optimizer = state.optimizers, state.optimizers[0]
        self.seconds_inside = 0.0
        if inner is not None:
            self.replica = inner.replica
        self._call("peer.learner", lambda inner, _: None)
        self._first_step = self.num_steps

    def step(self, tokens: int, loss: Tensor | float | None = None) -> bool:
        """See `Learner.step`. `tokens` and `loss` are those of this rank's part of the batch."""
        if self.finished:
            return True
        began = time.perf_counter()

        def step(inner: Learner, reports: list[_Report]) -> tuple[bool, float]:
            started, inside = time.perf_counter(), inner.seconds_inside
            total = tokens if self._counts_all_ranks else sum(count for count, _ in reports)
            should_stop = inner.step(total, _mean_loss(reports))
            return should_stop, time.perf_counter() - started - (inner.seconds_inside - inside)

        should_stop, idle_s = self._call("learner.step", step, lambda: (checked_tokens(tokens), self._loss_value(loss)))
        self.seconds_inside += time.perf_counter() - began - idle_s  # pacing and pauses do not count
        return should_stop

    def run_weights(self) -> NoReturn:
        raise UserError("learner.run_weights() needs a learner of one rank; evaluate an export instead")

    def report_heldout(self, loss: float) -> None:
        self._call("learner.report_heldout", lambda inner, _: inner.report_heldout(loss))

    def report_metrics(self, metrics: Mapping[str, object]) -> None:
        if self._inner is not None:
            self._inner.report_metrics(metrics)

    def _declare_workload(self, *, rows: int, samples: int, step_samples: int) -> None:
        if self._inner is not None:
            self._inner._declare_workload(rows=rows, samples=samples, step_samples=step_samples)

    def _note_gradient_norm(self, norm: Tensor) -> None:
        if self._inner is not None:
            self._inner._note_gradient_norm(norm)

    def _restart_step_clock(self) -> None:
        if self._inner is not None:
            self._inner._restart_step_clock()

    def _end_script(self) -> None:
        if self._inner is not None:
            self._inner._end_script()

    @property
    def _token_limit(self) -> int | None:
        return self._limit

    @property
    def progress(self) -> float:
        return self._progress

    def should_stop(self) -> bool:
        return self.finished or self._call("learner.should_stop", lambda inner, _: inner.should_stop())

    def wait_if_paused(self) -> bool:
        return self.finished or self._call("learner.wait_if_paused", lambda inner, _: inner.wait_if_paused())

    def carry_out_orders(self) -> None:
        self._call("learner.carry_out_orders", lambda inner, _: inner.carry_out_orders())

    def save(self) -> None:
        self._call("learner.save", lambda inner, _: inner.save())

    def close(self) -> None:
        """The peer calls this on rank 0, while the other ranks wait in `Peer.close`."""
        if self._inner is not None:
            self._inner.close()

    def warn(self, topic: str, text: str) -> None:
        if self._inner is not None:
            self._inner.warn(topic, text)

    def _note(self, topic: str, text: str) -> None:
        if self._inner is not None:
            self._inner._note(topic, text)

    def register_scheduler(self, scheduler: LRScheduler) -> None:
        (self._inner or self.state).register_scheduler(scheduler)

    def register_state(self, name: str, value: Stateful) -> None:
        (self._inner or self.state).register_state(name, value)

    def boundary(self, tokens: int, loss: Tensor | float | None) -> Generator[Accept, Order | None, bool]:
        raise UserError("learner.boundary is not available with several ranks; call learner.step")

    @property
    def cursor(self) -> int:
        return self._cursor

    @property
    def is_saving(self) -> bool:
        """Whether a checkpoint is being written. Always False except on rank 0, which completes each checkpoint."""
        return self._inner is not None and self._inner.is_saving

    def _call[T](
        self, name: str, method: Callable[[Learner, list[Any]], T], argument: Callable[[], object] = lambda: None
    ) -> T:
        def lead(arguments: list[Any]) -> tuple[T, tuple[int, int, int, int | None], tuple[bool, str, float, float]]:
            inner = self._inner
            assert inner is not None
            result = method(inner, arguments)
            counts = inner.num_steps, inner.num_tokens, inner.cursor, inner._token_limit
            return result, counts, (inner.finished, inner.finish_reason, inner.seconds_waited, inner.progress)

        result, counts, progress = self._leader_call(name, lead, argument)
        self.num_steps, self.num_tokens, self._cursor, self._limit = counts
        self.finished, self.finish_reason, self.seconds_waited, self._progress = progress
        return result

    def _loss_value(self, loss: Tensor | float | None) -> float | None:
        if isinstance(loss, Tensor):
            if loss.device.type != "cpu" and not self._reads_accelerator:
                return None
            loss = loss.detach()
        try:
            return None if loss is None else float(loss)
        except (TypeError, ValueError, RuntimeError) as error:
            raise UserError(f"step(loss=...) takes one number, this rank's mean loss, not {loss!r:.60}") from error


def _mean_loss(reports: list[_Report]) -> float | None:
    known = [(tokens, loss) for tokens, loss in reports if loss is not None]
    return sum(tokens * loss for tokens, loss in known) / sum(tokens for tokens, _ in known) if known else None
