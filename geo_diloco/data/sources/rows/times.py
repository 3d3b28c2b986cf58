"""Read the times of a log's messages, as apps, databases and spreadsheets write them.

The times decide a run's tokens, so every peer must read them alike, whatever its locale and its libraries.
"""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Sequence
from datetime import date
from itertools import pairwise
from typing import NamedTuple

DAY_S = 86_400
_CHARACTERS_MAX = 100
_EPOCH_S = (1e8, 1e11)
"""The seconds since 1970 that are taken for a time. Larger numbers count in thousandths, or smaller parts."""
_SPREADSHEET_DAYS = (36_526, 60_000)
"""A spreadsheet's numbers for the days from 2000 to 2064."""
_NUMBER = re.compile(r"\d+([.,]\d+)?(e\+?\d{1,2})?")
_COMPACT = re.compile(r"((?:19|20)\d\d)(\d\d)(\d\d)(?:[t_ ]?(\d\d)(\d\d)(\d\d)?z?)?")
_DIGIT_DATE = re.compile(r"(?<![\d:])(\d{1,4})\s?([./年-])\s?(\d{1,2})\s?(?:\2|月)\s?(\d{1,4})")
_CLOCK = re.compile(r"(\d{1,2})(?::|\s?h\s?)(\d\d)(?::(\d\d)(?:[.,]\d+)?)?")
_DOTTED_CLOCK = re.compile(r"(\d{1,2})\.(\d\d)(?:\.(\d\d))?")
_OFFSET = re.compile(r"\s?(?:utc|gmt)?([+-])(\d\d):?(\d\d)?(?!\d)")
_MORNING = re.compile(r"(?<![a-z])a\.?\s?m(?![a-z])|vorm|上午|凌晨|早上|午前|오전|(?<!\w)\u0635(?!\w)")
_AFTERNOON = re.compile(r"(?<![a-z])p\.?\s?m(?![a-z])|nachm|下午|中午|晚上|午後|오후|(?<!\w)\u0645(?!\w)")
_MONTHS = (
    *("jan|ene|genn", "f[eé][bv]", "m[aä]r|mrz|mrt", "a[pbv]r", "ma[yig]|mei", "jun|juin|giu"),
    *("jul|juil|lug", "aug|ago|août", "se[pt]", "o[cku]t|ott", "nov", "d[eéi][cz]"),
)
"""How their names begin in English, Dutch, French, German, Italian, Portuguese and Spanish."""
_MONTH = re.compile(r"(?<![^\W\d])(?:" + "|".join(f"({each})" for each in _MONTHS) + ")")

_Date = tuple[int, int, int]


class _Stamp(NamedTuple):
    dates: tuple[_Date, ...]
    """The year, month and day in each order that the text allows. Empty for a clock alone."""
    seconds: float


def seconds_of(texts: Sequence[str]) -> list[float | None]:
    """Return each time in seconds since some moment, or None for one that can't be read.

    Of the orders of day, month and year, the one counts that reads the most dates, and makes the log the shortest.
    """
    stamps = list(map(_stamp, texts))
    orders = max((len(each.dates) for each in stamps if each), default=0)
    return min((_in_order(stamps, order) for order in range(max(1, orders))), key=_unlikeliness)


def _unlikeliness(times: list[float | None]) -> tuple[int, float]:
    known = [each for each in times if each is not None]
    return -len(known), sum(abs(later - earlier) for earlier, later in pairwise(known))


def _in_order(stamps: Sequence[_Stamp | None], order: int) -> list[float | None]:
    """A clock without a date is on the day above, unless midnight has passed."""
    times: list[float | None] = []
    last = 0.0
    for stamp in stamps:
        midnight = None if stamp is None else _midnight(stamp.dates, order, last)
        if stamp is None or midnight is None:
            times.append(None)
            continue
        is_next_day = not stamp.dates and midnight + stamp.seconds < last - DAY_S / 2
        last = midnight + stamp.seconds + DAY_S * is_next_day
        times.append(last)
    return times


def _midnight(dates: tuple[_Date, ...], order: int, last: float) -> float | None:
    if not dates:
        return last - last % DAY_S
    year, month, day = dates[order % len(dates)]
    try:
        return float(date(year if year >= 100 else 2000 + year, month, day).toordinal() * DAY_S)
    except ValueError:
        return None


def _stamp(written: str) -> _Stamp | None:
    normal = unicodedata.normalize("NFKC", written[:_CHARACTERS_MAX]).casefold()
    text = (normal if normal.isprintable() else "".join(filter(str.isprintable, normal))).strip(" '")
    if compact := _COMPACT.fullmatch(text):
        text = "{}-{}-{} {}:{}:{}".format(*compact.groups("00"))
    if _NUMBER.fullmatch(text):
        return _counted(float(text.replace(",", ".")))
    digits = _DIGIT_DATE.search(text)
    rest = text if digits is None else f"{text[: digits.start()]} {text[digits.end() :]}"
    clock = _CLOCK.search(rest) or _DOTTED_CLOCK.search(rest)
    offset = clock and _OFFSET.match(rest, clock.end())
    if clock:
        rest = f"{rest[: clock.start()]} {rest[(offset or clock).end() :]}"
    dates = _named_date(rest) if digits is None else _digit_dates(digits)
    has_unread_date = not dates and re.search(r"\d", rest)
    if has_unread_date or not (dates or clock):
        return None
    return _Stamp(dates, _clock_s(clock, rest) - _offset_s(offset) if clock else 0)


def _counted(number: float) -> _Stamp | None:
    if _SPREADSHEET_DAYS[0] <= number < _SPREADSHEET_DAYS[1]:
        return _Stamp(((1899, 12, 30),), number * DAY_S)
    while number >= _EPOCH_S[1]:
        number /= 1000
    return _Stamp(((1970, 1, 1),), number) if number >= _EPOCH_S[0] else None


def _digit_dates(found: re.Match[str]) -> tuple[_Date, ...]:
    first, second, third = map(int, found.group(1, 3, 4))
    if len(found[1]) > 2:
        return ((first, second, third),)
    return (third, second, first), (third, first, second), (first, second, third)


def _named_date(text: str) -> tuple[_Date, ...]:
    """Read a date such as "Tue, 4 March 2025". The last name counts, because a weekday may begin like a month."""
    months = [each.lastindex for each in _MONTH.finditer(text) if each.lastindex]
    numbers = sorted(map(int, re.findall(r"\d{1,4}", text)[:2]), key=lambda each: each > 31)
    if not (months and numbers):
        return ()
    return ((numbers[1] if len(numbers) > 1 else 2000, months[-1], numbers[0]),)


def _clock_s(clock: re.Match[str], words: str) -> int:
    hour, minute, second = map(int, clock.groups("0"))
    if _AFTERNOON.search(words):
        hour = hour % 12 + 12
    elif _MORNING.search(words):
        hour %= 12
    return 3600 * hour + 60 * minute + second


def _offset_s(offset: re.Match[str] | None) -> int:
    if offset is None:
        return 0
    seconds = 3600 * int(offset[2]) + 60 * int(offset[3] or 0)
    return seconds if offset[1] == "+" else -seconds
