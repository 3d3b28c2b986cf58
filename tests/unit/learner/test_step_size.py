"""A learner follows the planned batch size down to where its device would lose a fifth of its throughput."""

import pytest

from geo_diloco.learner.step_size import StepSizer


def sizes_taken(step_seconds, planned, steps=60, full_size=8, floor=1):
    now, floors, sizes = [0.0], [], []
    sizer = StepSizer(full_size, lambda: now[0], lambda *pair: floors.append(pair), floor=floor)
    for step in range(steps):
        sizes.append(sizer.next_size(planned))
        now[0] += step_seconds(sizes[-1]) + 50 * (step == 0)  # the first step loads kernels
        sizer.step_done()
    return sizes, floors


@pytest.mark.parametrize(
    ("step_seconds", "size"),
    [(lambda n: 0.1 + n, 1), (lambda n: 0.5 + n, 2), (lambda n: max(4, n), 4), (lambda n: 1, 7)],
)
def test_the_step_is_the_smallest_efficient_one(step_seconds, size):
    sizes, floors = sizes_taken(step_seconds, planned=1)
    assert set(sizes[45:]) == {size}
    assert floors == ([] if size == 1 else [(1, size)])


@pytest.mark.parametrize("fixed", range(1, 25))
@pytest.mark.parametrize("combine", [max, lambda fixed, size: fixed / 4 + size], ids=["overlapping", "added"])
def test_the_smallest_efficient_step_is_found_whether_or_not_launches_overlap_computation(fixed, combine):
    best = next(size for size in range(1, 65) if size / combine(fixed, size) >= 0.8 * 64 / combine(fixed, 64))
    sizes, _ = sizes_taken(lambda size: combine(fixed, size), planned=1, steps=70, full_size=64)
    assert best <= sizes[-1] <= best + 1
    assert len(set(sizes[60:])) == 1


@pytest.mark.parametrize(("launches", "size"), [(4.9, 4), (6, 5), (16, 13)])
def test_overlapping_launches_do_not_count_as_added_time(launches, size):
    assert sizes_taken(lambda each: max(launches, each), planned=1, full_size=64)[0][-1] == size


def test_a_given_floor_is_never_undercut():
    sizes, floors = sizes_taken(lambda size: size, planned=1, floor=3)
    assert min(sizes) == sizes[-1] == 3
    assert floors == [(1, 3)]


@pytest.mark.parametrize("planned", [None, 8])
def test_full_steps_are_never_timed(planned):
    sizer = StepSizer(8, lambda: pytest.fail("an accelerator would be synchronised"), print)
    assert sizer.next_size(planned) == 8
    sizer.step_done()


def test_a_load_that_comes_and_goes_does_not_change_the_step():
    slowdowns = iter([1, 1, 1.6, 1, 1.6, 1.6, 1, 1.6, 1, 1, *[1] * 50])
    sizes, _ = sizes_taken(lambda n: next(slowdowns) * (0.5 + n), planned=1)
    assert set(sizes[20:]) == {2}
