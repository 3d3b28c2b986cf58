"""A run from scratch shuffles its sequences within chunks that hold many documents."""

from collections import Counter
from contextlib import closing
from dataclasses import replace

import pytest

from geo_diloco.data.index import CHUNK_BYTES, SHARES_PER_CHUNK_MAX, WIDE_SHARES, FileList, IndexBuilder
from geo_diloco.data.sources import DataFile, Location, discover
from geo_diloco.data.tokens import _open_source
from geo_diloco.manifest import AdaptiveSpec, DataSpec
from geo_diloco.node.corpus_index import read_index
from tests.support.indexed_run import Run, rows_in, write

ROWS = [f"<{n:05}>" + 56 * "." for n in range(5000)]


def test_a_planned_run_has_fewer_and_larger_chunks_of_the_same_text(tmp_path):
    corpus = write(tmp_path / "corpus.jsonl", ROWS)
    plain = Run(tmp_path / "plain", corpus, serve=True)
    planned = Run(tmp_path / "planned", corpus, adaptive=AdaptiveSpec(mu=0.0), serve=True)
    narrow, wide = (read_index(run.manifest, run.folder.assets) for run in (plain, planned))
    assert narrow.num_chunks == 2 * WIDE_SHARES
    assert wide.num_shares == planned.manifest.data.leased_shares == WIDE_SHARES
    assert wide.num_chunks == WIDE_SHARES // SHARES_PER_CHUNK_MAX
    assert (wide.train, wide.heldout, wide.block_bytes) == (narrow.train, narrow.heldout, narrow.block_bytes)
    rows = planned.epoch()
    assert len(rows) == len(set(rows)) > 0.5 * len(ROWS)


@pytest.mark.parametrize("name", ["corpus.jsonl", "corpus.jsonl.gz"])
@pytest.mark.parametrize("serve", [True, False])
def test_a_share_seldom_has_two_sequences_of_one_document(tmp_path, name, serve):
    documents = [(4 * f"<{n:05}>.........")[:-1] for n in range(5000)]  # four sequences, with the newline
    corpus = write(tmp_path / "data" / name, documents)
    run = Run(tmp_path, corpus, adaptive=AdaptiveSpec(mu=0.0), serve=serve)
    with closing(run.data(data_dir=None if serve else corpus.parent).open()) as source:
        shares = [rows_in(row for row, _ in source.sequences(share, 0, 0)) for share in range(WIDE_SHARES)]
    assert all(len(set(each)) > 0.7 * len(each) for each in shares)
    read = Counter(row for each in shares for row in each)
    assert set(read.values()) == {4}
    assert len(read) > 0.9 * len(documents)


@pytest.mark.parametrize(
    ("mebibytes", "num_shares", "chunks"), [(4, 8, 8), (8, 8, 16), (48, 8, 64), (50, 8, 128), (16, 130, 26)]
)
def test_shares_divide_chunks_evenly_and_no_chunk_outgrows_the_limit(tmp_path, mebibytes, num_shares, chunks):
    size = mebibytes << 20
    files = FileList(root=str(tmp_path), train=[DataFile(name="a", size=size, extent=size, weight=size)], heldout=[])
    spec = DataSpec(sequence_length=256, num_shares=num_shares)
    index = IndexBuilder(files, spec, has_wide_chunks=True).build(0, scan=False)
    assert index.num_chunks == chunks
    assert index.num_shares == max(num_shares, WIDE_SHARES)
    assert index.chunk(0).stop <= CHUNK_BYTES


@pytest.mark.parametrize(
    ("mebibytes", "length", "num_shares", "served", "unserved"),
    [(2, 16, 8, 256, 2048), (8, 16, 8, 1024, 4096), (2, 16, 512, 512, 2048), (8, 128, 8, 1024, 1024)],
)
def test_short_rows_do_not_split_a_served_corpus_into_tiny_downloads(
    tmp_path, mebibytes, length, num_shares, served, unserved
):
    corpus = tmp_path / "corpus.txt"
    corpus.write_text((mebibytes << 14) * (62 * "." + "\n\n"))
    spec = DataSpec(source=str(corpus), sequence_length=length, num_shares=num_shares)
    files = FileList.of(discover(Location(spec.source), spec))
    for serve, count in ((True, served), (False, unserved)):
        builder = IndexBuilder(files, replace(spec, serve=serve))
        with closing(builder.reader):
            index = builder.build(0, scan=False)
        assert (index.num_chunks, index.num_shares) == (count, count)


def test_a_served_corpus_of_short_rows_gives_the_same_sequences_outside_its_run(tmp_path):
    corpus = write(tmp_path / "corpus.jsonl", ROWS)
    run = Run(tmp_path, corpus, serve=True)
    spec = replace(run.manifest.data, source=str(corpus))
    with closing(_open_source(spec, run.manifest.evaluation.sequences)) as source:
        rows = rows_in(row for share in range(spec.leased_shares) for row, _ in source.sequences(share, 0, 0))
    assert len(rows) > 0.5 * len(ROWS)
    assert rows == run.epoch()


def test_a_learners_own_data_is_split_alike_whether_or_not_the_run_serves_a_corpus(tmp_path):
    corpus, own = write(tmp_path / "corpus.jsonl", ROWS[:100]), write(tmp_path / "own" / "own.jsonl", ROWS)
    read = []
    for serve in (True, False):
        with closing(Run(tmp_path / str(serve), corpus, serve=serve).data(data_dir=own.parent).open()) as source:
            read.append([row.tolist() for row, _ in source.sequences(0, 0, 0)])
    assert read[0] == read[1] != []
