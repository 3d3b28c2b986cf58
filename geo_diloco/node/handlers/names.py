"""Remember the peers' names. The syncer learns them from each `Hello`, and passes on those of servers and electors."""

from __future__ import annotations

import json
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from geo_diloco.common.peer_names import PeerNames, machine_in, on_machine
from geo_diloco.manifest import PeerId
from geo_diloco.protocol.messages import NamedPeer
from geo_diloco.runtime.storage.disk import atomic_write

NAMES_FILE = "names.json"
SERVERS_MAX = 24
OTHERS_MAX = 2048
SHARED_MAX = 32
OTHERS_SAVED = 64


class NameBook:
    """Holds the names that were heard last. Other threads than the event loop's may read the labels."""

    def __init__(self) -> None:
        self._servers: dict[PeerId, NamedPeer] = {}
        self._others: dict[PeerId, NamedPeer] = {}
        self._num_changes = 0
        self._cached = 0, PeerNames({}, {})
        """The names after that many changes."""
        self._path: Path | None = None

    def current(self) -> PeerNames:
        num_changes = self._num_changes
        if self._cached[0] != num_changes:
            self._cached = num_changes, PeerNames.of((self._servers | self._others).values())
        return self._cached[1]

    def learn(self, peers: Iterable[NamedPeer]) -> None:
        has_changed = False
        for each in peers:
            named = each._replace(name=on_machine(each.name, machine_in(each.name)))
            table = self._servers if named.is_server else self._others
            has_changed |= table.get(named.peer) != named
            self._servers.pop(named.peer, None)
            self._others.pop(named.peer, None)
            table[named.peer] = named
            if len(table) > (SERVERS_MAX if named.is_server else OTHERS_MAX):
                del table[next(iter(table))]
        if has_changed:
            self._num_changes += 1
            self._save()

    def shared(self, electors: Iterable[PeerId]) -> tuple[NamedPeer, ...]:
        """Return the names that other peers' messages need."""
        voters = [self._others[peer] for peer in electors if peer in self._others]
        return tuple(sorted([*self._servers.values(), *voters]))

    def keep_in(self, folder: Path) -> None:
        """Load the names from the folder, and save them there, so that a server that restarts alone still has them."""
        path = folder / NAMES_FILE
        with suppress(OSError, ValueError, TypeError, RecursionError):  # messages then fall back on ids
            rows = json.loads(path.read_bytes())
            self.learn([NamedPeer(PeerId(str(peer)), str(name), bool(is_server)) for peer, name, is_server in rows])
        self._path = path

    def _save(self) -> None:
        if self._path is not None:
            names = [*self._servers.values(), *list(self._others.values())[-OTHERS_SAVED:]]
            with suppress(OSError):
                atomic_write(self._path, json.dumps(names).encode(), syncs=False)
