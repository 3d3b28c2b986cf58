"""Who gets a place in a full run, and who loses one."""

from geo_diloco.protocol.places import (
    ABSENT_MS,
    IDLE_MS,
    IDLE_MS_MAX,
    IDLE_SWEEPS,
    LATE_MS,
    PAUSED_MS,
    WAITING_MAX,
    Places,
    ask_again_ms,
)


def full(waiting="bc", weights_bytes=0):
    return Places(0, weights_bytes, "a", waiting)


def review(places, now, marks, sweeps=0, excused=()):
    """Review a run with one place, whose waiting machines all keep asking."""
    for peer in places.waiting:
        places.ask(peer, 0, now)
    return places.review(marks, excused, 1, sweeps, now)


def test_a_freed_place_waits_for_the_first_in_line():
    places = full()
    places.leave("a", 5000)
    assert [places.ask(peer, 1, 6000) for peer in "dcbc"] == [3, 2, 0, 1]
    assert places.wait_ms(2, 6000) == 12_000


def test_one_that_stops_asking_loses_its_position_and_a_vanished_one_its_place():
    places = full()
    places.ask("c", 1, ABSENT_MS)
    places.review({}, (), 1, 0, ABSENT_MS)
    assert (places.holders, places.waiting) == (["a"], ["b", "c"])
    places.review({}, (), 1, 0, 2 * ABSENT_MS)
    assert places.ask("c", 1, 2 * ABSENT_MS) == 0


def test_the_list_is_bounded():
    places = full(waiting=map(str, range(WAITING_MAX)))
    assert places.ask("late", 1, 0) > WAITING_MAX
    assert len(places.waiting) == WAITING_MAX


def test_a_lower_limit_throws_out_nobody_who_works():
    places = Places(0, 0, "ab", "c")
    for number in range(3):
        assert not review(places, number * IDLE_MS_MAX, {"a": number, "b": number})
    places.leave("a", 3 * IDLE_MS_MAX)
    assert places.ask("c", 1, 3 * IDLE_MS_MAX) == 1


def test_a_place_without_merged_work_is_freed_once_others_could_have_delivered():
    places = full()
    review(places, 0, {"a": 7})
    assert not review(places, IDLE_MS - 1, {"a": 7}, sweeps=IDLE_SWEEPS - 1)
    assert not review(places, IDLE_MS, {"a": 7}, sweeps=IDLE_SWEEPS - 1)
    assert review(places, IDLE_MS, {"a": 7}, sweeps=IDLE_SWEEPS) == ["a"]
    assert places.ask("a", 1, IDLE_MS) == 3


def test_an_idle_learner_stays_if_it_was_told_to_rest_or_nobody_waits():
    for places, excused in ((full(), "a"), (full(waiting=""), "")):
        review(places, 0, {"a": 0})
        assert not review(places, IDLE_MS_MAX, {"a": 0}, excused=excused)


def test_a_machine_that_never_connects_gets_the_time_for_its_download_and_no_more():
    places = full(weights_bytes=1250 * 1_000_000)
    for now, evicted in ((IDLE_MS_MAX + 999_999, []), (IDLE_MS_MAX + 1_000_000, ["a"])):
        places.ask("a", 1, now)
        assert review(places, now, {}) == evicted


def test_no_free_place_is_held_for_one_that_has_stopped_asking():
    places = full()
    late = ask_again_ms(1) + LATE_MS + 1
    places.leave("a", 0)
    assert places.ask("c", 1, late - 1) == 2
    assert places.ask("c", 1, late) == 0
    assert places.ask("b", 1, late) == 1


def test_a_paused_learner_soon_gives_its_place_to_one_that_waits():
    places = full()
    for now, paused in ((0, "a"), (PAUSED_MS - 1, ""), (PAUSED_MS, "a"), (2 * PAUSED_MS - 1, "a")):
        places.note_paused(paused, now)
        assert not review(places, now, {"a": 7})
    assert review(places, 2 * PAUSED_MS, {"a": 7}) == ["a"]
