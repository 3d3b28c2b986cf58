"""Account for every token that a learner has trained, per fragment.

For each fragment, trained = merged + in flight + carried + dropped, in integers. Tokens move between these on three
occasions: a sample turns carried tokens into tokens in flight, an adoption turns those into merged ones and may drop
part of the carry, and a refusal turns them back into carried ones. Scaling rounds the kept tokens down, and the rest is
recorded as dropped, with a reason.
"""

from __future__ import annotations

from dataclasses import dataclass, replace

from geo_diloco.manifest import FragmentId, Version
from geo_diloco.protocol.effects import TokensDropped
from geo_diloco.protocol.events import FragmentAccount, SampleTaken, UndecidedAccount
from geo_diloco.protocol.messages import BlobRef, Contribution, ContributionId, RoundOpen
from geo_diloco.protocol.status import FragmentTokens

PPM = 1_000_000


@dataclass(slots=True)
class Undecided:
    """A sample that is neither merged nor refused."""

    tokens: int
    """Tokens in flight."""
    last_step: int
    scale_ppm: int = PPM
    """The fraction of this work that the replica still carries after later adoptions, in parts per million."""
    contribution: Contribution | None = None
    """The announced contribution; None until the sample is encoded."""
    uploaded: bool = False
    drop_reason: str = "shrunk"


@dataclass(slots=True)
class Account:
    """Counts one fragment's tokens. Steps and tokens are the learner's cumulative counts."""

    fragment: FragmentId
    adopted_version: Version = Version(0)
    first_step: int = 0
    adopted_step: int = 0
    adopted_tokens: int = 0
    unmerged: int = 0
    mark: int = 0
    restored: int = 0
    """Part of `unmerged` that came with the checkpoint this process resumed from."""
    merged: int = 0
    undecided: Undecided | None = None

    def settle(self, tokens: int) -> None:
        """Add the tokens trained since the last call to the carried ones."""
        self.unmerged += tokens - self.mark
        self.mark = tokens

    def sample(self, step: int, tokens: int) -> Undecided:
        """Turn the carried tokens into tokens in flight."""
        self.settle(tokens)
        self.undecided = Undecided(tokens=self.unmerged, last_step=step)
        self.unmerged = self.restored = 0
        return self.undecided

    def adopt(self, version: Version, step: int, tokens: int, scale_ppm: int) -> list[TokensDropped]:
        """Record the adoption of a version that does not contain the work in flight."""
        self.settle(tokens)
        kept = self.unmerged * scale_ppm // PPM
        dropped = self.unmerged - kept
        self.unmerged = kept
        self.restored = self.restored * scale_ppm // PPM
        if self.undecided is not None:
            self.undecided.scale_ppm = self.undecided.scale_ppm * scale_ppm // PPM
        self._adopted(version, step, tokens)
        if scale_ppm == 0:
            # The replica was overwritten, as in the paper, so the next step range starts here.
            self.first_step = step
        return [TokensDropped(self.fragment, dropped, "shrunk")] if dropped else []

    def merge(
        self, version: Version, step: int, tokens: int, scale_ppm: int, credited: int | None = None
    ) -> tuple[int, list[TokensDropped]]:
        """Record the adoption of a version that contains the work in flight. Return the merged and the dropped tokens.

        `credited` is the number of tokens that the syncer counted: all of them, unless it found the claim implausible.
        """
        assert self.undecided is not None
        in_flight, last_step = self.undecided.tokens, self.undecided.last_step
        merged = in_flight if credited is None else min(credited, in_flight)
        excess = in_flight - merged
        self.undecided = None
        self.merged += merged
        dropped = self.adopt(version, step, tokens, scale_ppm)
        self.first_step = max(self.first_step, last_step)
        return merged, dropped + ([TokensDropped(self.fragment, excess, "implausible")] if excess else [])

    def refuse(self) -> list[TokensDropped]:
        """Record a refusal. Tokens in flight are carried again, except for the part that adoptions have scaled away."""
        assert self.undecided is not None
        kept = self.undecided.tokens * self.undecided.scale_ppm // PPM
        dropped = self.undecided.tokens - kept
        self.unmerged += kept
        reason, self.undecided = self.undecided.drop_reason, None
        return [TokensDropped(self.fragment, dropped, reason)] if dropped else []

    def discard(self, step: int, tokens: int, reason: str) -> list[TokensDropped]:
        """Record a reset of the replica to its anchor. Work in flight may still be merged, but is no longer carried."""
        if self.undecided is not None:
            self.undecided.drop_reason = reason
        return [replace(each, reason=reason) for each in self.adopt(self.adopted_version, step, tokens, 0)]

    def has_work(self, step: int, tokens: int) -> bool:
        """Whether the replica holds work that is neither merged nor in flight."""
        return step > self.first_step and self.unmerged + tokens > self.mark

    def restart(self, version: Version, step: int, tokens: int, *, merged: int, last_step: int) -> list[TokensDropped]:
        """Record that the fragment was reset to Theta, because a commit merged work that this learner sent before a
        restart.

        That commit merged `merged` tokens, up to inner step `last_step`. Those trained after the checkpoint had been
        counted as crashed, which is corrected here. The tokens that this process has trained are dropped.
        """
        self.settle(tokens)
        corrections = [
            TokensDropped(self.fragment, self.restored - merged, "crashed"),
            TokensDropped(self.fragment, self.unmerged - self.restored, "restarted"),
        ]
        if self.undecided is not None:
            corrections.append(TokensDropped(self.fragment, self.undecided.tokens, "restarted"))
            self.undecided = None
        self.merged += merged
        self.unmerged = self.restored = 0
        self._adopted(version, step, tokens)
        self.first_step = max(last_step, step)
        return [correction for correction in corrections if correction.tokens]

    def draft(
        self, claim: ContributionId, base_version: Version, request: RoundOpen, event: SampleTaken
    ) -> Contribution:
        """Record a sample and return its contribution. The blob is a placeholder until the delta is encoded.

        A claim that ends before the sample's step takes its share of the tokens, and the others stay carried.
        """
        steps, tokens = event.step - self.adopted_step, event.tokens - self.adopted_tokens
        undecided = self.sample(claim.last_step, event.tokens)
        if steps <= 0:  # only carried work, from a learner that has stopped
            steps, tokens = event.step - self.first_step, undecided.tokens
        if claim.last_step < event.step:
            claimed_steps = claim.last_step - self.first_step
            claimed = -(-undecided.tokens * claimed_steps // (event.step - self.first_step))
            self.unmerged = undecided.tokens - claimed
            undecided.tokens = claimed
            tokens = min(claimed, -(-tokens * min(steps, claimed_steps) // steps))
            steps = min(steps, claimed_steps)
        return Contribution(
            id=claim,
            round=request.round,
            attempt=request.attempt,
            base_version=base_version,
            first_step=self.first_step,
            steps=steps,
            tokens=tokens,
            tokens_unmerged=undecided.tokens,
            cursor=event.cursor,
            blob=BlobRef(claim.base, 0),
        )

    def status(self, tokens: int) -> FragmentTokens:
        return FragmentTokens(
            trained=tokens,
            merged=self.merged,
            in_flight=0 if self.undecided is None else self.undecided.tokens,
            carried=self.unmerged + tokens - self.mark,
            restored=self.restored,
            version=self.adopted_version,
        )

    def skip_steps(self, steps: int) -> None:
        """Skip step numbers that this process did not train, so that they do not count as new steps."""
        self.adopted_step += steps

    def _adopted(self, version: Version, step: int, tokens: int) -> None:
        self.adopted_version, self.adopted_step, self.adopted_tokens = version, step, tokens

    def contribution_blob(self) -> BlobRef | None:
        if self.undecided is None or self.undecided.contribution is None:
            return None
        return self.undecided.contribution.blob

    # -- checkpoint -----------------------------------------------------------------------------------------------

    def saved(self, tokens: int) -> FragmentAccount:
        """Return the account for a checkpoint at `tokens`. A sample that is not encoded yet counts as carried work."""
        self.settle(tokens)
        undecided, unmerged = None, self.unmerged
        if self.undecided is not None:
            if self.undecided.contribution is None:
                unmerged += self.undecided.tokens
            else:
                undecided = UndecidedAccount(self.undecided.contribution, self.undecided.scale_ppm)
        return FragmentAccount(
            adopted_version=self.adopted_version,
            first_step=self.first_step,
            adopted_step=self.adopted_step,
            adopted_tokens=self.adopted_tokens,
            unmerged=unmerged,
            mark=self.mark,
            undecided=undecided,
        )

    @classmethod
    def restored_from(cls, fragment: FragmentId, saved: FragmentAccount) -> Account:
        undecided = None
        if saved.undecided is not None:
            contribution = saved.undecided.contribution
            undecided = Undecided(
                tokens=contribution.tokens_unmerged,
                last_step=contribution.id.last_step,
                scale_ppm=saved.undecided.scale_ppm,
                contribution=contribution,
            )
        return cls(
            fragment=fragment,
            adopted_version=saved.adopted_version,
            first_step=saved.first_step,
            adopted_step=saved.adopted_step,
            adopted_tokens=saved.adopted_tokens,
            unmerged=saved.unmerged,
            mark=saved.mark,
            restored=saved.unmerged,
            undecided=undecided,
        )
