"""Work out which commits and tokens a run's rollbacks have discarded.

A rollback's commits do not name the commit that they restore, so it is recognised by the digests of its weights.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

from geo_diloco.manifest import Digest
from geo_diloco.protocol.messages import Commit, Entry, Found

Digests = tuple[Digest, ...]
"""The digest of each fragment's weights."""


@dataclass(frozen=True, kw_only=True)
class Rollback:
    """A complete rollback. Commits are numbered as snapshots are."""

    seq: int
    """The entry at which it began."""
    last_commit: int
    """The last commit before it."""
    target: int | None = None
    """The commit whose weights it restored, or None if this peer does not know it."""
    tokens_discarded: int | None = None
    """How many of the run's merged tokens are not in the weights after it, counting earlier rollbacks too."""


@dataclass(frozen=True, kw_only=True)
class _State:
    """The model after one commit."""

    commit: int
    digests: Digests
    tokens: int
    rollback: int
    """The entry at which the last rollback began."""
    ends_rollback: bool = False


def is_discarded(commit: int, rollbacks: Sequence[Rollback]) -> bool:
    """Return whether the current weights may not descend from those of this commit. `rollbacks` are oldest first."""
    ancestor: int | None = None
    for each in reversed(rollbacks):
        if ancestor is not None and ancestor <= each.last_commit:
            continue  # a later rollback went back to before this one
        if commit > each.last_commit:
            break
        if each.target is None:
            return True
        ancestor = each.target
    return ancestor is not None and commit > ancestor


def find_rollbacks(
    entries: Sequence[Entry], num_fragments: int, known: Sequence[Rollback], archived: Mapping[int, Digests]
) -> list[Rollback]:
    """Add the rollbacks in these entries of a chain to the `known` ones, and return all of them, oldest first.

    `archived` gives further weights by their commit, which may be older than the entries.
    """
    found = {each.seq: each for each in known}
    wanted = {each.digests for each in _states(entries, num_fragments) if each.ends_rollback}
    seen: dict[Digests, _State] = {}
    for state in _states(entries, num_fragments):
        if state.ends_rollback and state.rollback not in found:
            target = seen.get(state.digests)
            last_commit = state.commit - num_fragments
            copies = [commit for commit in archived if commit <= last_commit and archived[commit] == state.digests]
            found[state.rollback] = Rollback(
                seq=state.rollback,
                last_commit=last_commit,
                target=max(copies, default=None) if target is None else target.commit,
                tokens_discarded=None if target is None else _tokens_discarded(state, target, list(found.values())),
            )
        if state.digests in wanted:
            seen[state.digests] = state
    return [found[seq] for seq in sorted(found)]


def tokens_discarded_by(seq: int, rollbacks: Sequence[Rollback]) -> int | None:
    """Return the tokens missing from weights whose last rollback began at `seq` (0 for none), or None if unknown."""
    if seq == 0:
        return 0
    return next((each.tokens_discarded for each in rollbacks if each.seq == seq), None)


def _tokens_discarded(restored: _State, target: _State, earlier: Sequence[Rollback]) -> int | None:
    before = tokens_discarded_by(target.rollback, earlier)
    return None if before is None else before + restored.tokens - target.tokens


def _states(entries: Sequence[Entry], num_fragments: int) -> Iterator[_State]:
    """Yield the model after each commit, once the entries have shown every fragment."""
    heads: dict[int, tuple[int, Digest]] = {}
    for entry in entries:
        if isinstance(entry, Found):
            heads = {fragment: (0, digest) for fragment, digest in enumerate(entry.state_digests)}
            yield _State(commit=0, digests=entry.state_digests, tokens=0, rollback=0)
        elif isinstance(entry, Commit):
            heads[entry.fragment] = entry.version, entry.state_digest
            if len(heads) == num_fragments:
                yield _State(
                    commit=sum(version for version, _ in heads.values()),
                    digests=tuple(heads[fragment][1] for fragment in sorted(heads)),
                    tokens=entry.tokens_total,
                    rollback=entry.rollback,
                    ends_rollback=entry.restores and entry.fragment == num_fragments - 1,
                )
