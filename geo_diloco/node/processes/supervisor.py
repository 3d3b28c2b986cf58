"""Keep a learner or a standby running: the one place that starts a process again."""

from __future__ import annotations

from collections.abc import Callable

from geo_diloco.errors import GeoDilocoError
from geo_diloco.node.processes.attempts import Attempts
from geo_diloco.node.processes.process import LearnerOutcome, PeerProcess


class ProcessSupervisor:
    """Has one process at a time. Call `poll` often, and `keep_running` while one is wanted. Only `close` blocks."""

    def __init__(self, attempts: Attempts, say: Callable[[str], None]) -> None:
        self.attempts = attempts
        self.process: PeerProcess | None = None
        self.outcome: LearnerOutcome | None = None
        """That of the last process, once `poll` has decided to start no other."""
        self._say = say

    def keep_running(self, start: Callable[[], PeerProcess]) -> PeerProcess | None:
        """Return the process, which `start` makes if there is none and an attempt is due."""
        if self.process is None and self.outcome is None and self.attempts.is_due:
            self.process = start()
        return self.process

    def poll(self) -> LearnerOutcome | None:
        """Return `outcome`, after looking at the process."""
        if ended := self.take_ended():
            process, outcome = ended
            if process.is_leaving or outcome.failure is None or not self.retry(process, outcome.failure):
                self.outcome = outcome
        return self.outcome

    def take_ended(self) -> tuple[PeerProcess, LearnerOutcome] | None:
        """Return a process that has just ended. This replaces `poll` for a caller that judges outcomes itself."""
        process = self.process
        if process is None or (outcome := process.poll()) is None:
            return None
        self.process = None
        return process, outcome

    def retry(self, process: PeerProcess, failure: GeoDilocoError) -> bool:
        """Count a failure, and return whether another attempt follows."""
        wait_s = self.attempts.fail(failure, process.folder)
        if wait_s:
            self._say(f"{failure} ({failure.code}); trying again in {wait_s:.0f} s")
        return wait_s is not None

    def leave(self) -> None:
        if self.process is not None:
            self.process.leave()

    def kill(self) -> None:
        if self.process is not None:
            self.process.kill()

    def close(self) -> None:
        if self.process is not None:
            self.process.close()
