"""When a direction of a run becomes sparse, and when it returns."""

from types import SimpleNamespace

from geo_diloco.protocol.syncer.released.thinning import Thinning

LEDGER = SimpleNamespace(num_elements=(250_000,) * 4)
SWEEP_MS = 10_000
SLOW = [10_000] * 3
FAST = [1_000_000] * 3


def sweeps_until_change(thinning, rates, began_at, *, is_sparse):
    for sweep in range(20):
        now = began_at + sweep * SWEEP_MS
        if thinning.review("int4", rates, SWEEP_MS, now, is_sparse=is_sparse, is_urgent=False) != is_sparse:
            return sweep
    return None


def test_each_return_that_is_undone_doubles_the_wait():
    thinning = Thinning(LEDGER)
    waits = [sweeps_until_change(thinning, FAST if n % 2 else SLOW, n * 10**6, is_sparse=n % 2 == 1) for n in range(6)]
    assert waits == [1, 4, 1, 8, 1, 16]


def test_neither_a_minority_nor_unknown_rates_change_anything():
    thinning = Thinning(LEDGER)
    assert sweeps_until_change(thinning, [1, 0, 0], 0, is_sparse=False) is None
    assert sweeps_until_change(thinning, [10**9, 0, 0], 10**6, is_sparse=True) is None


def test_a_passing_stall_changes_nothing():
    thinning = Thinning(LEDGER)
    for now, rates in ((0, SLOW), (5_000, FAST), (12_000, SLOW)):
        assert not thinning.review("int4", rates, SWEEP_MS, now, is_sparse=False, is_urgent=False)
