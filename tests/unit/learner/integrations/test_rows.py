"""A script's rows are divided without changing the form of its batches."""

from itertools import count, islice

import pytest
from torch.utils.data import DataLoader, SubsetRandomSampler, WeightedRandomSampler

from geo_diloco.learner.integrations.rows import RowSource, divide_loader
from geo_diloco.manifest import DataSpec


def counting_down():
    taken = count(1)
    return lambda rows, size: [-each % rows for each in islice(taken, size)]


@pytest.mark.parametrize("num_rows", [3, 100])
def test_an_epochs_shares_hold_each_row_once(num_rows):
    source = RowSource(num_rows, DataSpec(leased_shares=8))
    for epoch in (1, 0):
        rows = [row.item() for share in range(8) for row, _ in source.sequences(share, epoch, 0)]
        assert sorted(rows) == list(range(num_rows))


def test_every_machine_continues_a_share_with_the_same_rows():
    source = RowSource(10, DataSpec(leased_shares=2))
    assert [(row.item(), cursor) for row, cursor in source.sequences(1, 0, 3)] == [(8, 4), (9, 5)]


def test_grpos_groups_and_repeats_are_kept():
    from trl.trainer.utils import RepeatSampler

    rows = range(10)
    loader = DataLoader(rows, 4, sampler=RepeatSampler(rows, mini_repeat_count=2, batch_size=2, repeat_count=2))
    assert divide_loader(loader, counting_down()) == rows
    assert [each.tolist() for each in islice(loader, 3)] == [[9, 9, 8, 8], [9, 9, 8, 8], [7, 7, 6, 6]]


def test_rows_outside_a_subset_are_never_read():
    loader = DataLoader(range(100), 3, sampler=SubsetRandomSampler([50, 60, 70]))
    assert divide_loader(loader, counting_down()) == [50, 60, 70]
    assert [each.tolist() for each in loader] == [[70, 60, 50]]


def test_a_weighted_sampler_is_left_alone():
    loader = DataLoader(range(3), 3, sampler=WeightedRandomSampler([0, 1, 0], 3))
    assert divide_loader(loader, counting_down()) is None
    assert [each.tolist() for each in loader] == [[1, 1, 1]]
