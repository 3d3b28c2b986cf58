"""Format benchmark results as plain text."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any


def format_table(rows: Sequence[Mapping[str, Any]], headings: Mapping[str, str], *, floats: str = ".4g") -> str:
    """Return a right-aligned table with one column for each key of `headings`."""
    lines = [list(headings.values())]
    lines += [[format(v, floats) if isinstance(v := row[key], float) else str(v) for key in headings] for row in rows]
    widths = [max(map(len, column)) for column in zip(*lines, strict=True)]
    cells = ([cell.rjust(width) for cell, width in zip(line, widths, strict=True)] for line in lines)
    return "\n".join(map("  ".join, cells))
