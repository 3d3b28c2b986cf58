"""Decide whether and when a learner or standby that has failed is started again."""

from __future__ import annotations

import time
from contextlib import suppress
from pathlib import Path

from geo_diloco.common.retry import Backoff
from geo_diloco.errors import (
    ConfigError,
    ConsentError,
    ExcludedError,
    GeoDilocoError,
    InterconnectError,
    InviteError,
    LayoutError,
    ManifestError,
    ModelError,
    QuotaError,
    RefusedError,
    UserError,
)
from geo_diloco.node.folder.rundir import RunDir

RETRY_S = 1.0
"""The wait after a first failure. It doubles with each further one, until a checkpoint shows progress."""
RETRY_MAX_S = 300.0
JOB_ATTEMPTS = 12
"""The failures in a row that end a scheduler's job. The waits between them add up to 19 minutes."""
JOB_FIRST_ATTEMPTS = 5
"""The same for a job that has never trained in the run, and lacks memory, disk or data."""
JOB_CRASHES = 30
"""The failures that end a job in spite of new checkpoints, unless its learner lasts for `STEADY_S` between two."""
STEADY_S = 1800.0
INTERCONNECT_ATTEMPTS = 3
"""How often the ranks may fail to connect without a new checkpoint. A rank that dies meanwhile has that effect too."""
SINGLE_RUN_CRASHES = 5
"""The crashes in a row that end a peer of a single run. The waits between them add up to 15 seconds."""
_FINAL = (InviteError, LayoutError, ManifestError, RefusedError)
_FINAL_AT_FIRST = (ConfigError, ConsentError, ModelError)
"""For a learner that has trained in the run, these have a passing cause, such as a reset card or a lost mount."""


class Attempts:
    """One learner's failures in one run."""

    _forgets = False
    """Whether a process that has lasted for `STEADY_S` counts as progress, even without a checkpoint."""

    def __init__(self, *, is_job: bool = False, wait_max_s: float | None = None) -> None:
        """A job gives up in the end, because it holds its devices while it waits."""
        self.failures = 0
        """Those since the last new checkpoint."""
        self._interconnect_failures = 0
        self._crashes = 0
        """The failures since the learner last trained steadily."""
        self._is_job = is_job
        self._checkpoints: set[Path] = set()
        self._backoff = Backoff(RETRY_S, wait_max_s or RETRY_MAX_S, jitter=0.0)
        self._due_at = 0.0

    @property
    def is_due(self) -> bool:
        return time.monotonic() >= self._due_at

    def fail(self, failure: GeoDilocoError, folder: Path | None) -> float | None:
        """Return the seconds until the learner with this folder may start again, or None if it is given up."""
        if isinstance(failure, QuotaError):  # the next process waits for the next day, which a job should not
            return None if self._is_job else 0.0
        checkpoints = checkpoints_in(folder) if folder else set()
        is_steady = time.monotonic() - self._due_at >= STEADY_S
        if checkpoints - self._checkpoints or (is_steady and self._forgets):
            self._checkpoints = checkpoints
            self.failures = 0
            self._interconnect_failures = 0
            self._backoff.reset()
            if is_steady:
                self._crashes = 0
        self.failures += 1
        self._crashes += 1
        self._interconnect_failures += isinstance(failure, InterconnectError)
        if self._is_final(failure):
            return None
        wait_s = self._backoff.next_s()
        self._due_at = time.monotonic() + wait_s
        return wait_s

    def _is_final(self, failure: GeoDilocoError) -> bool:
        is_unsuited = not self._checkpoints and isinstance(failure, UserError)
        is_refused = isinstance(failure, _FINAL) and not isinstance(failure, ExcludedError)  # which a pardon ends
        if is_refused or (is_unsuited and isinstance(failure, _FINAL_AT_FIRST)):
            return True
        if self._interconnect_failures >= INTERCONNECT_ATTEMPTS:
            return True
        is_stuck = self.failures >= (JOB_FIRST_ATTEMPTS if is_unsuited else JOB_ATTEMPTS)
        return self._is_job and (is_stuck or self._crashes >= JOB_CRASHES)


class CrashAttempts(Attempts):
    """For a command that ends with its run. An error with a code ends it, and only a crash is tried again."""

    _forgets = True

    def _is_final(self, failure: GeoDilocoError) -> bool:
        has_crashed = type(failure) is GeoDilocoError
        return not has_crashed or self.failures >= SINGLE_RUN_CRASHES or super()._is_final(failure)


def checkpoints_in(folder: Path) -> set[Path]:
    """Return a learner's complete checkpoints. Drafts have hidden names."""
    with suppress(OSError):
        return set(RunDir(folder).checkpoint.glob("[!.]*"))
    return set()
