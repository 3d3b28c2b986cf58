"""A source of a mixture repeats only once it is used up."""

from collections import Counter
from contextlib import closing

import pytest

from geo_diloco.manifest import SourceSpec
from geo_diloco.node.corpus_index import read_index
from tests.support.indexed_run import ROWS, Run, rows_in, write

SMALL_ROWS = [row.replace("<0", "<s") for row in ROWS[:1000]]
OWN_ROWS = [row.replace("<0", "<o") for row in ROWS[:3000]]


def mixed_run(tmp_path, small_weight):
    large = SourceSpec(source=str(write(tmp_path / "large/a.jsonl", ROWS[:3000]).parent), serve=True, weight=1.0)
    small = SourceSpec(source=str(write(tmp_path / "small.jsonl", SMALL_ROWS)), serve=True, weight=small_weight)
    return Run(tmp_path, "stdlib", mix=(large, small))


def small_rows_by_share(run, epochs, **settings):
    with closing(run.data(data_cache=0, **settings).open()) as source:
        shares = [(share, epoch) for epoch in range(epochs) for share in range(run.manifest.data.leased_shares)]
        read = (rows_in(row for row, _ in source.sequences(*each, 0)) for each in shares)
        return [[row for row in rows if row.startswith("<s")] for rows in read]


def one_pass(run):
    """A pass drops the end of each chunk that does not fill a sequence."""
    with closing(run.data(data_cache=0).open()) as source:
        small = source.sources[1]
        rows = set(rows_in(row for chunk in range(small.num_chunks) for row in small.rows(chunk)))
    assert len(rows) > 0.8 * len(SMALL_ROWS)
    return rows


def read_before_a_repeat(shares):
    counts = Counter()
    for rows in shares:
        counts.update(rows)
        if max(counts.values(), default=0) > 1:
            break
    return set(counts)


@pytest.mark.parametrize(("weight", "epochs"), [(1.0, 1), (0.2, 3)], ids=["three passes an epoch", "less than one"])
def test_a_source_is_used_up_before_any_of_its_rows_comes_again(tmp_path, weight, epochs):
    run = mixed_run(tmp_path, weight)
    shares = small_rows_by_share(run, epochs)
    assert sum(map(len, shares)) > 1.5 * len(SMALL_ROWS)
    assert read_before_a_repeat(shares) >= one_pass(run)


def test_a_learner_with_its_own_leading_source_keeps_that_order(tmp_path):
    run = mixed_run(tmp_path, 1.0)
    write(tmp_path / "site/large/own.jsonl", OWN_ROWS)
    shares = small_rows_by_share(run, 1, data_dir=tmp_path / "site")
    assert read_before_a_repeat(shares) >= one_pass(run)


def test_a_run_of_one_source_still_shuffles_its_shares(tmp_path):
    run = Run(tmp_path, write(tmp_path / "small.jsonl", SMALL_ROWS), serve=True)
    assert read_index(run.manifest, run.folder.assets).random_access
