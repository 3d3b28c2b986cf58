"""The pace follows the tokens, and false claims have a bounded effect."""

from __future__ import annotations

from dataclasses import replace

import pytest

from geo_diloco.manifest import PeerId
from geo_diloco.protocol.chain.plausibility import WEIGHT_FACTOR, Pace
from geo_diloco.protocol.effects import Effect, Merge, Seal
from geo_diloco.protocol.events import BlobArrived, ContributionChecked
from geo_diloco.protocol.messages import Commit
from geo_diloco.protocol.syncer import cadence
from geo_diloco.protocol.syncer.cadence import RATE_FACTOR, SPEEDUP_MAX, Cadence
from geo_diloco.protocol.syncer.weights import weight_cap
from tests.support.protocol.chains import ANN, contribution
from tests.support.protocol.single import Syncing, only

GPU, CPU = Pace(1, 10, 300_000), Pace(1, 10, 60_000_000)


def cadence_of(*paces: Pace) -> Cadence:
    made = Cadence(10)
    for number, pace in enumerate(paces):
        made.update(PeerId(str(number)), pace)
        made.refresh()
    return made


def test_one_fast_learner_changes_the_pace_of_many_at_once() -> None:
    made = cadence_of(*[CPU] * 100, GPU)
    assert (made.step_us, made.reference) == (GPU.step_time_us, GPU)
    made.update(PeerId("100"), None)
    made.refresh()
    assert (made.step_us, made.reference) == (CPU.step_time_us, CPU)


def test_false_claims_are_bounded() -> None:
    fast, heavy = Pace(1, 10**15, 1), Pace(1, 10**15, 3_000_000)
    assert cadence_of(CPU, CPU, fast).step_us == CPU.step_time_us // SPEEDUP_MAX
    assert cadence_of(*[CPU] * (RATE_FACTOR + 1), fast).step_us == CPU.step_time_us
    made = cadence_of(GPU, GPU, heavy)
    assert (made.step_us, made.reference) == (GPU.step_time_us, GPU)
    assert weight_cap([1, 1, 1e30], reference=1e30) == WEIGHT_FACTOR * RATE_FACTOR


@pytest.mark.parametrize("num_learners", [100, 1000])
def test_work_per_report_does_not_grow_with_the_learners(num_learners: int, monkeypatch: pytest.MonkeyPatch) -> None:
    made, visited, original = cadence_of(*[GPU] * num_learners), [], cadence.pace_index
    monkeypatch.setattr(cadence, "pace_index", lambda times, rates: visited.extend(times) or original(times, rates))
    for number in range(num_learners):
        made.update(PeerId(str(number)), replace(GPU, step_time_us=300_000 + number))
        made.refresh()
    assert 0 < len(visited) <= 9 * num_learners


def test_short_deltas_of_slow_learners_do_not_cap_a_fast_learners_norm_or_carry() -> None:
    syncing, slow = Syncing.founding(tokens_per_step=10), [PeerId(str(number) * 64) for number in range(5)]
    syncing.join(ANN)
    for peer in slow:
        syncing.join(peer, 20_000_000)
    for step in range(6):
        asked, effects = syncing.asked(), list[Effect]()
        for peer in [*slow, ANN]:
            assert not only(effects, Merge), "slow work alone closes no round"
            claim = contribution(
                peer,
                base=asked.base,
                fragment=asked.fragment,
                base_version=asked.version,
                first_step=step,
                last_step=step + 1,
                steps=1,
            )
            syncing.hear(replace(claim, tokens=10, tokens_unmerged=10), peer)
            syncing.give(BlobArrived(claim.blob))
            effects = syncing.give(ContributionChecked(claim.id, True, "", 50.0 if peer == ANN else 1.0))
        (merge,) = only(effects, Merge)
        assert [each.scale for each in merge.inputs] == [1.0] * 6
        (commit,) = [each.entry for each in only(syncing.merged(merge), Seal) if isinstance(each.entry, Commit)]
        assert commit.rbar == pytest.approx((200 * 50 + 5) / 205)
