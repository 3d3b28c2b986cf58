"""The times of a log's messages, as people save them."""

import pytest

from geo_diloco.data.sources.rows.times import DAY_S, seconds_of


@pytest.mark.parametrize(
    ("first", "second"),
    [
        ("2026-02-28 11:30", "2026-03-01 13:00:00.000"),
        ("2026-02-28T11:30:00Z", "2026-03-01T14:00:00+01:00"),
        ("28.02.26, 11:30", "01.03.26, 13:00"),
        ("2/28/26 11:30 AM", "3/1/26 1:00\u202fPM"),
        ("28/2/2026, 11:30 a.\xa0m.", "1/3/2026, 1:00 p.\xa0m."),
        ("11:30, 28-02-2026", "13:00, 01-03-2026"),
        ("28.2.2026 klo 11.30", "1.3.2026 klo 13.00"),
        ("2026-02-28 11 h 30", "2026-03-01 13 h 00"),
        ("2026年2月28日 上午11:30", "2026年3月1日 下午1:00"),
        ("2026. 2. 28. 오전 11:30", "2026. 3. 1. 오후 1:00"),
        ("٢٨\u200f/٢\u200f/٢٦، ١١:٣٠ ص", "١\u200f/٣\u200f/٢٦، ١:٠٠ م"),
        ("Sat Feb 28 11:30:00 +0000 2026", "Sun Mar 01 13:00:00 +0000 2026"),
        ("February 28th, 2026 at 11:30am", "March 1st, 2026 at 1:00pm"),
        ("28-Feb-26 11:30", "1. März 2026 13:00"),
        ("20260228113000", "20260301T130000"),
        ("1772278200.0", "1772370000000"),
        ("46081,4791667", "46082.5416667"),
    ],
)
def test_two_times_are_a_day_and_ninety_minutes_apart(first, second):
    earlier, later = seconds_of([first, second])
    assert later - earlier == pytest.approx(DAY_S + 5400, abs=1)


@pytest.mark.parametrize(
    "texts", [("01/02/26 23:59", "02/02/26 0:01"), ("2/1/26 23:59", "2/2/26 0:01"), ("23:59", "0:01")]
)
def test_midnight_is_no_pause_in_either_order_of_day_and_month(texts):
    earlier, later = seconds_of(texts)
    assert later - earlier == 120


def test_other_text_is_no_time():
    texts = ["", "soon", "12", "3.5", "99/99/2026", "1e99" * 99, "week 12, 10:00", "0000-00-00 00:00:00"]
    assert seconds_of(texts) == [None] * len(texts)
