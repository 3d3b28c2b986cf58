"""Verify that peers who publish directory records may serve. Anyone who knows the run id can publish one."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Sequence

from geo_diloco.errors import RefusedError, RemoteProtocolError, TransferError
from geo_diloco.manifest import PeerId
from geo_diloco.runtime.discovery.records import PeerRecord
from geo_diloco.runtime.driver import Driver
from geo_diloco.runtime.net.access import AccessControl
from geo_diloco.runtime.net.control import check_peer_at
from geo_diloco.runtime.wire.urls import url_from_address

PROBES_MAX = 16
RETRY_S = 5.0


class ClaimVerifier:
    """Dials the unknown peers in directory records in the background, to check their credentials."""

    def __init__(self, access: AccessControl, driver: Driver, on_verified: Callable[[], None]) -> None:
        self._access, self._driver, self._on_verified = access, driver, on_verified
        self._probing: set[PeerId] = set()

    def verified(self, records: Sequence[PeerRecord]) -> list[PeerRecord]:
        """Return the records of proven standbys, and probe a random sample of the others."""
        unknown = {record.peer: record for record in records if not self._access.is_standby(record.peer)}
        waiting = [record for peer, record in unknown.items() if peer not in self._probing]
        for record in random.sample(waiting, min(len(waiting), PROBES_MAX - len(self._probing))):
            self._probing.add(record.peer)
            self._driver.start(self._probe(record), name=f"verify {record.peer[:8]}")
        return [record for record in records if record.peer not in unknown]

    async def _probe(self, record: PeerRecord) -> None:
        try:
            url = url_from_address(record.address, peer=record.peer)
            await check_peer_at(url, self._access.own.run, record.peer, access=self._access)
        except (TransferError, RefusedError, RemoteProtocolError):
            asyncio.get_running_loop().call_later(RETRY_S, self._probing.discard, record.peer)
        else:
            self._on_verified()
            self._probing.discard(record.peer)
