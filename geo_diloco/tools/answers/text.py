"""Find the plain text or the token files on which `evaluate` measures a loss."""

from __future__ import annotations

from functools import partial

from geo_diloco.data.sources import Location, discover
from geo_diloco.errors import DataError
from geo_diloco.learner.evaluation.text import TextFiles
from geo_diloco.manifest import ChatSpec, DataSpec, RowSpec
from geo_diloco.planning.data_keys import source_path, with_line_breaks
from geo_diloco.planning.request import RunRequest


def find_text(source: str, flags: RunRequest) -> TextFiles | None:
    """Return None if the source has conversations. Raises DataError."""
    location = Location(source_path(source))
    rows = () if flags.text is None else (RowSpec(text=with_line_breaks(flags.text)),)
    spec = DataSpec(
        source=location.source,
        chat=None if rows else ChatSpec(),
        rows=rows,
        keep_rows=tuple(flags.keep_rows or ()) or None,
        encoding=flags.encoding,
        token_dtype=flags.token_dtype,
    )
    text = TextFiles(location, partial(discover, location, spec), special_tokens=flags.special_tokens)
    if any(each.has_loss_mask for each in text.files):
        raise DataError(
            f"{location.source}: has a loss mask, which `evaluate` does not apply",
            remedy="give the conversations as text, or the ids without their mask",
        )
    return None if text.is_chat else text
