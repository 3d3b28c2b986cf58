"""Serving chunks from a corpus's own files, and scanning it in parallel and in several attempts."""

import re
import shutil
import signal
import subprocess
import sys
from contextlib import closing
from io import StringIO

import numpy as np
import psutil
import pytest

from geo_diloco.common import observability
from geo_diloco.common.observability import EventLog
from geo_diloco.data.chunks import DECODED_BYTES_MAX, decompress, encode_chunk, plain_frame
from geo_diloco.data.index import CHUNK_BYTES, SCANNED_BYTES_MAX, Chunk, ChunkReader, FileList
from geo_diloco.data.sources import Location, Reader, discover
from geo_diloco.errors import BlobError, DataError
from geo_diloco.manifest import DataSpec, ModelSpec, RunManifest
from geo_diloco.node.folder.corpus_summary import read_summary
from geo_diloco.node.startup import indexing, scan
from geo_diloco.node.startup.corpus import check_served_corpus, prepare_corpus, serve_from_copy, served_blobs
from geo_diloco.node.startup.scan_journal import ScanJournal, ScanJournals
from geo_diloco.runtime.storage.assets import AssetStore
from tests.support.indexed_run import ROWS, Run, jsonl, write

IDS = np.random.default_rng(0).integers(0, 256, 50_001).astype("<u2")


def shards(folder, dtype="<u2"):
    folder.mkdir(exist_ok=True)
    np.save(folder / "a.npy", IDS[:20_100].astype(dtype))
    IDS[20_100:].tofile(folder / "b.bin")
    return folder


def found(folder, source):
    """Index a served corpus with a journal. Return the files that this gives, and the log."""
    model = ModelSpec(config={"model_type": "llama", "vocab_size": 256})
    manifest = RunManifest(model=model, data=DataSpec(source=str(source), sequence_length=16, serve=True))
    store = AssetStore.create(folder / "assets")
    output = StringIO()
    with ScanJournals(folder / "journals") as journals:
        prepare_corpus(manifest, store, None, EventLog(stream=output), journals=journals)
    return {path.name: path.read_bytes() for path in store.root.glob("*/*")}, output.getvalue()


def treat_as_large(monkeypatch, cores):
    monkeypatch.setattr(indexing, "TEXT_BYTES_PER_WORKER", 1000)
    monkeypatch.setattr(indexing, "TOKEN_BYTES_PER_WORKER", 1000)
    monkeypatch.setattr(indexing, "num_processors", lambda: cores)


def spy(monkeypatch, owner, name, after=lambda results: None):
    results = []
    original = getattr(owner, name)

    def call(*args, **options):
        results.append(original(*args, **options))
        after(results)
        return results[-1]

    monkeypatch.setattr(owner, name, call)
    return results


@pytest.mark.parametrize("name", ["input.txt", "a.json.gz", "a.parquet"])
def test_a_server_makes_the_founders_chunks_from_its_copy(tmp_path, name):
    run = Run(tmp_path, write(tmp_path / "corpus" / name), serve=True)
    store = AssetStore(tmp_path / "standby")
    shutil.copytree(run.store.root / "data", store.root / "data")
    assert not serve_from_copy(run.manifest, store, 0, write(tmp_path / "other" / name, ROWS[::-1]).parent, run.log)
    assert serve_from_copy(run.manifest, store, 0, shutil.move(tmp_path / "corpus", tmp_path / "copy"), run.log)
    for ref in served_blobs(run.manifest, store.root, mirror=True):
        assert store.blobs.find(ref.digest) == ref
        assert store.blobs.index(ref) == run.store.blobs.index(ref)
        assert store.blobs.read_piece(ref, 0) == store.blobs.get(ref) == run.store.blobs.get(ref)
    assert not any((store.root / ".blobs").iterdir())


@pytest.mark.parametrize("size", [0, 1, 1 << 17, (1 << 17) + 1, 3 << 20])
def test_zstd_reads_a_plain_frame(size):
    data = np.random.default_rng(0).bytes(size)
    assert decompress(plain_frame(data)) == data


@pytest.mark.parametrize("dtype", ["u1", "<u2", ">i4", "<i8"])
def test_reading_shards_in_bulk_gives_the_bytes_of_their_records(tmp_path, dtype):
    location = Location(str(shards(tmp_path, dtype)))
    bulk = ChunkReader(FileList.of(discover(location, DataSpec())), location, block_bytes=5000, seed=1)
    with closing(bulk), closing(Reader(location)) as reader:
        for width in (700, 30_001):
            for start in range(0, bulk.train.size, width):
                records = (record for _, record in bulk.train.read(reader, start, start + width))
                assert bulk.read(Chunk(start, start + width), vocabulary=256) == encode_chunk(records)


def test_shards_are_served_without_a_copy_and_only_while_they_are_unchanged(tmp_path):
    run = Run(tmp_path, shards(tmp_path / "corpus"), serve=True)
    _, *refs = served_blobs(run.manifest, run.store.root, mirror=True)
    blobs = list(map(run.store.blobs.get, refs))
    IDS[20_100:][::-1].tofile(tmp_path / "corpus/b.bin")
    restarted = AssetStore(run.store.root)
    check_served_corpus(run.manifest, restarted, run.log)
    with pytest.raises(BlobError, match="have changed"):
        [restarted.blobs.read_piece(ref, 0) for ref in refs]
    shards(tmp_path / "corpus")
    assert list(map(restarted.blobs.get, refs)) == blobs
    assert not any((restarted.blob_folder / ref.digest).exists() for ref in refs)
    moved = AssetStore(run.store.root)
    check_served_corpus(run.manifest, moved, run.log, data_dir=(tmp_path / "corpus").rename(tmp_path / "moved"))
    assert list(map(moved.blobs.get, refs)) == blobs


def test_the_scan_of_shards_finds_repeats_and_one_bad_id(tmp_path):
    corpus = shards(tmp_path / "corpus")
    np.concatenate([IDS[512:768], IDS[::-1][:1024]]).tofile(corpus / "val.bin")
    assert len(read_summary(Run(tmp_path / "good", corpus).store.root).left_out) == 1
    np.append(IDS, np.uint16(256)).tofile(corpus / "val.bin")
    with pytest.raises(DataError, match=r"val\.bin: has token ids from \d+ to 256"):
        Run(tmp_path / "bad", corpus)


def test_text_in_a_run_on_token_files_without_a_tokenizer_is_refused(tmp_path):
    run = Run(tmp_path, shards(tmp_path / "corpus"))
    own = write(tmp_path / "own/a.txt").parent
    for _ in range(2):
        with pytest.raises(DataError, match="give token files like the run's"):
            run.data(data_dir=own).open()


def test_a_source_past_the_limit_of_the_index_is_refused_before_the_scan(tmp_path, monkeypatch):
    entry = f'[{SCANNED_BYTES_MAX},{SCANNED_BYTES_MAX},"{"0" * 64}",{DECODED_BYTES_MAX}],'
    assert len(entry) * SCANNED_BYTES_MAX // CHUNK_BYTES < DECODED_BYTES_MAX - 1000
    monkeypatch.setattr("geo_diloco.data.index.SCANNED_BYTES_MAX", 80_000)
    reads = spy(monkeypatch, ChunkReader, "read")
    with pytest.raises(DataError, match=r"has 100 kB, .* holds 40\.0 kB .* among 3 or more"):
        Run(tmp_path, shards(tmp_path / "corpus"), serve=True)
    assert not reads


@pytest.mark.slow
@pytest.mark.parametrize("name", ["a.jsonl", "a.parquet", "shards"])
def test_workers_scan_only_a_large_corpus_and_give_the_same_files(tmp_path, monkeypatch, name):
    source = shards(tmp_path / name) if name == "shards" else write(tmp_path / name, [*ROWS, "", *ROWS[::2]])
    workers = spy(monkeypatch, scan, "start_detached")
    expected, _ = found(tmp_path, source)
    assert not workers
    treat_as_large(monkeypatch, cores=2)
    monkeypatch.setattr(observability, "PROGRESS_EVERY_S", 0)
    own = spy(monkeypatch, scan.ChunkScanner, "scan")
    files, log = found(tmp_path, source)
    assert files == expected
    assert not own
    assert [each.poll() is None for each in workers] == [False, False]
    assert "[##########----------]" in log
    assert f"; {int(name != 'shards')} empty rows skipped" in log


@pytest.mark.slow
def test_a_killed_worker_costs_nothing_and_a_bad_row_is_named(tmp_path, monkeypatch):
    source = write(tmp_path / "a.jsonl")
    expected, _ = found(tmp_path, source)
    treat_as_large(monkeypatch, cores=2)
    spy(monkeypatch, scan, "start_detached", lambda workers: workers[0].kill())
    assert found(tmp_path, source)[0] == expected
    spy(monkeypatch, indexing, "scan_all", lambda _: source.write_bytes(jsonl(ROWS).replace(b'"<04000>"', b"?" * 9)))
    with pytest.raises(DataError, match="line 4001"):
        found(tmp_path, source)


@pytest.mark.parametrize("event", ["nothing", "power cut", "edit"])
def test_an_interrupted_scan_continues_with_what_is_still_valid(tmp_path, monkeypatch, event):
    def interrupt(results):
        if len(results) == 100:
            raise KeyboardInterrupt

    source = write(tmp_path / "a.jsonl", ROWS + ROWS[::2])
    treat_as_large(monkeypatch, cores=1)
    spy(monkeypatch, ScanJournal, "add", interrupt)
    with pytest.raises(KeyboardInterrupt):
        found(tmp_path, source)
    if event == "edit":
        source.write_bytes(source.read_bytes().replace(b"<04001>", b"<other>"))
    if event == "power cut":
        (journal,) = tmp_path.glob("journals/0/*.jsonl")
        journal.write_bytes(journal.read_bytes()[:-5])
        journal.with_name(re.search("[0-9a-f]{64}", journal.read_text())[0]).write_bytes(b"")
    scans = spy(monkeypatch, scan.ChunkScanner, "scan")
    files, _ = found(tmp_path, source)
    continued = len(scans)
    assert not (tmp_path / "journals").exists()
    scans.clear()
    assert files == found(tmp_path, source)[0]
    assert len(scans) - continued == {"nothing": 100, "power cut": 98, "edit": 0}[event]


_PAUSING_START = """
import time
from geo_diloco.node.startup import indexing, scan_journal
indexing.TEXT_BYTES_PER_WORKER = 1000
indexing.num_processors = lambda: 2
add = scan_journal.ScanJournal.add
scan_journal.ScanJournal.add = lambda *args: (add(*args), print("scanning", flush=True), time.sleep(60))
import runpy
runpy.run_module("geo_diloco", run_name="__main__")
"""


@pytest.mark.slow
@pytest.mark.parametrize("flags", [(), ("--run-dir", "run")])
def test_start_keeps_its_scan_and_leaves_no_worker_when_it_is_stopped(tmp_path, flags):
    write(tmp_path / "a.jsonl", ROWS * 40)
    model = 'model_type = "gpt2"\nvocab_size = 256\nn_layer = 4\nn_embd = 16\nn_head = 2'
    data = 'source = "a.jsonl"\nserve = true\nsequence_length = 16'
    (tmp_path / "run.toml").write_text(f"[model.config]\n{model}\n[data]\n{data}\n[stop]\ntokens = 100000\n")
    command = [sys.executable, "-c", _PAUSING_START, "start", "run.toml", *flags]
    for ending in (signal.SIGINT, signal.SIGKILL):
        with subprocess.Popen(command, cwd=tmp_path, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as founder:
            assert b"scanning\n" in founder.stdout, founder.stderr.read()
            workers = psutil.Process(founder.pid).children()
            founder.send_signal(ending)
            log = founder.communicate()[1]
        assert len(workers) >= 2
        assert all(each.status() == psutil.STATUS_ZOMBIE for each in psutil.wait_procs(workers, timeout=10)[1])
        assert (b"continuing an interrupted scan" in log) == (ending == signal.SIGKILL)
