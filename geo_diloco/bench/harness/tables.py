"""Format benchmark results as plain text."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from geo_diloco.common.observability import aligned_lines


def format_table(rows: Sequence[Mapping[str, Any]], headings: Mapping[str, str], *, floats: str = ".4g") -> str:
    """Return a right-aligned table with one column for each key of `headings`."""
    lines = [list(headings.values())]
    lines += [[format(v, floats) if isinstance(v := row[key], float) else str(v) for key in headings] for row in rows]
    return "\n".join(aligned_lines(lines, str.rjust))
