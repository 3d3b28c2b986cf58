"""Calls that every rank makes and rank 0 executes, while the others run the operations that it orders."""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, cast

from geo_diloco.errors import GeoDilocoError, RankError, UserError
from geo_diloco.learner.distributed.failures import rank_failures
from geo_diloco.learner.distributed.group import RankGroup

_RETURN, _RAISE = "return", "raise"
_SHARED = "raised_on_all_ranks"


class RankCalls:
    """Keeps the ranks in step. An error is either raised on all of them, or ends all further collectives."""

    def __init__(self, group: RankGroup) -> None:
        self.group = group
        self.operations: dict[str, Callable[..., object]] = {}
        """The operations that rank 0 can make all ranks run, by name."""
        self.is_leading = False
        """True on rank 0 while the others wait for its orders."""
        self._owner = os.getpid(), threading.get_ident()
        self._failure: BaseException | None = None
        self._deferred: list[tuple[str, object]] = []

    def gather[T](self, name: str, function: Callable[[], T]) -> list[T]:
        """Run a function without collectives on every rank. Returns all results, or raises the first error."""
        if self._owner != (os.getpid(), threading.get_ident()):
            raise UserError(f"{name} is a collective call: make it in the thread that joined, not in a loader's worker")
        value, error = None, None
        try:
            value = function()
        except Exception as raised:
            error = raised
        with self._collectives():
            outcomes = self.group.all_gather((name, value, error and self._portable(error)))
        for rank, (called, _, failure) in enumerate(outcomes):
            if called != outcomes[0][0]:
                text = f"rank 0 called {outcomes[0][0]} while rank {rank} called {called}"
                advice = 'make the same calls in the same order on every rank, or join separately with parallel="off"'
                failure = RankError(f"{text}; {advice}")
            if failure is not None:
                raise mark_shared(error or failure)
        return [cast(T, value) for _, value, _ in outcomes]

    def lead[T](self, function: Callable[[], T]) -> T:
        """Run `function` on rank 0, and return or raise its outcome on every rank."""
        if not self.group.is_leader:
            return cast(T, self._follow())
        self.is_leading = True
        try:
            result = function()
        except BaseException as error:
            with self._collectives():
                self._send(_RAISE, self._portable(error))
            mark_shared(error)
            raise
        finally:
            self.is_leading = False
        with self._collectives():
            self._send(_RETURN, result)
        return result

    @contextmanager
    def ordering(self, name: str, *arguments: object) -> Iterator[None]:
        """Have the other ranks run an operation while rank 0 runs the block."""
        self._check_leading(name)
        with self._collectives():
            self._send(name, arguments)
            yield

    def order(self, name: str, *arguments: object) -> Any:
        """From rank 0, run an operation on every rank."""
        with self.ordering(name, *arguments):
            return self.operations[name](*arguments)

    def defer(self, name: str, *arguments: object) -> None:
        """Like `order`, for an operation without collectives. The other ranks receive it with the next message."""
        self._check_leading(name)
        self.operations[name](*arguments)
        self._deferred.append((name, arguments))

    def _check_leading(self, name: str) -> None:
        if not self.is_leading:
            raise UserError(f"{name} needs every rank, so it is available only through the learner's methods")

    def _send(self, name: str, value: object) -> None:
        deferred, self._deferred = self._deferred, []
        self.group.broadcast([*deferred, (name, value)])

    def _follow(self) -> object:
        while True:
            with self._collectives():
                *deferred, (name, value) = cast(list[tuple[str, Any]], self.group.broadcast())
                for operation, arguments in deferred:
                    self.operations[operation](*arguments)
            if name == _RETURN:
                return value
            if name == _RAISE:
                raise mark_shared(value)
            try:
                with self._collectives():
                    self.operations[name](*value)
            except Exception as error:
                if not is_shared(error):  # otherwise rank 0 decides what follows
                    raise

    @contextmanager
    def _collectives(self) -> Iterator[None]:
        if self._failure is not None:
            raise self._failure
        try:
            with rank_failures():
                yield
        except BaseException as error:
            if not is_shared(error):
                self._failure = error
            raise

    def _portable(self, error: BaseException) -> BaseException:
        """Return what the other ranks raise. An arbitrary exception may not be serializable."""
        rank = self.group.rank
        if isinstance(error, GeoDilocoError):
            return type(error)(f"rank {rank}: {error}") if rank else error
        if isinstance(error, SystemExit | KeyboardInterrupt):
            return error
        return RankError(f"rank {rank} failed with {type(error).__name__}: {error}")


def is_shared(error: BaseException) -> bool:
    """Whether every rank raised this error or a copy of it."""
    return hasattr(error, _SHARED)


def mark_shared(error: BaseException) -> BaseException:
    setattr(error, _SHARED, True)
    return error
