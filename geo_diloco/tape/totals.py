"""Count a learner's tokens across restarts.

A replay computes these totals from the start of the tape. The writer also computes and records them, so that they
outlive deleted segments.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field

from geo_diloco.protocol.effects import Effect, TokensDropped, TokensMerged
from geo_diloco.protocol.events import Event, Resumed, Saved, SnapshotKept, StepDone
from geo_diloco.protocol.messages import ContributionId
from geo_diloco.protocol.peer import PeerMachine
from geo_diloco.protocol.status import FragmentTokens

MERGED = "merged"
SAVES_KEPT = 4
"""How many finished checkpoints are tracked, and how many unfinished ones.

A learner resumes from one of its last two.
"""

Outcomes = dict[str, tuple[int, ...]]
"""The tokens of each fragment by outcome: `MERGED`, or the reason why they were dropped.

Never modified in place.
"""
Position = tuple[int, int]
"""A learner's step and token counts."""


@dataclass
class TokenTotals:
    """What a learner has trained, and what became of it. A restart rolls the outcomes back to its checkpoint."""

    boot: str = ""
    """The last process that trained or resumed; empty if none did."""
    origin: Position | None = None
    """Unused; stored tapes contain it."""
    step: int = 0
    tokens: int = 0
    trained: int = 0
    """All tokens ever trained. Unlike `tokens`, this includes work that was lost in a crash."""
    outcomes: Outcomes = field(default_factory=dict)
    at_boot: Outcomes = field(default_factory=dict)
    saved: list[tuple[Position, Outcomes]] = field(default_factory=list)
    saving: list[tuple[Position, Outcomes]] = field(default_factory=list)
    accounts: tuple[FragmentTokens, ...] = ()
    undecided: tuple[ContributionId, ...] = ()

    def count(self, boot: str, core: PeerMachine, event: Event, effects: Sequence[Effect]) -> bool:
        """Update the totals for an event that `core` has handled.

        Return True if the totals must be written to the tape now, because a restarted process would need them.
        """
        is_first = boot != self.boot
        if is_first:
            if not isinstance(event, StepDone | Resumed):
                return False
            self._begin(boot, (event.step, event.tokens) if isinstance(event, Resumed) else None)
        for effect in effects:
            if isinstance(effect, TokensMerged | TokensDropped):
                name = effect.reason if isinstance(effect, TokensDropped) else MERGED
                tokens = list(self.outcomes.get(name) or [0] * len(core.tokens()))
                tokens[effect.fragment] += effect.tokens
                self.outcomes = self.outcomes | {name: tuple(tokens)}
        match event:
            case StepDone():
                self.advance(event)
            case Resumed():
                self.at_boot = self.outcomes
            case Saved():
                self.saving = [*self.saving, ((event.step, event.tokens), self.outcomes)][-SAVES_KEPT:]
            case SnapshotKept():  # checkpoints are written one at a time, so this is the last one attempted
                self.saved = [*self.saved, *self.saving[-1:]][-SAVES_KEPT:]
                self.saving = self.saving[:-1]
        return is_first or isinstance(event, Saved)

    def advance(self, done: StepDone) -> None:
        self.trained += done.tokens - self.tokens
        self.step, self.tokens = done.step, done.tokens

    def read_accounts(self, core: PeerMachine) -> None:
        self.accounts, self.undecided = core.tokens(), core.undecided()

    def outcomes_at(self, checkpoint: Position | None) -> Outcomes:
        """Return the merged and dropped tokens that a process starts with if it resumes from this checkpoint."""
        saves = reversed([*self.saved, *self.saving])
        return next((outcomes for position, outcomes in saves if position == checkpoint), self.at_boot)

    def _begin(self, boot: str, checkpoint: Position | None) -> None:
        self.outcomes = self.at_boot = self.outcomes_at(checkpoint)
        self.boot, self.saved, self.saving = boot, [], []
        self.step, self.tokens = checkpoint or (0, 0)
