"""Parse rates, sizes, counts and durations such as `10mbit`, `1.2MB/s`, `50GB/day`, `100B` and `30s`."""

from __future__ import annotations

import re
from collections.abc import Callable

from geo_diloco.errors import ConfigError

_RATE = re.compile(r"\s*([0-9]{1,12}(?:\.[0-9]{1,6})?)\s*([kKmMgG]?)([bB]it(?:/s)?|bps|B/s)\s*")
_AMOUNT = re.compile(r"\s*([0-9]{1,12}(?:\.[0-9]{1,6})?)\s*([kKmMgGtT]?)B\s*/\s*day\s*")
_SIZE = re.compile(r"\s*([0-9]{1,15}(?:\.[0-9]{1,6})?)\s*(?:([kKmMgGtT])(i?))?B\s*")
_DURATION = re.compile(r"\s*([0-9]{1,9}(?:\.[0-9]{1,20})?)\s*(s|m|min|h|d|)\s*")
_COUNT = re.compile(r"\s*([0-9]{1,16}(?:\.[0-9]{1,6})?(?:[eE][0-9]{1,2})?)\s*([kKmMbBgGtT]?)\s*")
_SECONDS = {"": 1, "s": 1, "m": 60, "min": 60, "h": 3600, "d": 86400}
_FACTORS = {"": 1, "k": 10**3, "m": 10**6, "g": 10**9, "t": 10**12}
TOKENS_MAX = 10**14
RATE_MIN = 8_000
"""The lowest rate limit, in bytes per second. A slower transfer would look stalled."""
RATE_FORM = "a rate of at least 64kbit, such as 10mbit or 1.2MB/s"
AMOUNT_FORM = "an amount a day, such as 50GB/day"


def bytes_per_s(text: str) -> int:
    """Parse a rate such as `10mbit`, `10Mbps` or `1.2MB/s` into bytes per second. Raises ValueError.

    k, M and G are powers of 1000. `Mb/s` is refused, because it could mean bits or bytes.
    """
    match = _RATE.fullmatch(text)
    if match is None:
        raise ValueError(f"{text[:40]!r} is not {RATE_FORM}")
    rate = int(float(match[1]) * _FACTORS[match[2].lower()] / (1 if match[3] == "B/s" else 8))
    if rate < RATE_MIN:
        raise ValueError(f"{text[:40]!r} is too slow; expected {RATE_FORM}")
    return rate


def bytes_per_day(text: str) -> int:
    """Parse a daily quota such as `50GB/day` into bytes. Raises ValueError."""
    match = _AMOUNT.fullmatch(text)
    amount = 0 if match is None else int(float(match[1]) * _FACTORS[match[2].lower()])
    if amount == 0:
        raise ValueError(f"{text[:40]!r} is not {AMOUNT_FORM}")
    return amount


def num_bytes(text: str) -> int:
    """Parse a size such as `500MB` or `8GiB`. Raises ValueError."""
    # pydantic's ByteSize ignores what it cannot read, so "1,5GB" would be one byte. It also takes "Mb" for megabytes.
    if match := _SIZE.fullmatch(text):
        prefix = (match[2] or "").lower()
        if size := int(float(match[1]) * (1 << 10 * " kmgt".index(prefix) if match[3] else _FACTORS[prefix])):
            return size
    raise ValueError(f"{text[:40]!r} is not a size such as 500MB")


def num_tokens(text: str) -> int:
    """Parse a count such as `500k`, `1.5B`, `2e9` or `1_000_000`. B is a billion. Raises ValueError."""
    match = _COUNT.fullmatch(text.replace("_", ""))
    count = 0 if match is None else round(float(match[1]) * _FACTORS[match[2].lower().replace("b", "g")])
    if not 1 <= count <= TOKENS_MAX:
        raise ValueError(f"{text[:40]!r} is not a number of tokens from 1 to 100T, such as 500k, 20M or 100B")
    return count


def tokens_text(count: float) -> str:
    """Return three digits of a count, in a form that `num_tokens` reads."""
    units = {"T": 10**12, "B": 10**9, "M": 10**6, "k": 10**3}
    count = float(f"{count:.3g}")  # 999.7M is 1B
    unit = next((name for name, size in units.items() if count >= size), "")
    return f"{float(f'{count / units.get(unit, 1):.3g}'):g}{unit}"


def num_seconds(text: str) -> float:
    """Parse a duration such as `30s` or `2m`. A bare number is in seconds. Raises ValueError."""
    match = _DURATION.fullmatch(text)
    if match is None:
        raise ValueError(f"{text[:40]!r} is not a duration such as 30s")
    return float(match[1]) * _SECONDS[match[2]]


def parse_flag(flag: str, text: str, parse: Callable[[str], int]) -> int:
    """Parse a flag's value with one of this module's functions. Raises ConfigError, which names the flag."""
    try:
        return parse(text)
    except ValueError as error:
        raise ConfigError(f"{flag}: {error}") from error
