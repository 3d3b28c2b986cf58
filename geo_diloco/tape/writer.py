"""Append to a tape and rotate it."""

from __future__ import annotations

import json
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

from geo_diloco.common.rotation import RotatingFile
from geo_diloco.errors import TapeError
from geo_diloco.manifest import MonoMs
from geo_diloco.protocol.effects import Effect
from geo_diloco.protocol.events import BaseLoaded, Event
from geo_diloco.protocol.peer import PeerMachine
from geo_diloco.tape.record import Boot, inputs_hash
from geo_diloco.tape.serialization import effects_hash, plain, to_json
from geo_diloco.tape.tail import TOTALS_EVERY_BYTES, last_totals
from geo_diloco.tape.totals import TokenTotals

TAPE_BYTES_KEPT = 28 << 20
SEGMENTS_KEPT = 6
"""The number of rotated tape files kept: the first one, the two in which this process began, and the newest ones."""
WAITING_BYTES_MAX = 64 << 20
_JSON = json.JSONEncoder(separators=(",", ":"), check_circular=False)


class TapeWriter:
    """Appends to a tape from one thread. Each record is one `write`, so a killed process loses at most a line.

    While the disk is full, records wait in memory. If there are too many, the tape continues after a gap.
    """

    def __init__(self, path: Path, boot: Boot, *, bytes_kept: int | None = TAPE_BYTES_KEPT) -> None:
        """Open the tape and write the `boot` record.

        `bytes_kept` limits the tape's size by rotation; None sets no limit.
        """
        self._boot = boot
        self._totals = TokenTotals()
        if boot.role == "learner":
            with suppress(TapeError):  # a damaged tape must not stop training; its readers report it
                self._totals = last_totals(path) or self._totals
        segment_bytes = None if bytes_kept is None else bytes_kept // (SEGMENTS_KEPT + 1)
        self._file = RotatingFile(path, segment_bytes=segment_bytes, segments_kept=SEGMENTS_KEPT)
        self._pinned = self._file.number, self._file.number + 1  # a replay can begin only where a process did
        self._core: PeerMachine | None = None
        self._num_events = self._bytes_since_totals = 0
        self._begin({"kind": "boot", **plain(boot)})

    def event(self, event: Event, at: MonoMs) -> None:
        """Record an event before the core handles it."""
        overflows = self._file.pending_bytes > WAITING_BYTES_MAX
        if overflows:
            self._file.drop_pending()
        if overflows or self._file.rotate_if_full(pinned=self._pinned):
            before = {"events": self._num_events, "inputs": self._inputs.hexdigest()}
            self._begin({"kind": "segment", **before, **plain(self._boot)})
        self._num_events += 1
        if isinstance(event, BaseLoaded):
            event = BaseLoaded(replace(event.base, former=""))
        self._write({"kind": "event", "t": at, **to_json(event)})

    def effects(self, effects: Sequence[Effect]) -> None:
        """Record the hash of the last event's effects."""
        record = {"n": len(effects), "hash": effects_hash(effects), "inputs": self._inputs.hexdigest()}
        self._write({"kind": "effects", **record})

    def handled(self, core: PeerMachine, event: Event, effects: Sequence[Effect]) -> None:
        """Record the last event's effects, if any, and update the token totals."""
        self._core = core
        if effects:
            self.effects(effects)
        if self._totals.count(self._boot.boot, core, event, effects) or self._bytes_since_totals > TOTALS_EVERY_BYTES:
            self._write_totals()

    def close(self) -> None:
        self._write_totals()
        self._file.close()

    def _begin(self, record: dict[str, Any]) -> None:
        self._inputs = inputs_hash()
        self._write(record)
        self._write_totals()

    def _write_totals(self) -> None:
        if self._core is not None and self._totals.boot == self._boot.boot:
            self._totals.read_accounts(self._core)
        if self._totals.boot:
            self._write({"kind": "totals", **plain(self._totals)})
        self._bytes_since_totals = 0

    def _write(self, record: dict[str, Any]) -> None:
        line = _JSON.encode(record).encode() + b"\n"
        self._inputs.update(line)
        self._bytes_since_totals += len(line)
        self._file.write(line)
