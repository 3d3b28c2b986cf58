"""Screening accepts the deltas of reinforcement learning."""

from geo_diloco.manifest import ScriptSpec
from tests.support.protocol.screened import ODD, Rounds, Work
from tests.support.protocol.single import Syncing


def test_zero_and_uneven_deltas_pass_and_huge_ones_are_clipped():
    rounds = Rounds(syncing=Syncing.founding(script=ScriptSpec(maximize="reward")))
    for odd, others in [(0.0, 0.0), (1e-4, 0.0), (1e-4, 1e-4), (1.0, 0.2), (1.5, 0.0), (0.0, 0.5), (0.01, 2.0)]:
        merged = rounds.play(Work(norm=odd, signal=-0.1, loss=9.0), Work(norm=others, signal=0.1), times=4)
        assert [each.norm for each in merged.values()] == [odd, others, others, others]
        assert merged[ODD].weight == 0.25
    assert rounds.play(Work(norm=1e4), Work(norm=2.0), times=8)[ODD].norm <= 20.001
