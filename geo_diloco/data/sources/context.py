"""The settings and collectors that the steps of one discovery share."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

from geo_diloco.data.sources.advice import DataAdvice
from geo_diloco.data.sources.files import Notes
from geo_diloco.data.sources.streams import Opener
from geo_diloco.manifest import DataSpec

Released = Literal["0.1", "0.3", "0.6"]
"""The first release with the rules that a stored run follows, if it states no description of its rows."""


@dataclass(frozen=True)
class Context:
    """What a probe needs besides the file."""

    opener: Opener
    spec: DataSpec
    vocabulary: int | None
    notes: Notes
    released: Released | None = None
    advice: DataAdvice | None = None
    """Given by `init`, which also completes the descriptions that it will write down."""

    @property
    def legacy(self) -> bool:
        """Whether files and columns are chosen as releases before 0.3.0 did."""
        return self.released == "0.1"

    @property
    def accounts(self) -> bool:
        """Whether the released code uses, names or refuses every field of a row, as it did from 0.6.0 on."""
        return self.released == "0.6"
