"""The buffer of chunks: the same sequences as without it, many fetches at once, and its bounds."""

import threading
from contextlib import closing
from itertools import islice

import numpy as np
import pytest

from geo_diloco.common.observability import EventLog
from geo_diloco.config import PeerConfig
from geo_diloco.data import tokenizer_pool
from geo_diloco.data.cache import TokenCache
from geo_diloco.data.chunks import encode_chunk
from geo_diloco.data.mixture import Mixture
from geo_diloco.data.sources import CorpusRecord
from geo_diloco.data.streaming import CURSOR_STRIDE, ChunkSource
from geo_diloco.data.tokenizer import Encoder
from geo_diloco.errors import DataError
from geo_diloco.manifest import DataSpec, SourceSpec
from geo_diloco.node.loader import ahead
from geo_diloco.node.loader.ahead import Position, ReadAhead
from tests.support.chats import chat_tokenizer
from tests.support.node.chunks import ROWS, chunks, listed
from tests.support.waiting import wait_until

CHUNK_BYTES = ROWS * 8 * 4
START = Position(0, 0, 0)


def mixture(on_read=lambda number: None):
    spec = DataSpec(mix=(SourceSpec(source="a", weight=3.0), SourceSpec(source="b", weight=2.0)))
    sources = [chunks(on_read, count=count, shuffled=True) for count in (20, 7)]
    return Mixture(spec, sources, [20 * ROWS, 7 * ROWS])


def settle(buffer):
    def is_idle():
        with buffer._changed:
            return not (buffer._must_plan or buffer._running or buffer._next_job())

    wait_until(is_idle, "the buffer to fill")


def begin(buffer, num_chunks):
    buffer.expect([START])
    sequences = buffer.sequences(*START)
    assert len(list(islice(sequences, num_chunks * ROWS))) == num_chunks * ROWS
    return sequences


@pytest.mark.parametrize("limit", [0, 1 << 20])
@pytest.mark.parametrize("forecast", [slice(None), slice(0), slice(None, None, -2)], ids=["right", "none", "wrong"])
@pytest.mark.parametrize("make", [lambda: chunks(count=21, shuffled=True), lambda: chunks(count=2), mixture])
def test_sequences_and_cursors_are_those_of_the_source(make, forecast, limit):
    shares = [Position(1, 0, CURSOR_STRIDE + 2), Position(3, 0, 1), Position(0, 1, 0), Position(1, 5, 0)]
    with closing(ReadAhead(make(), limit)) as buffer:
        buffer.expect(shares[forecast])
        assert listed(buffer, shares) == listed(make(), shares) != []


@pytest.mark.parametrize("part", range(0, 20, 3))
def test_a_mixture_foresees_the_chunks_that_it_reads(part):
    reads = []
    source = mixture(reads.append)
    source.part(part, 1)
    assert [number for _, number in source.chunks_of(part, 1)] == reads


def test_many_chunks_are_fetched_at_once():
    release = threading.Event()
    reads = []
    with closing(ReadAhead(chunks(lambda number: number < 4 or reads.append(number) or release.wait(60)))) as buffer:
        begin(buffer, 4)
        wait_until(lambda: len(reads) == ahead.FETCHES_MAX, "the fetches")
        with buffer._changed:
            assert buffer._next_job() is None
        release.set()


def test_files_are_read_once_and_in_order_by_one_thread_at_a_time():
    reads = []

    def on_read(number):
        reads.append(number)
        threading.Event().wait(0.001)
        reads.append(number)

    with closing(ReadAhead(chunks(on_read, concurrent=False))) as buffer:
        begin(buffer, 100)
    assert reads == sorted(2 * list(range(100)))


@pytest.mark.parametrize(("taken", "read"), [(1, 2), (5, 38)])
def test_the_depth_follows_what_training_takes(taken, read):
    reads = []
    with closing(ReadAhead(chunks(reads.append))) as buffer:
        begin(buffer, taken)
        settle(buffer)
    assert sorted(reads) == list(range(read))


def test_max_memory_bounds_the_buffer(monkeypatch):
    monkeypatch.setattr(ahead, "MEMORY_SHARE", 10 * CHUNK_BYTES / 2**28)
    config = PeerConfig().model_copy(update={"max_memory": 2**28})
    reads = []
    with closing(ahead.read_ahead(chunks(reads.append), config, EventLog(), lambda _: True)) as buffer:
        begin(buffer, 30)
        settle(buffer)
    assert 10 <= len(reads) - 29 <= 10 + 2 * ahead.FETCHES_MAX


@pytest.mark.parametrize(("threads", "workers"), [(0, 4), (1, 1), (64, 4)])
def test_threads_and_cores_limit_the_workers(monkeypatch, threads, workers):
    monkeypatch.setattr(ahead, "num_processors", lambda: 4)
    monkeypatch.setattr(tokenizer_pool, "START_CHARACTERS", 0)
    source = chunks()
    source.encoder = Encoder(chat_tokenizer())
    with closing(ahead.read_ahead(source, PeerConfig(threads=threads), EventLog(), lambda _: True)):
        assert source.encoder._pool.size == workers


@pytest.mark.parametrize(
    ("content", "is_local", "cached"), [("ab", True, 1), (np.ones(2), True, 0), (np.ones(2), False, 1)]
)
def test_local_token_files_are_not_copied_to_the_cache(tmp_path, content, is_local, cached):
    data = encode_chunk([CorpusRecord(content, False)])
    cache = TokenCache(tmp_path / "cache", 1000)
    source = ChunkSource(DataSpec(), chunks()._index, lambda _: data, Encoder(), cache=cache, mutable=is_local)
    assert len(source.tokens(0)) == 2
    assert len(list(tmp_path.glob("cache/*"))) == cached


def test_an_error_is_raised_only_when_training_reaches_its_chunk():
    def on_read(number):
        if number == 9:
            raise DataError("unreadable")

    with closing(ReadAhead(chunks(on_read))) as buffer:
        sequences = begin(buffer, 9)
        with pytest.raises(DataError, match="unreadable"):
            next(sequences)


def test_a_learner_without_shares_holds_nothing():
    with closing(ReadAhead(chunks())) as buffer:
        sequences = begin(buffer, 5)
        buffer.expect([])
        settle(buffer)
        assert not buffer._jobs
    with pytest.raises(DataError, match="has left"):
        next(sequences)


def test_a_long_wait_for_a_chunk_is_explained(monkeypatch):
    monkeypatch.setattr("geo_diloco.node.loader.ahead.EXPLAIN_S", 0.01)
    said = []
    is_said = threading.Event()

    def say(text):
        said.append(text)
        is_said.set()

    with closing(ReadAhead(chunks(lambda number: is_said.wait(60)), say=say)) as buffer:
        next(iter(buffer.sequences(0, 0, 0)))
    assert "for a chunk of the corpus to be read" in said[0]
