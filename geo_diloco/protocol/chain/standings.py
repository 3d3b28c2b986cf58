"""Keep the learners' standings as the chain records them. `syncer/standings.py` computes them."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from geo_diloco.manifest import PeerId
from geo_diloco.protocol.access import AccessPolicy
from geo_diloco.protocol.messages import Standing

GROUP_ROWS_MAX = 2048


class StandingTable:
    """The standings of excluded, established and new learners.

    Each group has its own size limit, so new identities cannot evict established ones. A full group forgets its least
    recently active learner.
    """

    def __init__(self, rows: Iterable[Standing] = ()) -> None:
        self._groups: tuple[dict[PeerId, Standing], ...] = ({}, {}, {})
        for row in rows:
            self.put(row)

    def __iter__(self) -> Iterator[Standing]:
        return (row for group in self._groups for row in group.values())

    def __len__(self) -> int:
        return sum(map(len, self._groups))

    def __eq__(self, other: object) -> bool:
        return isinstance(other, StandingTable) and list(self) == list(other)

    @property
    def has_established(self) -> bool:
        return bool(self._groups[1])

    def get(self, peer: PeerId) -> Standing | None:
        excluded, established, new = self._groups
        return established.get(peer) or new.get(peer) or excluded.get(peer)

    def put(self, row: Standing) -> None:
        for group in self._groups:
            group.pop(row.peer, None)
        group = self._groups[0 if row.state == "excluded" else 1 if row.has_record else 2]
        group[row.peer] = row
        if len(group) > GROUP_ROWS_MAX:
            del group[next(iter(group))]

    def touch(self, peer: PeerId) -> None:
        """Mark a learner as recently active."""
        if (row := self.get(peer)) is not None:
            self.put(row)

    def pardon(self, before: AccessPolicy | None, after: AccessPolicy | None) -> list[PeerId]:
        """Apply the pardons that are new in `after`, and return the pardoned learners.

        They start again without a record.
        """
        serial = 0 if before is None else before.serial
        rows = [self.get(each.peer) for each in (() if after is None else after.pardons) if each.serial > serial]
        cleared = [row.peer for row in rows if row is not None and row.penalty]
        for peer in cleared:
            self.put(Standing(peer=peer))
        return cleared
