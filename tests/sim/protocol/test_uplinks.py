"""Links that concurrent transfers share."""

from __future__ import annotations

from collections import defaultdict
from dataclasses import replace

from benchmarks.protocol.run import Run
from geo_diloco.manifest import StopSpec, SyncSpec
from geo_diloco.protocol.effects import KeepEntry, StageUpdate
from geo_diloco.protocol.events import EntryStored, Merged, UploadDone
from geo_diloco.sim.clock import EventQueue
from geo_diloco.sim.protocol.handlers import DELTA_BYTES, HEAD_START_MS
from geo_diloco.sim.protocol.network import BlobTransfer, SharedUplink
from geo_diloco.sim.protocol.plans import FOUNDER, HandlerTimes, HostPlan, Plan, learners
from geo_diloco.sim.protocol.world import Watch


def run_uploads(*uploads: tuple[int, int], ahead_ms: int) -> list[tuple[int, str]]:
    """Run uploads, given as (start, duration with the whole link), and return each callback with its time."""
    clock = EventQueue(0)
    uplink = SharedUplink(clock, ahead_ms)
    events: list[tuple[int, str]] = []

    def begin(number: int, ms: int) -> None:
        uplink.begin(
            ms,
            sent=lambda: events.append((clock.now, f"{number} sent")),
            done=lambda: events.append((clock.now, f"{number} done")),
        )

    for number, (at, ms) in enumerate(uploads):
        clock.at(at, lambda number=number, ms=ms: begin(number, ms))  # type: ignore[misc]
    clock.run(100_000)
    assert clock.is_idle
    return events


def test_a_single_upload_is_sent_before_it_is_done() -> None:
    assert run_uploads((50, 1000), ahead_ms=300) == [(750, "0 sent"), (1050, "0 done")]


def test_an_upload_that_fits_the_kernel_buffer_is_sent_at_once() -> None:
    assert run_uploads((0, 200), ahead_ms=300) == [(0, "0 sent"), (200, "0 done")]


def test_overlapping_uploads_share_the_link() -> None:
    events = run_uploads((0, 1000), (500, 1000), ahead_ms=0)
    assert events == [(1500, "0 sent"), (1500, "0 done"), (2000, "1 sent"), (2000, "1 done")], "the link is never idle"


def test_a_short_upload_gets_an_equal_share_of_the_link() -> None:
    events = dict((what, at) for at, what in run_uploads((0, 900), (0, 900), (0, 300), ahead_ms=0))
    assert events["2 done"] == 900, "300 ms of data at a third of the rate"
    assert events["0 done"] == events["1 done"] == 2100


def test_a_blob_arrives_by_its_slowest_link_and_a_cancelled_one_frees_it() -> None:
    clock = EventQueue(0)
    fast = SharedUplink(clock, 0)
    slow = SharedUplink(clock, 0)
    arrivals = []
    BlobTransfer(clock, [(fast, 100), (slow, 1000)], 50, lambda: arrivals.append(clock.now))
    other = BlobTransfer(clock, [(slow, 1000)], 50, lambda: arrivals.append(clock.now))
    clock.at(400, other.cancel)
    clock.run(100_000)
    assert arrivals == [1200]


class TransferTimes(Watch):
    """Runs one learner with the given servers, and records how long each kind of transfer takes."""

    def __init__(self, *servers: HostPlan, uses_collectors: bool = False) -> None:
        plan = Plan(
            hosts=(*servers, *learners(500)),
            sync=SyncSpec(interval_steps=40, num_fragments=2, overlap_steps=0),
            stop=StopSpec(minutes=2.0),
            transfer_ms=(10, 10),
            times=HandlerTimes(disk=(0, 0)),
            uses_collectors=uses_collectors,
        )
        self.ms = defaultdict(set)
        self._began_at = {}
        run = Run(plan)
        run.world.watches += (self,)
        run.go()

    def handled(self, process, event, effects) -> None:
        now = process.clock.now
        if now >= 120_000:  # the closing rounds share the links
            return
        if isinstance(event, UploadDone):
            self.ms["to collector" if event.collector else "to syncer"].add(1000 * DELTA_BYTES // event.bytes_per_s)
        if isinstance(event, EntryStored) and (process, event.digest) in self._began_at:
            self.ms[f"to host {process.host.index}"].add(now - self._began_at.pop((process, event.digest)))
        if isinstance(event, Merged) and (process, event.update) in self._began_at:
            self.ms["from collector"].add(now - self._began_at.pop((process, event.update)))
        for effect in effects:
            if isinstance(effect, KeepEntry) and effect.update and effect.update.digest not in process.disk.blobs:
                self._began_at[process, effect.digest] = now
            if isinstance(effect, StageUpdate):
                self._began_at[process, effect.result.update] = now


def test_the_syncers_link_governs_uploads_to_it_and_downloads_from_it() -> None:
    times = TransferTimes(replace(FOUNDER, ingress_ms=500, egress_ms=800))
    assert times.ms == {"to syncer": {500}, "to host 1": {800}}


def test_a_collectors_link_governs_only_its_own_transfers() -> None:
    times = TransferTimes(FOUNDER, replace(FOUNDER, ingress_ms=250, egress_ms=400), uses_collectors=True)
    assert times.ms["to syncer"] == {10}
    assert times.ms["to collector"] == times.ms["to host 1"] == {250}
    assert times.ms["from collector"] == {400}
    assert max(times.ms["to host 2"]) == 400


def test_a_download_from_a_slow_mirror_turns_to_the_syncer() -> None:
    times = TransferTimes(FOUNDER, replace(FOUNDER, egress_ms=30_000))
    assert times.ms["to host 2"] == {HEAD_START_MS + 10}
