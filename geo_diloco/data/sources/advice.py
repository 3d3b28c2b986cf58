"""Other ways to read a source, which `init` tries out and offers to its user."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from geo_diloco.errors import DataError
from geo_diloco.manifest import DoubtKind

LEFT_OUT_SHARE_MAX = 0.05
"""Leaving out this part of a source is doubted."""


class Alternative(NamedTuple):
    purpose: str
    """Completes "To ...", as in "train on the first answer"."""
    options: Mapping[str, Any]
    """Options of `init`, by their names in Python. `glob` narrows a folder of `--data` to one source a pattern."""


class Doubt(NamedTuple):
    """A way of reading that works, but probably not as the user means it."""

    problem: str
    alternatives: Sequence[Alternative]
    path: str = ""
    """The file of a source that it concerns."""
    kind: DoubtKind | None = None
    """Its name in `data.accept`, if `start` and `join` raise it too."""
    needs_answer: bool = True
    """False if it only states a limit."""


class DataRefusal(DataError):
    """Data that can't be read with the present settings."""

    def __init__(self, problem: str, *, remedy: str = "", alternatives: Sequence[Alternative] = ()) -> None:
        super().__init__(problem, remedy=remedy)
        self.alternatives = alternatives


class RowSample(NamedTuple):
    """The first rows of a file."""

    rows: list[Any]
    under: str | None = None
    """The key of the list that holds them, if the file is one JSON object."""


@dataclass
class DataAdvice:
    """Collects what `init` needs to advise its user, and what `start` and `join` refuse."""

    is_init: bool = True
    """`init` also completes the descriptions that it will write down."""
    allows_chats: bool = False
    """Outside `init`, whether the source could be chats, and nobody has called it plain text."""
    wants_sample: bool = False
    """Whether a sample of a large source's text files will do. Checking each file takes most of a listing's time."""
    doubts: list[Doubt] = field(default_factory=list)
    sample: RowSample = field(default_factory=lambda: RowSample([]))
    """From the table that was opened last."""
    names: dict[str, str] = field(default_factory=dict)
    """The names of speakers whom a log gives only by their ids."""
    messages: list[dict[str, Any]] = field(default_factory=list)
    """Rows that name a speaker, from all files of the source that was opened last."""
