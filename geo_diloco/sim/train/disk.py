"""A simulated learner's persistent state: checkpoint, accounting, contributions and tape counters.

A contribution's bytes may be needed after the core's `ForgetBlob`. If a checkpoint was saved while the contribution was
in flight, a process that resumes from it needs those bytes to subtract the merged work from its carry.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from geo_diloco.learner.checkpoint.store import LearnerCheckpoint
from geo_diloco.learner.reports import Report
from geo_diloco.protocol.effects import PersistAccounts
from geo_diloco.protocol.messages import BlobRef


@dataclass(frozen=True)
class SavedCheckpoint:
    """A checkpoint and its token accounting."""

    accounts: PersistAccounts
    state: LearnerCheckpoint


@dataclass
class SimLearnerDisk:
    """The state that survives a crash of one learner."""

    keeps_checkpoints: bool
    """Whether the learner saves checkpoints. Saving is slow, so only learners that will crash do."""
    saved: SavedCheckpoint | None = None
    contributions: dict[BlobRef, bytes] = field(default_factory=dict)
    steps_reported: int = 0
    tokens_reported: int = 0
    """The step and token counts last reported to the core. A real learner recovers these from its tape after a crash.
    """
    _forgotten: list[BlobRef] = field(default_factory=list)

    def forget(self, blob: BlobRef) -> None:
        """Delete a contribution, or defer that until a checkpoint no longer needs it."""
        if self.keeps_checkpoints:
            self._forgotten.append(blob)
        else:
            self.contributions.pop(blob, None)

    def save(self, saved: SavedCheckpoint) -> None:
        self.saved = saved
        accounts = saved.accounts.accounts
        needed = {each.undecided.contribution.blob for each in accounts if each.undecided is not None}
        for blob in self._forgotten:
            if blob not in needed:
                self.contributions.pop(blob, None)
        self._forgotten = [blob for blob in self._forgotten if blob in needed]

    def lost_since(self, saved: SavedCheckpoint) -> tuple[int, int]:
        """Return the steps and tokens that the previous process trained after the checkpoint.

        This also resets the counters to the checkpoint's values, so that the lost work is reported only once, even if
        the new process dies before its first step.
        """
        step, tokens = saved.accounts.step, saved.accounts.tokens
        lost = max(0, self.steps_reported - step), max(0, self.tokens_reported - tokens)
        self.steps_reported, self.tokens_reported = step, tokens
        return lost


def checkpoint_from(report: Report) -> LearnerCheckpoint:
    """Return a learner's checkpoint as if it had been written to disk and read back.

    Its token accounting is kept as an object, without being serialized.
    """
    assert report.tensors is not None and report.extra is not None
    extra = report.extra
    return LearnerCheckpoint(
        save=extra["save"],
        step=extra["step"],
        tokens=extra["tokens"],
        cursor=extra["cursor"],
        tensors=report.tensors,
        extra=extra,
        accounts_json="",
    )
