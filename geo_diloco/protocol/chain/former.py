"""Keep the totals of the learners that have dropped out of the ledger's table of recent contributors.

A public run has very many of them, and they rarely change. Each is a line of text, `PEER,WEIGHTED,ROUNDS`, in one of
256 immutable shards, so that copies of a ledger share them and a chain base needs no conversion.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from itertools import groupby
from typing import NamedTuple

from geo_diloco.manifest import PeerId

_SHARD_CHARACTERS = 2


class ExactWork(NamedTuple):
    """A learner's merged work over the whole run, without rounding."""

    peer: PeerId
    weighted: int
    """The sum of each contribution's tokens times the size of its fragment."""
    rounds: int


@dataclass(slots=True)
class FormerContributors:
    shards: dict[str, str] = field(default_factory=dict)
    """The lines of the peers whose ids begin with the key."""

    @classmethod
    def from_text(cls, text: str) -> FormerContributors:
        groups = groupby(sorted(text.splitlines(keepends=True)), key=_shard_of)
        return cls({key: "".join(lines) for key, lines in groups})

    def to_text(self, more: Iterable[ExactWork] = ()) -> str:
        return "".join([*self.shards.values(), *map(_line_of, more)])

    def copy(self) -> FormerContributors:
        return FormerContributors(dict(self.shards))

    def add(self, row: ExactWork) -> None:
        key = _shard_of(row.peer)
        self.shards[key] = self.shards.get(key, "") + _line_of(row)

    def get(self, peer: PeerId) -> ExactWork | None:
        shard = self.shards.get(_shard_of(peer), "")
        start = shard.find(f"{peer},")  # all ids have one length
        return None if start < 0 else _row_of(shard[start : shard.index("\n", start)])

    def pop(self, peer: PeerId) -> ExactWork | None:
        if (row := self.get(peer)) is not None:
            key = _shard_of(peer)
            self.shards[key] = self.shards[key].replace(_line_of(row), "", 1)
        return row

    def rows_not_in(self, other: FormerContributors) -> Iterator[ExactWork]:
        """Yield the rows that `other` lacks, or has with other totals. Shards that both share cost nothing."""
        for key, shard in self.shards.items():
            if shard != (others := other.shards.get(key, "")):
                known = set(others.splitlines())
                yield from (_row_of(line) for line in shard.splitlines() if line not in known)


def _shard_of(peer: str) -> str:
    return peer[:_SHARD_CHARACTERS]


def _line_of(row: ExactWork) -> str:
    return f"{row.peer},{row.weighted},{row.rounds}\n"


def _row_of(line: str) -> ExactWork:
    peer, weighted, rounds = line.split(",")
    return ExactWork(PeerId(peer), int(weighted), int(rounds))
