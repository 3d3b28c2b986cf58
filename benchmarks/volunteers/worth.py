"""Say how many machines a fleet was worth, by the stored losses of one machine."""

from __future__ import annotations

import json
import math
from collections import defaultdict
from itertools import pairwise
from pathlib import Path
from typing import Any

ALONE_RESULTS = Path(__file__).with_name("alone.jsonl")


def losses_alone(job: str, *, rate: float | None = None) -> dict[int, float]:
    """Return one machine's loss after each budget: at that factor on the default rate, or else at its best one."""
    rows: list[dict[str, Any]] = list(map(json.loads, ALONE_RESULTS.read_text().splitlines()))
    losses: dict[int, float] = defaultdict(lambda: math.inf)
    for row in rows:
        if row["job"] == job and rate in (None, row["rate"]):
            losses[row["tokens"]] = min(losses[row["tokens"]], row["loss"])
    return dict(losses)


def worth_of(loss: float, alone: dict[int, float], machine_tokens: float) -> float | str:
    """Return the tokens that one machine needs for a loss, over those that it would train in the fleet's time.

    They are interpolated in their logarithm. Beyond the measured budgets, the result is a bound such as "over 3.9".
    """
    if not alone:
        return "unknown"
    for (few, high), (many, low) in pairwise(sorted(alone.items())):
        if low <= loss < high:
            return round(float(few * (many / few) ** ((high - loss) / (high - low))) / machine_tokens, 2)
    if loss < alone[max(alone)]:
        return f"over {max(alone) / machine_tokens:.2f}"
    return f"under {min(alone) / machine_tokens:.2f}"
