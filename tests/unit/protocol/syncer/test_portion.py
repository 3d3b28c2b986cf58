"""Tests that a merge is scaled by its participants' share of all work."""

from __future__ import annotations

from dataclasses import replace

import pytest

from geo_diloco.manifest import FragmentId, OuterSpec, PeerId, ScriptSpec, SyncSpec
from geo_diloco.protocol.chain.plausibility import BATCH_FACTOR, WEIGHT_FACTOR, Pace, count
from geo_diloco.protocol.effects import Effect, Merge, Seal
from geo_diloco.protocol.events import BlobArrived, ContributionChecked, Disconnected
from geo_diloco.protocol.messages import Commit, Goodbye, RoundOpen
from geo_diloco.protocol.syncer.delayed import BEHIND_SWEEPS, RECONNECT_MS
from geo_diloco.protocol.syncer.membership import AWAY_MS
from geo_diloco.protocol.syncer.tally import GIVE_UP_INTERVALS
from geo_diloco.protocol.syncer.weights import SyncInterval, portion
from geo_diloco.sim.protocol.disk import fake_digest
from tests.support.protocol.chains import ANN, BEN, CYD, SYNC, ChainBuilder, contribution, participant
from tests.support.protocol.single import Syncing, hello, only, progress, said

PER_STEP = 100
INTERVAL = SyncInterval(steps=8, median_us=100_000, tokens_per_step=PER_STEP)


def test_the_portion_is_exactly_one_without_absent_learners() -> None:
    assert portion([0.1, 0.2, 0.3], []) == 1.0
    assert portion([0.0], []) == 1.0, "of work that weighs nothing, too"


@pytest.mark.parametrize(
    ("present", "absent", "expected"),
    [
        ([1.0], [1.0, 1.0, 1.0], 1 / 4),
        ([1.0, 1.0], [None, None], 1 / 2),
        ([1.0], [1.0, 0.5], 1 / 2.5),
        ([0.5, 1.0], [1.0], 1.5 / 2.5),
        ([2.0, 4.0], [None], 6 / 8),
    ],
    ids=["one of four", "nothing told", "the fastest alone", "without the fastest", "unknown: as the lower median"],
)
def test_the_portion_is_the_participants_share_of_the_weight(
    present: list[float], absent: list[float | None], expected: float
) -> None:
    assert portion(present, absent) == pytest.approx(expected)


def test_an_exaggerated_weight_is_capped() -> None:
    honest, most = [1.0, 1.0, 1.0], WEIGHT_FACTOR + 3
    assert portion(honest, [1e12]) == pytest.approx(3 / most), "whether it is missed"
    assert portion([1e12], list(honest)) == pytest.approx(WEIGHT_FACTOR / most), "or alone in a merge"


def test_merging_learners_in_turns_moves_theta_as_far_as_lockstep() -> None:
    """Each learner joins every n-th merge with the work of n intervals."""
    speeds = [1.0, 0.8, 0.5, 0.2]
    together = sum(speed * speed for speed in speeds) / sum(speeds)
    moved = 0.0
    for turn, speed in enumerate(speeds):
        others = [each for number, each in enumerate(speeds) if number != turn]
        delta = len(speeds) * speed
        moved += portion([speed], list(others)) * delta
    assert moved / len(speeds) == pytest.approx(together)


@pytest.mark.parametrize("steps", [1, 3, 8, 40])
def test_the_weight_does_not_depend_on_the_steps_since_adoption(steps: int) -> None:
    claim = contribution(ANN, base=fake_digest("base"), tokens=steps * PER_STEP, steps=steps)
    (one,) = count([(claim, 1.0)], [None], [], spans=[INTERVAL.span(100_000)])
    assert one.weight == pytest.approx(8 * PER_STEP**2)
    assert one.weight == pytest.approx(INTERVAL.weight(Pace(500, 500 * PER_STEP, 100_000)) or 0.0)


def test_the_weight_is_linear_in_speed_and_quadratic_in_batch_size() -> None:
    fast, large = Pace(200, 200 * PER_STEP, 50_000), Pace(50, 100 * PER_STEP, 200_000)
    assert INTERVAL.weight(fast) == pytest.approx(16 * PER_STEP**2)
    assert INTERVAL.weight(large) == pytest.approx(4 * (2 * PER_STEP) ** 2)


def test_unknown_paces_get_defaults_and_impossible_ones_are_capped() -> None:
    assert INTERVAL.span(0) == 8 and replace(INTERVAL, median_us=None).span(50_000) == 8
    assert INTERVAL.weight(Pace(0, 0, 100_000)) is None
    assert INTERVAL.weight(Pace(0, 100, 100_000)) is None, "tokens without a step"
    assert INTERVAL.weight(Pace(5, 0, 100_000)) is None, "steps without a token"
    assert INTERVAL.span(1) == 8 * 100
    batch = BATCH_FACTOR * PER_STEP
    assert INTERVAL.weight(Pace(1, 2**50, 100_000)) == pytest.approx(8 * batch**2)
    assert replace(INTERVAL, tokens_per_step=0).weight(Pace(1, 2**20, 100_000)) == 8 * 2.0**40


# ---- in a syncer ---------------------------------------------------------------------------------------------------


class Thin(Syncing):
    """Three learners, of which some deliver."""

    us: dict[str, int]

    def train(self, ms: int) -> list[Effect]:
        """Advance time while every learner reports its progress."""
        effects: list[Effect] = []
        for _ in range(ms // 100):
            effects += self.pass_time(100)
            for peer, step_us in self.us.items():
                step = self.now * 1000 // step_us
                effects += self.hear(replace(progress(step, step_us), tokens=PER_STEP * step), PeerId(peer))
        return effects

    def merge(self, *peers: PeerId) -> Merge:
        """Return the next merge of fragment 1, to which only `peers` deliver."""
        effects: list[Effect] = []
        for _ in range(100):
            effects += self.train(100)
            asked = next((each for each in said(effects, RoundOpen) if each.fragment == 1), None)
            if asked is not None:
                break
        assert asked is not None
        effects = []
        for peer in peers:
            first = self.core.ledger.merged_until.get((peer, FragmentId(1)), 0)
            made = contribution(peer, base=asked.base, fragment=asked.fragment, base_version=asked.version)
            made = replace(
                made,
                id=replace(made.id, last_step=first + 8),
                blob=replace(made.blob, digest=fake_digest(peer, first)),
                first_step=first,
                tokens=8 * PER_STEP,
                tokens_unmerged=8 * PER_STEP,
            )
            self.hear(made, peer)
            self.give(BlobArrived(made.blob))
            effects += self.give(ContributionChecked(made.id, True, "", 1.0))
        for _ in range(100):
            merges = [each for each in only(effects, Merge) if each.fragment == 1]
            if merges:
                return merges[0]
            effects = self.train(100)
        raise AssertionError("no round was closed")


def thin(us: dict[str, int] | None = None, **sync: object) -> Thin:
    rules: SyncSpec = replace(SYNC, **{"quorum": 1, "grace": False} | sync)  # type: ignore[arg-type]
    made = Thin.founding(rules, tokens_per_step=PER_STEP)
    assert isinstance(made, Thin)
    made.us = us or dict.fromkeys((ANN, BEN, CYD), 100_000)
    for peer in (ANN, BEN, CYD):
        made.hear(hello(), peer)
        made.hear(replace(progress(1), tokens=PER_STEP), peer)
    return made


def weights(it: Thin, merge: Merge) -> list[float]:
    (commit,) = [seal.entry for seal in only(it.merged(merge), Seal) if isinstance(seal.entry, Commit)]
    return [each.weight for each in commit.participants]


def test_a_merge_of_one_of_three_learners_has_a_portion_of_a_third() -> None:
    it = thin()
    merge = it.merge(ANN)
    assert merge.portion == pytest.approx(1 / 3)
    assert weights(it, merge) == [pytest.approx(1 / 3)]


def test_missing_learners_count_by_their_pace() -> None:
    it = thin({ANN: 100_000, BEN: 50_000, CYD: 200_000})
    assert it.merge(ANN).portion == pytest.approx(1 / (1 + 2 + 1 / 2), rel=0.02)


def test_a_merge_of_all_learners_has_a_portion_of_one() -> None:
    it = thin(grace=True)
    merge = it.merge(ANN, BEN, CYD)
    assert merge.portion == 1.0
    assert sum(weights(it, merge)) == pytest.approx(1.0)


def test_without_weigh_absent_the_portion_is_one() -> None:
    it = thin(weigh_absent=False)
    merge = it.merge(ANN)
    assert (merge.portion, merge.inputs[0].weight) == (1.0, 8 * PER_STEP * PER_STEP)


def test_without_token_weights_all_learners_weigh_the_same() -> None:
    it = thin({ANN: 100_000, BEN: 50_000, CYD: 200_000}, token_weights=False)
    assert it.merge(ANN).portion == pytest.approx(1 / 3)


def test_a_learner_that_never_delivers_stops_reducing_the_portion() -> None:
    it = thin(quorum=2)
    portions = []
    for _ in range(GIVE_UP_INTERVALS + 3):
        merge = it.merge(ANN, BEN)
        portions.append(merge.portion)
        it.merged(merge)
    assert portions[0] == pytest.approx(2 / 3) and portions[-1] == 1.0


def only_ann_goes_on():
    it = thin(grace=True)
    it.merged(it.merge(ANN, BEN, CYD))
    it.us = {ANN: 100_000}
    return it


def report(it, peer, step_us=100_000, **changes):
    step = 1 + max(8, it.now // 100)
    it.hear(replace(progress(step, step_us), tokens=PER_STEP * step, **changes), peer)


def disconnect(it, peer):
    it.give(Disconnected(peer, "connection lost"))


def share_outage(it, peer):
    disconnect(it, peer)
    it.hear(hello(step=8), ANN)


def leave_before_outage(it, peer):
    it.hear(Goodbye(reason="leaving"), peer)
    share_outage(it, peer)


@pytest.mark.parametrize(
    ("event", "expected"),
    [
        pytest.param(lambda it, peer: report(it, peer, activity="paused"), 1 / 3, id="pause"),
        pytest.param(lambda it, peer: report(it, peer, 5_000_000), 1 / 3, id="one_long_step"),
        (share_outage, 1 / 3),
        (disconnect, 1),
        (leave_before_outage, 1),
    ],
)
def test_a_merge_leaves_room_for_work_that_is_only_delayed(event, expected):
    it = only_ann_goes_on()
    event(it, BEN)
    event(it, CYD)
    assert it.merge(ANN).portion == pytest.approx(expected)


def test_a_paused_learner_whose_work_is_merged_needs_no_room():
    it = only_ann_goes_on()
    it.hear(replace(progress(8), activity="paused"), BEN)
    disconnect(it, CYD)
    assert it.merge(ANN).portion == 1


def test_silent_learners_keep_their_weight_for_two_sweeps():
    it = only_ann_goes_on()
    it.now += 60_000
    portions = []
    for _ in range(BEHIND_SWEEPS * SYNC.num_fragments + 1):
        merge = it.merge(ANN)
        portions.append(merge.portion)
        it.merged(merge)
    assert portions == pytest.approx([1 / 3] * 4 + [1])


def pause_and_hand_in(it, peer):
    head = it.core.ledger.heads[1]
    it.hear(replace(progress(16), activity="paused"), peer)
    claim = contribution(peer, base=head.base, fragment=1, base_version=head.version, first_step=8, last_step=16)
    (merge,) = only(it.hand_in(claim) + it.pass_time(100), Merge)
    return merge


@pytest.mark.parametrize(("peer", "after_ms", "expected"), [(ANN, 0, 1 / 2), (ANN, RECONNECT_MS, 1), (CYD, 0, 1)])
def test_a_new_syncer_leaves_room_for_the_learners_of_the_last_term(peer, after_ms, expected):
    chain = ChainBuilder.opened()
    base = chain.ledger().heads[1].base
    chain.commit(1, *(participant(each, base, 0, 0, 8) for each in sorted((ANN, BEN))))
    it = Syncing.resuming(chain)
    it.pass_time(1000)
    it.hear(hello(step=8), peer)
    for _ in range(after_ms // 1000):
        it.pass_time(1000)
    assert pause_and_hand_in(it, peer).portion == pytest.approx(expected)


@pytest.mark.parametrize(
    ("script", "others", "mu"), [(ScriptSpec(), [BEN], 0.0), (ScriptSpec(), [], 0.5), (None, [BEN], 0.5)]
)
def test_a_script_run_applies_no_momentum_for_each_paused_learner(script, others, mu):
    it = Syncing.founding(outer=OuterSpec(eta=1.0, mu=0.5), script=script)
    it.join(ANN)
    for peer in others:
        it.join(peer)
        it.hear(replace(progress(16), activity="paused"), peer)
    merge = pause_and_hand_in(it, ANN)
    (commit,) = [seal.entry for seal in only(it.merged(merge), Seal) if isinstance(seal.entry, Commit)]
    assert merge.mu == commit.mu == mu


def test_late_work_is_merged_although_another_learner_delivers_only_to_other_fragments():
    it = thin({ANN: 100_000, BEN: 100_000})
    base = it.core.ledger.heads[0].base
    it.train(1000)
    it.merged(only(it.hand_in(contribution(ANN, base=base)), Merge)[0])
    it.hand_in(contribution(BEN, base=base))
    fragments = set()
    while it.now < 2 * AWAY_MS and 0 not in fragments:
        head = it.core.ledger.heads[1]
        steps = {"first_step": 8 * head.version, "last_step": 8 * head.version + 8}
        claim = contribution(ANN, base=head.base, fragment=1, base_version=head.version, **steps)
        for merge in only(it.hand_in(claim) + it.train(800), Merge):
            fragments.add(merge.fragment)
            it.merged(merge)
    assert AWAY_MS < it.now < 2 * AWAY_MS
