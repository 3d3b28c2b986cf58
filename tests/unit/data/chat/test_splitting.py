"""Steps that are smaller than a packed sequence."""

import random
from collections import Counter

import numpy as np
import pytest
import torch

from geo_diloco.data.chat.packing import START, TRAINED, pack, split_examples
from geo_diloco.data.chat.splitting import StepSplitter

LENGTH = 256


@pytest.mark.parametrize(("wanted", "longest"), [(64, 60), (16, 120), (208, 250), (400, 90)])
def test_steps_hold_each_example_whole_and_count_for_the_tokens_of_its_sequence(wanted, longest):
    chance = random.Random(0)
    examples = [np.full(chance.randint(10, longest), number | TRAINED, np.uint32) for number in range(1, 400)]
    for each in examples:
        each[0] ^= TRAINED | START
    rows = pack(examples, LENGTH, pad=0, together=True)[::-1].copy()  # the last rows are mostly padding
    unread = list(torch.from_numpy(rows.astype(np.int64))[:, None])
    splitter = StepSplitter(unread.pop, LENGTH)
    steps = []
    while len(unread) > 4:
        steps.append(splitter.take(wanted)[0])

    taken = Counter(each.tobytes() for step in steps for row in step.rows for each in examples_in(row))
    assert set(taken.values()) == {1}
    assert taken.keys() <= {each.tobytes() for each in examples}
    assert all(each.tobytes() in taken for row in rows[len(unread) + 1 :] for each in split_examples(row))
    counted = sum(step.numel() for step in steps)
    assert counted == pytest.approx((len(rows) - len(unread)) * LENGTH, abs=LENGTH + wanted)
    if wanted >= longest:
        assert {step.numel() for step in steps} == {wanted}
    if wanted == 16:
        assert max(step.inputs()["input_ids"].numel() for step in steps) <= longest


def examples_in(row):
    return split_examples(row.numpy().astype(np.uint32))
