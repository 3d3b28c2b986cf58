"""Decide which durable commit to apply next to each fragment.

Each fragment's commits are applied strictly in version order, as soon as their updates have arrived. A peer that is far
behind, or that needs an update which no peer has any more, downloads a snapshot of the whole fragment instead.

A syncer's outer state runs *ahead*: it contains the syncer's own merges before they are durable. If those commits
become durable, nothing needs applying. If others do, or a later term opens without them, the fragment is replaced.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field

from geo_diloco.manifest import Digest, FragmentId, Version
from geo_diloco.protocol.effects import ApplyUpdate, Effect, FetchFragment, Note
from geo_diloco.protocol.events import Applied, ApplyFailed, FragmentReplaced
from geo_diloco.protocol.messages import Commit, FragmentHead
from geo_diloco.protocol.reasons import Text, Why

REPLACE_BEHIND = 32
"""A fragment that is more than this many versions behind is downloaded whole, which is cheaper by then."""


@dataclass(slots=True)
class _Pipeline:
    """One fragment's durable commits that are not applied yet, oldest first."""

    commits: deque[Commit] = field(default_factory=deque)
    bases: dict[Version, Digest] = field(default_factory=dict)
    """The digest of the entry that produced each version in `commits`."""
    fetched: set[Version] = field(default_factory=set)
    applying: bool = False
    replacing: bool = False
    rewind_base: Digest | None = None
    """During a rollback, the digest of the entry that produced the version being downloaded."""
    gap_version: int = 0
    """The newest version whose commits a chain base skipped. It must be downloaded whole."""
    stale_replacements: int = 0
    """The number of downloads requested before a rollback, whose results must be ignored."""
    ahead: deque[tuple[Version, Digest]] = field(default_factory=deque)
    """The versions that this peer merged as the syncer and that are not durable yet, with their entries' digests."""


@dataclass(slots=True)
class Step:
    """A fragment has reached `version` through `commits`.

    There are several commits if a snapshot skipped some versions, and none if a reform rolled the fragment back.
    """

    fragment: FragmentId
    version: Version
    commits: tuple[Commit, ...]
    base: Digest
    """The digest of the entry that produced `version`."""


class Fold:
    """Orders the updates and snapshots that bring each fragment to its durable version."""

    def __init__(self) -> None:
        self._pipelines: list[_Pipeline] = []
        self.contained: tuple[Version, ...] = ()
        """Each fragment's version when the outer state was loaded."""
        self.awaits_ledger = False
        """Whether the ledger was loaded from a chain base and has yet to catch up with the outer state."""

    def start(self, versions: Sequence[Version]) -> None:
        """Start from an outer state whose fragments are at these versions."""
        self._pipelines = [_Pipeline() for _ in versions]
        self.contained = tuple(versions)

    def contains(self, commit: Commit) -> bool:
        """Return whether the outer state already contained the commit when it was loaded."""
        return commit.version <= self.contained[commit.fragment]

    def pending(self) -> int:
        """Return the number of durable commits that are not applied yet."""
        return sum(len(pipeline.commits) for pipeline in self._pipelines)

    def is_current(self, fragment: FragmentId) -> bool:
        """Return whether the fragment's outer state is at the ledger's version."""
        pipeline = self._pipelines[fragment]
        return not (pipeline.commits or pipeline.applying or pipeline.replacing or pipeline.ahead or self.awaits_ledger)

    @property
    def matches_ledger(self) -> bool:
        """Whether the outer state matches the ledger exactly, with no commit to apply and none that is not durable."""
        busy = any(each.commits or each.replacing or each.ahead for each in self._pipelines)
        return not (busy or self.awaits_ledger)

    # -- own commits and rollback ---------------------------------------------------------------------------------

    def record_own_commit(self, fragment: FragmentId, version: Version, digest: Digest) -> None:
        """Record that this syncer has merged the version into its outer state before the commit is durable."""
        self._pipelines[fragment].ahead.append((version, digest))

    def revert(self, versions: Sequence[Version]) -> list[Effect]:
        """Download again the fragments that are ahead of the ledger's `versions`.

        They contain this peer's own merges, which never became durable because another term began.
        """
        effects: list[Effect] = []
        for p, pipeline in enumerate(self._pipelines):
            if not pipeline.ahead:
                continue
            pipeline.ahead.clear()
            if not pipeline.replacing:
                pipeline.replacing = True
                effects.append(FetchFragment(FragmentId(p), versions[p]))
        return effects

    def rewind(
        self, held: Sequence[Version], heads: Sequence[FragmentHead], *, unrelated: bool = False
    ) -> list[Effect]:
        """Roll back from the versions `held` to `heads`, because a reform has abandoned the newest commits.

        Every fragment that contains an abandoned commit is replaced. With `unrelated`, all fragments are.
        """
        effects: list[Effect] = []
        self.contained = tuple(min(one, head.version) for one, head in zip(self.contained, heads, strict=True))
        for p, (pipeline, head) in enumerate(zip(self._pipelines, heads, strict=True)):
            reached = pipeline.commits[0].version - 1 if pipeline.commits else held[p]
            ahead = unrelated or bool(pipeline.ahead) or reached + pipeline.applying > head.version
            pipeline.ahead.clear()
            while pipeline.commits and pipeline.commits[-1].version > head.version:
                del pipeline.bases[pipeline.commits.pop().version]
            pipeline.fetched = {version for version in pipeline.fetched if version <= head.version}
            if ahead or pipeline.replacing:
                pipeline.stale_replacements += pipeline.replacing
                pipeline.replacing, pipeline.rewind_base = True, head.base
                pipeline.commits.clear()
                pipeline.bases.clear()
                effects.append(FetchFragment(FragmentId(p), head.version))
        return effects

    # -- commits --------------------------------------------------------------------------------------------------

    def durable(self, commit: Commit, digest: Digest, *, stored: bool) -> tuple[Step | None, list[Effect]]:
        """Queue a commit that has reached the ledger. `stored` says whether its update is on disk."""
        pipeline = self._pipelines[commit.fragment]
        if pipeline.ahead and not pipeline.commits:
            if pipeline.ahead[0] == (commit.version, digest):
                pipeline.ahead.popleft()
                return Step(commit.fragment, commit.version, (commit,), digest), []
            return None, self._replace_own(pipeline, commit, digest)
        pipeline.commits.append(commit)
        pipeline.bases[commit.version] = digest
        if stored:
            pipeline.fetched.add(commit.version)
        if pipeline.replacing:
            return None, []
        if len(pipeline.commits) > REPLACE_BEHIND and not stored:
            return None, self._replace(pipeline)
        return None, self._apply_next(pipeline)

    def skip(self, commit: Commit, digest: Digest) -> list[Effect]:
        """Download the whole fragment, because a chain base skipped its commits (see `base.gap_commit`)."""
        pipeline = self._pipelines[commit.fragment]
        pipeline.ahead.clear()
        pipeline.commits.append(commit)
        pipeline.bases[commit.version], pipeline.gap_version = digest, commit.version
        return self._replace(pipeline)

    def _replace_own(self, pipeline: _Pipeline, commit: Commit, digest: Digest) -> list[Effect]:
        note = Note("chain", Why.OWN_VERSION_SUPERSEDED(commit.fragment, commit.version))
        pipeline.ahead.clear()
        pipeline.commits.append(commit)
        pipeline.bases[commit.version] = digest
        return [note, *self._replace(pipeline)]

    def stored(self, commit: Commit) -> list[Effect]:
        """Record that the commit's update is on disk, and apply it if it is next."""
        pipeline = self._pipelines[commit.fragment]
        if any(each.version == commit.version and each.update == commit.update for each in pipeline.commits):
            pipeline.fetched.add(commit.version)
        return self._apply_next(pipeline)

    def lost(self, commit: Commit, reason: Text | None) -> list[Effect]:
        """Download the whole fragment in place of the commit's update. A `reason` says why no peer supplies that."""
        pipeline = self._pipelines[commit.fragment]
        if not any(each.version == commit.version and each.update == commit.update for each in pipeline.commits):
            return []
        if pipeline.replacing:
            return []
        if reason is None:
            return self._replace(pipeline)
        reason = Why.UPDATE_UNAVAILABLE(commit.version, commit.fragment, reason)
        return [Note("chain", reason), *self._replace(pipeline)]

    def apply_failed(self, event: ApplyFailed) -> list[Effect]:
        pipeline = self._pipelines[event.fragment]
        pipeline.applying = False
        reason = Why.APPLY_FAILED(event.version, event.fragment, event.reason, event.cause)
        return [Note("chain", reason, "error"), *self._replace(pipeline)]

    def applied(self, event: Applied) -> tuple[Step | None, list[Effect]]:
        pipeline = self._pipelines[event.fragment]
        pipeline.applying = False
        if not pipeline.commits or pipeline.commits[0].version != event.version:
            return None, self._apply_next(pipeline)
        commit = pipeline.commits.popleft()
        pipeline.fetched.discard(event.version)
        step = Step(event.fragment, event.version, (commit,), pipeline.bases.pop(event.version))
        return step, self._apply_next(pipeline)

    def replaced(self, event: FragmentReplaced) -> tuple[Step | None, list[Effect]]:
        """Drop the queued commits that a downloaded fragment contains, and apply the next one."""
        pipeline = self._pipelines[event.fragment]
        if pipeline.stale_replacements:
            pipeline.stale_replacements -= 1
            return None, []
        pipeline.replacing = False
        rewind_base, pipeline.rewind_base = pipeline.rewind_base, None
        skipped: list[Commit] = []
        base = Digest("")
        while pipeline.commits and pipeline.commits[0].version <= event.version:
            skipped.append(pipeline.commits.popleft())
            base = pipeline.bases.pop(skipped[-1].version)
        pipeline.fetched = {version for version in pipeline.fetched if version > event.version}
        if not skipped and rewind_base is None:
            return None, self._apply_next(pipeline)
        step = Step(event.fragment, event.version, tuple(skipped), base if skipped else rewind_base or Digest(""))
        return step, self._apply_next(pipeline)

    def _apply_next(self, pipeline: _Pipeline) -> list[Effect]:
        if pipeline.applying or pipeline.replacing or not pipeline.commits:
            return []
        commit = pipeline.commits[0]
        if commit.version <= pipeline.gap_version:
            return self._replace(pipeline)
        if commit.version not in pipeline.fetched:
            return []
        pipeline.applying = True
        return [apply_effect_for(commit)]

    def _replace(self, pipeline: _Pipeline) -> list[Effect]:
        if pipeline.replacing:
            return []
        pipeline.replacing = True
        newest = pipeline.commits[-1]
        return [FetchFragment(newest.fragment, newest.version)]


def apply_effect_for(commit: Commit) -> ApplyUpdate:
    """Return the effect that applies a commit's update."""
    return ApplyUpdate(
        fragment=commit.fragment,
        version=commit.version,
        update=commit.update,
        state_digest=commit.state_digest,
        momentum_digest=commit.momentum_digest,
        eta=commit.eta,
        mu=commit.mu,
    )
