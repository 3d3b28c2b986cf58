"""The choice of sources: mirrors from the roster or the directory, with the syncer as a fallback."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from typing import Any

import pytest

from geo_diloco.errors import TransferError
from geo_diloco.manifest import FragmentId, PeerId
from geo_diloco.protocol.messages import BlobRef, Collector
from geo_diloco.runtime.net.client import TransferRefused
from geo_diloco.runtime.storage.store import BlobStore, blob_ref
from geo_diloco.runtime.transfer import sources as sources_module
from geo_diloco.runtime.transfer.context import TransferContext, blob_name
from geo_diloco.runtime.transfer.fetch import Source, SourcesExhaustedError
from geo_diloco.runtime.transfer.routes import FUTILE_WAITS_MAX
from geo_diloco.runtime.transfer.sources import HEAD_START_S, KNOWN_MAX, MIRRORS_AT_ONCE, PATIENCE_S, SourcePool
from geo_diloco.runtime.wire.urls import address_from_url

pytestmark = pytest.mark.usefixtures("virtual_time")

ME, ANN, BOB = (PeerId(letter * 64) for letter in "abc")
DATA = b"an update"
REF = blob_ref(DATA)


class Net:
    """A fake `fetch_blob` with a scripted result per address. It tries the sources in order of their delay."""

    def __init__(self, answers: dict[str, Exception | None]) -> None:
        self.answers = answers
        self.asked: list[str] = []
        self.sources: list[Source] = []

    async def fetch(self, transfers, sources: Sequence[Source], ref: BlobRef, store: BlobStore, publisher="") -> int:
        self.sources = list(sources)
        failures: dict[str, TransferError] = {}
        for source in sorted(sources, key=lambda source: source.delay_s):
            self.asked.append(address_from_url(source.url))
            answer = self.answers[self.asked[-1]]
            if answer is None:
                store.put(DATA)
                return 0
            assert isinstance(answer, TransferError)
            failures[source.url] = answer
        raise SourcesExhaustedError(failures)


Talk = Callable[[SourcePool, Net, BlobStore], Awaitable[None]]


def with_pool(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    answers: dict[str, Exception | None],
    talk: Talk,
    *,
    is_mirror: bool = False,
) -> None:
    net = Net(answers)
    monkeypatch.setattr(sources_module, "fetch_blob", net.fetch)

    async def scenario() -> None:
        store = BlobStore(tmp_path)
        session: Any = None
        pool = SourcePool(TransferContext(session), store, own=ME, is_mirror=is_mirror)
        pool.roster_addresses = lambda: [(ME, "me:1"), (ANN, "ann:1"), (BOB, "bob:1"), (BOB, "no address")]
        async with asyncio.timeout(10):
            await talk(pool, net, store)

    asyncio.run(scenario())


GONE, NO = TransferError("gone"), TransferRefused("no such blob")


def test_a_mirror_fetches_from_the_syncer_first(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def talk(pool: SourcePool, net: Net, store: BlobStore) -> None:
        pool.set_presumed_syncer(f"https://{BOB}@bob:1")
        await pool.blob(REF)
        assert net.asked == ["bob:1"] and store.has(REF)

    with_pool(tmp_path, monkeypatch, {"bob:1": None}, talk, is_mirror=True)


def test_a_learner_tries_mirrors_first_with_the_syncer_as_fallback(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def talk(pool: SourcePool, net: Net, store: BlobStore) -> None:
        pool.set_presumed_syncer(f"https://{BOB}@bob:1")
        await pool.blob(REF)
        assert net.asked == ["ann:1"]
        assert net.sources == [
            Source(f"https://{ANN}@ann:1", patience_s=PATIENCE_S),
            Source(f"https://{BOB}@bob:1", delay_s=HEAD_START_S, has_all=True),
        ]

    with_pool(tmp_path, monkeypatch, {"ann:1": None}, talk)


@pytest.mark.parametrize("why", ["futile waits", "backoff"])
def test_an_unhelpful_mirror_is_not_waited_for(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, why: str) -> None:
    async def talk(pool: SourcePool, net: Net, store: BlobStore) -> None:
        pool.set_presumed_syncer(f"https://{BOB}@bob:1")
        if why == "backoff":
            pool._transfers.routes.failed(f"https://{ANN}@ann:1")
        else:
            pool._transfers.routes.to(f"https://{ANN}@ann:1").futile_waits = FUTILE_WAITS_MAX
        await pool.blob(REF)
        assert net.sources == [Source(f"https://{ANN}@ann:1"), Source(f"https://{BOB}@bob:1", has_all=True)]

    with_pool(tmp_path, monkeypatch, {"ann:1": None}, talk)


def test_a_bounded_and_varying_set_of_mirrors_is_tried(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    mirrors = [f"mirror{n}:1" for n in range(10)]
    first: set[str] = set()

    async def talk(pool: SourcePool, net: Net, store: BlobStore) -> None:
        pool.directory_addresses = lambda: [(PeerId(f"{n:064x}"), address) for n, address in enumerate(mirrors)]
        pool.roster_addresses = lambda: []
        pool.set_presumed_syncer(f"https://{BOB}@bob:1")
        for _ in range(50):
            await pool.blob(REF)
            assert len(net.sources) == MIRRORS_AT_ONCE + 1
            first.add(net.sources[0].url)
        assert len(first) > 5

    with_pool(tmp_path, monkeypatch, dict.fromkeys([*mirrors, "bob:1"], None), talk)


def test_every_peer_is_tried_before_a_blob_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    mirrors = {f"mirror{n}:1": NO for n in range(10)}

    async def talk(pool: SourcePool, net: Net, store: BlobStore) -> None:
        pool.directory_addresses = lambda: [(PeerId(f"{n:064x}"), address) for n, address in enumerate(mirrors)]
        pool.no_mirrors = lambda: [PeerId(f"{7:064x}")]
        pool.roster_addresses = lambda: []
        pool.set_presumed_syncer(f"https://{BOB}@bob:1")
        with pytest.raises(TransferRefused):
            await pool.blob(REF)
        assert sorted(net.asked) == sorted([*mirrors, "bob:1"])
        net.answers["mirror7:1"] = None
        await pool.blob(REF)
        assert store.has(REF)

    with_pool(tmp_path, monkeypatch, {**mirrors, "bob:1": NO}, talk)


@pytest.mark.parametrize("ann", [GONE, NO])
def test_the_syncer_supplies_a_blob_that_a_mirror_lacks(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, ann: Exception
) -> None:
    async def talk(pool: SourcePool, net: Net, store: BlobStore) -> None:
        pool.set_presumed_syncer(f"https://{BOB}@bob:1")
        await pool.blob(REF)
        assert net.asked == ["ann:1", "bob:1"]

    with_pool(tmp_path, monkeypatch, {"ann:1": ann, "bob:1": None}, talk)


@pytest.mark.parametrize(
    ("ann", "bob", "raised"),
    [(NO, NO, TransferRefused), (GONE, NO, TransferRefused), (NO, GONE, TransferError), (GONE, GONE, TransferError)],
)
def test_only_the_syncers_refusal_is_final(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, ann: Exception, bob: Exception, raised: type[Exception]
) -> None:
    async def talk(pool: SourcePool, net: Net, store: BlobStore) -> None:
        pool.set_presumed_syncer(f"https://{BOB}@bob:1")
        with pytest.raises(TransferError) as caught:
            await pool.blob(REF)
        assert isinstance(caught.value, TransferRefused) is (raised is TransferRefused)

    with_pool(tmp_path, monkeypatch, {"ann:1": ann, "bob:1": bob}, talk)


def test_without_a_syncer_other_peers_are_tried_and_no_refusal_is_final(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def talk(pool: SourcePool, net: Net, store: BlobStore) -> None:
        pool.set_presumed_syncer(f"https://{BOB}@bob:1")
        pool.lost()
        with pytest.raises(TransferError) as caught:
            await pool.blob(REF)
        assert not isinstance(caught.value, TransferRefused) and sorted(net.asked) == ["ann:1", "bob:1"]
        pool.roster_addresses = lambda: []
        waiting = asyncio.ensure_future(pool.blob(REF))
        await asyncio.sleep(0.05)
        assert not waiting.done(), "with nobody known it waits"
        net.answers["carl:1"] = None
        pool.set_presumed_syncer("http://carl:1")
        await waiting
        assert store.has(REF)

    with_pool(tmp_path, monkeypatch, {"ann:1": NO, "bob:1": NO}, talk)


def test_directory_addresses_outrank_roster_and_hello_addresses_and_are_bounded(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def talk(pool: SourcePool, net: Net, store: BlobStore) -> None:
        pool.roster_addresses = lambda: [(ANN, "ann:1")]
        pool.record_address(ANN, "elsewhere:1")
        assert pool.url_of(ANN) == f"https://{ANN}@ann:1"
        pool.directory_addresses = lambda: [(ANN, "ann:2")]
        assert pool.url_of(ANN) == f"https://{ANN}@ann:2", "the directory is newer than the chain"
        pool.record_address(BOB, "not an address")
        assert pool.url_of(BOB) is None
        for number in range(KNOWN_MAX + 10):
            pool.record_address(PeerId(f"{number:064x}"), "x:1")
        assert len(pool._announced) == KNOWN_MAX
        pool.record_address(PeerId(f"{KNOWN_MAX:064x}"), "")
        assert pool.address_of(PeerId(f"{KNOWN_MAX:064x}")) == ""

    with_pool(tmp_path, monkeypatch, {}, talk)


# ---- a syncer that falls silent


@pytest.fixture
def quick_to_abandon(monkeypatch):
    monkeypatch.setattr(sources_module, "ABANDON_S", 0.03)


@pytest.mark.usefixtures("quick_to_abandon")
@pytest.mark.parametrize("is_mirror", [False, True])
@pytest.mark.parametrize("was_connected", [False, True])
def test_a_download_leaves_a_silent_syncer_once_another_is_found(tmp_path, monkeypatch, is_mirror, was_connected):
    old, new = f"https://{BOB}@bob:1", f"https://{ANN}@ann:1"

    async def talk(pool, net, store):
        async def fetch(transfers, sources, ref, store, publisher):
            net.asked.append({source.url for source in sources})
            if len(net.asked) == 1:
                await asyncio.Event().wait()

        monkeypatch.setattr(sources_module, "fetch_blob", fetch)
        if was_connected:
            pool.set_presumed_syncer(old)
        download = asyncio.ensure_future(pool.blob(REF))
        await asyncio.sleep(0.1)
        pool.lost()
        await asyncio.sleep(0.1)
        assert len(net.asked) == 1, "only the control connection may have failed"
        pool.set_presumed_syncer(new)
        await asyncio.sleep(0.1)
        assert download.done() and net.asked[1] == ({new} if was_connected else {new, old})

    with_pool(tmp_path, monkeypatch, {}, talk, is_mirror=is_mirror)


@pytest.mark.usefixtures("quick_to_abandon")
def test_a_download_that_makes_progress_outlives_its_syncer(tmp_path, monkeypatch):
    async def talk(pool, net, store):
        async def fetch(transfers, sources, ref, store, publisher):
            net.asked.append(sources)
            progress = transfers.bandwidth.registry.begin(blob_name(ref), "down", 30)
            pool.set_presumed_syncer(f"https://{ANN}@ann:1")
            for _ in range(30):
                await asyncio.sleep(0.005)
                progress.done += 1

        monkeypatch.setattr(sources_module, "fetch_blob", fetch)
        pool.set_presumed_syncer(f"https://{BOB}@bob:1")
        await pool.blob(REF)
        assert len(net.asked) == 1

    with_pool(tmp_path, monkeypatch, {}, talk)


@pytest.mark.usefixtures("quick_to_abandon")
def test_a_request_for_entries_moves_from_a_silent_syncer_to_the_next(tmp_path, monkeypatch):
    async def fetch_entries(session, url, from_seq, **options):
        return ["open"] if "ann" in url else await asyncio.Event().wait()

    monkeypatch.setattr(sources_module, "fetch_entries", fetch_entries)

    async def talk(pool, net, store):
        pool.set_presumed_syncer(f"https://{BOB}@bob:1")
        asyncio.get_running_loop().call_later(0.1, pool.set_presumed_syncer, f"https://{ANN}@ann:1")
        async with asyncio.timeout(0.2):
            assert await pool.entries(1, 10) == ["open"]

    with_pool(tmp_path, monkeypatch, {}, talk)


# ---- uploads


def test_an_upload_waits_for_a_syncer_and_fails_if_the_syncer_changes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pushed: list[str] = []
    hangs = asyncio.Event

    async def upload(session: Any, url: str, ref: BlobRef, store: BlobStore, **more: Any) -> int:
        pushed.append(url)
        if url == f"https://{ANN}@ann:1":
            await hangs().wait()
        return 7

    monkeypatch.setattr(sources_module, "upload_blob", upload)

    async def talk(pool: SourcePool, net: Net, store: BlobStore) -> None:
        pool.set_presumed_syncer(f"https://{BOB}@bob:1")
        uploading = asyncio.ensure_future(pool.upload(REF, ""))
        await asyncio.sleep(0.02)
        assert pushed == [], "a presumed syncer gets no uploads"
        pool.set_confirmed_syncer(f"https://{ANN}@ann:1")
        await asyncio.sleep(0.02)
        pool.lost()
        pool.set_confirmed_syncer(f"https://{ANN}@ann:1")
        await asyncio.sleep(0.02)
        assert pushed == [f"https://{ANN}@ann:1"] and not uploading.done(), "the link alone broke"
        pool.set_confirmed_syncer(f"https://{BOB}@bob:1")
        with pytest.raises(TransferError, match="the syncer changed"):
            await uploading
        assert await pool.upload(REF, "") == 7 and pushed[-1] == f"https://{BOB}@bob:1"

    with_pool(tmp_path, monkeypatch, {}, talk)


def test_each_server_gives_two_large_updates_at_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def talk(pool: SourcePool, net: Net, store: BlobStore) -> None:
        finish = asyncio.Event()

        async def fetch(transfers: TransferContext, sources: Sequence[Source], *_: object, publisher: str) -> None:
            net.asked.append(address_from_url(sources[0].url))
            await finish.wait()

        monkeypatch.setattr(sources_module, "fetch_blob", fetch)
        pool.set_presumed_syncer(f"https://{BOB}@bob:1")
        pool.set_collectors((Collector(ANN, "ann:1", (FragmentId(3), FragmentId(4), FragmentId(5))),))
        large = BlobRef(REF.digest, sources_module.LARGE_BYTES)
        downloads = [asyncio.create_task(pool.blob(large, FragmentId(fragment))) for fragment in range(6)]
        downloads.append(asyncio.create_task(pool.blob(REF, FragmentId(0))))
        await asyncio.sleep(0)
        assert net.asked == ["bob:1", "bob:1", "ann:1", "ann:1", "bob:1"], "the last one is the small update"
        finish.set()
        await asyncio.gather(*downloads)
        assert len(net.asked) == 7

    with_pool(tmp_path, monkeypatch, {}, talk)


@pytest.mark.parametrize(
    ("last_s", "next_s", "round_trip_s", "is_mirror", "delay_s"),
    [
        pytest.param(0.01, 0.2, 0.001, False, 0.0, id="fast link"),
        pytest.param(0.15, 0.2, 0.001, False, 0.2, id="slow link"),
        pytest.param(0.15, 0.2, 0.05, False, 0.0, id="long round trip"),
        pytest.param(0.15, 0.2, 0.001, True, 0.0, id="standby"),
        pytest.param(0.15, 0.8, 0.001, False, 0.5, id="starved connection"),
    ],
)
def test_a_large_update_lets_the_one_before_it_go_ahead_on_a_slow_link(
    tmp_path, monkeypatch, last_s, next_s, round_trip_s, is_mirror, delay_s
):
    monkeypatch.setattr("geo_diloco.runtime.transfer.routes.WINDOW_S", 0.1)

    async def talk(pool, net, store):
        durations = [last_s, next_s, 0.0]
        starts = []

        async def fetch(*_, publisher):
            starts.append(asyncio.get_running_loop().time())
            await asyncio.sleep(durations.pop(0))

        monkeypatch.setattr(sources_module, "fetch_blob", fetch)
        pool.set_presumed_syncer(f"https://{BOB}@bob:1")
        pool._transfers.routes.to(await pool.base_url()).answered(round_trip_s)
        large = BlobRef(REF.digest, sources_module.LARGE_BYTES)
        await pool.blob(large, FragmentId(0))
        await asyncio.gather(pool.blob(large, FragmentId(1)), pool.blob(large, FragmentId(2)))
        assert starts[2] - starts[1] == pytest.approx(delay_s, abs=0.01)

    with_pool(tmp_path, monkeypatch, {}, talk, is_mirror=is_mirror)
