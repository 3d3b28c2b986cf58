"""Tests that a learner chooses the least lossy codec that keeps up, explains it, and does not oscillate."""

from __future__ import annotations

from dataclasses import replace
from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from geo_diloco.manifest import CodecSpec, Digest, FragmentId, MonoMs, RunRules, ScriptSpec, SyncSpec
from geo_diloco.protocol.events import UploadDone
from geo_diloco.protocol.learner.uplink import (
    UPGRADE_STREAK,
    UPGRADE_TIME_SHARE,
    CodecChoice,
    LinkEstimate,
    Uplink,
    UploadQueue,
    by_loss,
    choose_codec,
    participation,
    typical_millibits,
)
from geo_diloco.protocol.messages import BlobRef, Contribution
from geo_diloco.protocol.reasons import Why
from tests.support.protocol.chains import FOUNDER, ChainBuilder, contribution

NONE, BF16, INT8 = CodecSpec(name="none"), CodecSpec(name="bf16"), CodecSpec(name="int8")
INT4, COARSE = CodecSpec(name="int4"), CodecSpec(name="int4", block=256)
ALL = (NONE, BF16, INT8, INT4, COARSE)

choices = st.lists(st.sampled_from(ALL), max_size=5)
rates = st.integers(0, 2**34)
intervals = st.integers(0, 3_600_000)
links = st.builds(LinkEstimate, bytes_per_s=rates, interval_ms=intervals, num_elements=st.integers(1, 2**32))
states = (
    st.builds(
        CodecChoice,
        st.sampled_from(ALL),
        better=st.none() | st.sampled_from(ALL),
        streak=st.integers(0, UPGRADE_STREAK),
    )
    | st.none()
)


def link(mbit: float, *, interval_ms: int = 30_000, num_elements: int = 50_000_000) -> LinkEstimate:
    return LinkEstimate(bytes_per_s=round(mbit * 125_000), interval_ms=interval_ms, num_elements=num_elements)


def settled(link: LinkEstimate, *, before: CodecChoice | None = None, times: int = 2 * UPGRADE_STREAK) -> CodecChoice:
    for _ in range(times):
        before = choose_codec(before, INT4, (BF16, INT8, COARSE), link)
    assert before is not None
    return before


def test_less_lossy_codecs_are_larger() -> None:
    assert by_loss([COARSE, INT4, INT8, NONE, BF16, INT8]) == [NONE, BF16, INT8, INT4, COARSE]
    sizes = [typical_millibits(codec) for codec in by_loss(ALL)]
    assert all(more > less for more, less in pairwise(sizes))


def test_the_least_lossy_codec_that_keeps_up_is_chosen_and_explained() -> None:
    choice = settled(link(9.2))
    assert choice.codec == INT4
    assert choice.reason == Why.CODEC_LOSSIER("int4:64", "int8:64", pytest.approx(43.1, abs=0.05), 30.0, 9.2)
    assert settled(link(100.0)).codec == BF16
    assert settled(link(100.0)).reason == Why.CODEC_BEST("bf16:64", pytest.approx(5.55, abs=0.005), 30.0, 100.0)
    assert settled(link(20.0)).codec == INT8


def test_the_smallest_codec_is_chosen_if_none_keeps_up() -> None:
    assert settled(link(0.5)).codec == COARSE


def test_measured_sizes_override_typical_ones() -> None:
    large = LinkEstimate(bytes_per_s=1_150_000, interval_ms=30_000, num_elements=50_000_000, measured={INT4: 6_000})
    assert choose_codec(CodecChoice(INT4), INT4, (COARSE,), large).codec == COARSE
    assert choose_codec(CodecChoice(INT4), INT4, (COARSE,), link(9.2)).codec == INT4


def test_an_upload_that_exactly_fills_the_interval_keeps_up() -> None:
    for longer_ms, codec in ((0, INT4), (1, COARSE)):
        taken = {INT8: 16_000, INT4: 8_000}
        tight = LinkEstimate(bytes_per_s=1_000, interval_ms=30_000, num_elements=30_000 + longer_ms, measured=taken)
        assert choose_codec(CodecChoice(INT4), INT4, (COARSE,), tight).codec == codec
        assert choose_codec(CodecChoice(INT8), INT4, (INT8, COARSE), tight).codec == codec, "of a lossier one, too"


def test_an_upgrade_must_fit_into_four_fifths_of_the_interval() -> None:
    for longer_ms, streak in ((0, 1), (1, 0)):
        taken = {BF16: 8_000, INT4: 4_000}
        roomy = LinkEstimate(bytes_per_s=1_000, interval_ms=30_000, num_elements=24_000 + longer_ms, measured=taken)
        assert choose_codec(CodecChoice(INT4), INT4, (BF16,), roomy).streak == streak


def test_the_first_codec_is_kept_without_alternatives_or_measurements() -> None:
    assert choose_codec(None, INT8, (), link(0.1)) == CodecChoice(INT8)
    assert choose_codec(None, INT8, (INT8,), link(0.1)) == CodecChoice(INT8)
    assert choose_codec(None, INT4, (BF16,), link(0.0)) == CodecChoice(INT4, Why.CODEC_UNMEASURED("int4:64"))
    assert choose_codec(None, INT4, (COARSE,), link(1.0, interval_ms=0)) == CodecChoice(
        INT4, Why.CODEC_UNMEASURED("int4:64")
    )


def test_a_downgrade_is_immediate_and_an_upgrade_needs_a_streak() -> None:
    fast, slow = link(30.0), link(9.2)
    choice = settled(fast)
    assert choice.codec == BF16
    choice = choose_codec(choice, INT4, (BF16, INT8, COARSE), slow)
    assert choice.codec == INT4
    for _ in range(UPGRADE_STREAK - 1):
        choice = choose_codec(choice, INT4, (BF16, INT8, COARSE), fast)
        assert choice.codec == INT4
    interrupted = choose_codec(choice, INT4, (BF16, INT8, COARSE), slow)
    assert interrupted.streak == 0
    assert choose_codec(choice, INT4, (BF16, INT8, COARSE), fast).codec == BF16


def test_an_upgrade_goes_only_as_far_as_the_whole_streak_allowed() -> None:
    choice = settled(link(9.2))
    for mbit in [20.0] * (UPGRADE_STREAK - 1) + [1000.0]:
        choice = choose_codec(choice, INT4, (NONE, BF16, INT8), link(mbit))
    assert choice.codec == INT8


def test_a_codec_that_is_not_allowed_any_more_is_given_up() -> None:
    assert choose_codec(CodecChoice(BF16), INT4, (INT8,), link(1000.0)).codec == INT4
    assert choose_codec(CodecChoice(BF16), INT4, (), link(1000.0)) == CodecChoice(INT4)


@given(states, choices, links, st.integers(0, 2**34))
def test_a_faster_link_never_picks_a_lossier_codec(
    before: CodecChoice | None, others: list[CodecSpec], slow: LinkEstimate, more: int
) -> None:
    fast = LinkEstimate(slow.bytes_per_s + more, slow.interval_ms, slow.num_elements)
    if not slow.is_known:
        return
    allowed = by_loss([INT4, *others])
    one, other = choose_codec(before, INT4, others, slow), choose_codec(before, INT4, others, fast)
    assert allowed.index(other.codec) <= allowed.index(one.codec)


@given(states, choices, links)
def test_the_chosen_codec_is_allowed_and_keeps_up_if_any_does(
    before: CodecChoice | None, others: list[CodecSpec], link: LinkEstimate
) -> None:
    allowed = by_loss([INT4, *others])
    choice = choose_codec(before, INT4, others, link)
    assert choice.codec in allowed
    assert (choice.reason == "") == (len(allowed) == 1)
    if link.is_known and len(allowed) > 1:
        fits = [codec for codec in allowed if link.upload_ms(codec) <= link.interval_ms]
        held = before is not None and before.codec in allowed
        lossier = [codec for codec in fits if not held or allowed.index(codec) >= allowed.index(before.codec)]  # type: ignore[union-attr]
        if held and lossier:
            assert choice.codec in fits
        assert fits or choice.codec == allowed[-1] or allowed.index(choice.codec) > 0


@given(states, choices, links)
def test_the_choice_converges_on_a_constant_link(
    before: CodecChoice | None, others: list[CodecSpec], link: LinkEstimate
) -> None:
    for _ in range(len(ALL) * (UPGRADE_STREAK + 1)):
        before = choose_codec(before, INT4, others, link)
    assert choose_codec(before, INT4, others, link).codec == before.codec  # type: ignore[union-attr]


@given(st.integers(10_000, 2**30), st.lists(st.floats(0.9, 1.1), min_size=20, max_size=60))
def test_a_link_that_wobbles_by_a_tenth_changes_codec_twice_at_most(rate: int, wobbles: list[float]) -> None:
    """The first way down, and none back: what has room at four fifths of the time keeps up with a tenth less."""
    taken: list[CodecSpec] = []
    choice = settled(link(rate / 125_000))
    for wobble in wobbles:
        choice = choose_codec(
            choice, INT4, (BF16, INT8, COARSE), LinkEstimate(round(rate * wobble), 30_000, 50_000_000)
        )
        taken.append(choice.codec)
    assert sum(one != other for one, other in pairwise(taken)) <= 2
    assert UPGRADE_TIME_SHARE * 1.1 / 0.9 < 1.0


def test_participation_reports_the_skipped_rounds() -> None:
    assert participation(41_000, 14_000) == Why.SKIPS_ROUNDS(3, 41.0)
    assert participation(14_001, 14_000) == Why.SKIPS_ROUNDS(2, 14.001)
    assert participation(14_000, 14_000) == participation(1, 0) == ""


# ---- what is measured


def uplink(*, rate: int = 0, step_ms: int = 100) -> Uplink:
    """Return an uplink for fragments of 100 and 300 elements, with 800 bytes per upload and a sample every 400 ms."""
    rules = RunRules(founder=FOUNDER, sync=SyncSpec(num_fragments=2, interval_steps=8), codec_up=CodecSpec(name="none"))
    it = Uplink(rules, ChainBuilder.opened().ledger())
    it.step_done(1000 * step_ms, MonoMs(0))
    it.done(UploadDone(BlobRef(Digest("b" * 64), 1), rate))
    it.take_codec(rules)
    it.encoded(CodecSpec(name="none"), sized(100, 400), MonoMs(0))
    it.encoded(CodecSpec(name="none"), sized(300, 1200), MonoMs(0))
    return it


def sized(elements: int, size: int) -> Contribution:
    claim = contribution(base=Digest("b" * 64), fragment=0 if elements == 100 else 1, blob=f"{size}")
    return replace(claim, blob=replace(claim.blob, size=size))


def busy(*waiting: int) -> UploadQueue:
    """Return a queue with an active upload of 800 bytes, and queued uploads of these sizes."""
    uploads = UploadQueue()
    uploads.start(2)
    uploads.add(sized(100, 800))
    uploads.next()
    for size in waiting:
        uploads.add(sized(300, size))
    return uploads


@pytest.mark.parametrize(("rates", "known"), [((), 0), ((0,), 0), ((100,), 100), ((100, 200), 138), ((100, 0), 100)])
def test_the_upload_rate_is_smoothed_and_ignores_zero_measurements(rates: tuple[int, ...], known: int) -> None:
    it = uplink()
    for rate in rates:
        it.done(UploadDone(BlobRef(Digest("b" * 64), 1), rate))
    assert it.bytes_per_s == known


def test_a_slow_collector_does_not_lower_the_rate_but_a_fast_one_raises_it() -> None:
    it = uplink(rate=1_000)
    blob = BlobRef(Digest("b" * 64), 1)
    it.done(UploadDone(blob, 10, collector=FOUNDER))
    assert it.bytes_per_s == 1_000
    for _ in range(50):
        it.done(UploadDone(blob, 5_000, collector=FOUNDER))
    assert it.bytes_per_s > 4_000


def test_small_uploads_that_fit_into_buffers_do_not_hide_a_slow_link() -> None:
    it = uplink()
    for size, rate in [(350_000, 15_000), *[(4_000, 300_000)] * 4] * 3:
        it.done(UploadDone(BlobRef(Digest("b" * 64), size), rate))
        assert 15_000 <= it.bytes_per_s < 17_000


def test_only_one_sample_may_be_pending_until_the_rate_is_measured() -> None:
    it, idle = uplink(), UploadQueue()
    assert it.has_room(idle, being_encoded=0) and not it.has_room(idle, being_encoded=1)
    assert not it.has_room(busy(), being_encoded=0)


def test_a_link_that_keeps_up_always_allows_a_sample() -> None:
    assert uplink(rate=2000).has_room(busy(800, 1200), being_encoded=2), "400 ms of 400 ms"
    assert not uplink(rate=1999).has_room(busy(800, 1200), being_encoded=2)


def test_a_slow_link_allows_a_sample_two_steps_before_it_is_idle() -> None:
    it, uploads = uplink(rate=800), busy()
    it.upload_started()
    for now, has_room in ((0, False), (799, False), (800, True), (5_000, True)):
        it.step_done(100_000, MonoMs(now))
        assert it.has_room(uploads, being_encoded=0) is has_room, now
    assert not it.has_room(uploads, being_encoded=1)
    assert not it.has_room(busy(400), being_encoded=0), "half a second of the link"
    assert it.has_room(busy(160), being_encoded=0)


def test_a_slow_encoder_makes_the_sample_earlier() -> None:
    """A moving average: 1, 1 and then 1501 ms are 301 ms."""
    it, uploads = uplink(rate=800), busy()
    it.step_done(100_000, MonoMs(500))
    it.sample_requested(FragmentId(0))
    it.encoded(CodecSpec(name="none"), sized(100, 400), MonoMs(2_001))
    it.upload_started()
    for now, has_room in ((1_198, False), (1_199, True)):
        it.step_done(100_000, MonoMs(now))
        assert it.has_room(uploads, being_encoded=0) is has_room, now
    it.sample_requested(FragmentId(0))
    it.encoded(CodecSpec(name="none"), sized(100, 400), MonoMs(10**8))
    assert not it.has_room(busy(1200), being_encoded=0), "never for more than one upload"


def test_a_slow_link_skips_a_fragment_for_three_quarters_of_its_stride() -> None:
    """An upload takes about 1200 ms of a 400 ms slot, which is three rounds of 8 steps."""
    it = uplink(rate=800 * 1000 // 1200)
    assert it.round_stride() == 4 and it.describe() == ("", Why.SKIPS_ROUNDS(4, 1.202))
    assert it.skips_round(17) and not it.skips_round(18)
    assert not uplink(rate=2000).skips_round(0) and uplink(rate=2000).describe() == ("", "")


def test_the_density_falls_with_the_rate_and_recovers() -> None:
    first, *choices = (CodecSpec(name="sparse", density=1 / n) for n in (16, 64, 32))
    choice, taken = None, []
    for rate in (100_000, 40_000, 25_000, *[100_000] * UPGRADE_STREAK):
        estimate = LinkEstimate(bytes_per_s=rate, interval_ms=1000, num_elements=1_000_000)
        choice = choose_codec(choice, first, choices, estimate)
        assert estimate.upload_ms(choice.codec) <= 1000
        taken.append(1 / choice.codec.density)
    assert taken == [16, 32, *[64] * UPGRADE_STREAK, 16]


def test_a_delta_of_zeros_does_not_make_the_link_look_slow():
    rules = RunRules(founder=FOUNDER, codec_up=NONE, script=ScriptSpec())
    it = Uplink(rules, ChainBuilder.opened().ledger())
    for size, expected in ((20, 0), (1200, 120_000), (20, 120_000)):
        delta = sized(300, size)
        it.encoded(it.take_codec(rules), delta, MonoMs(0))
        it.done(UploadDone(delta.blob, 100 * size))  # each takes 10 ms
        assert it.bytes_per_s == expected
