"""A run from scratch shuffles its sequences within chunks that hold many documents."""

from geo_diloco.data.index import WIDE_SHARES
from geo_diloco.manifest import AdaptiveSpec
from geo_diloco.node.corpus_index import read_index
from tests.support.indexed_run import Run, write

ROWS = [f"<{n:05}>" + 56 * "." for n in range(5000)]


def test_a_planned_run_has_fewer_and_larger_chunks_of_the_same_text(tmp_path):
    corpus = write(tmp_path / "corpus.jsonl", ROWS)
    plain = Run(tmp_path / "plain", corpus, serve=True)
    planned = Run(tmp_path / "planned", corpus, adaptive=AdaptiveSpec(mu=0.0), serve=True)
    narrow, wide = (read_index(run.manifest, run.folder.assets) for run in (plain, planned))
    assert narrow.num_chunks > 2 * WIDE_SHARES
    assert wide.num_chunks == wide.num_shares == planned.manifest.data.leased_shares == WIDE_SHARES
    assert (wide.train, wide.heldout, wide.block_bytes) == (narrow.train, narrow.heldout, narrow.block_bytes)
    rows = planned.epoch()
    assert len(rows) == len(set(rows)) > 0.5 * len(ROWS)
