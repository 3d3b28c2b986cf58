"""Describe a corpus and show its examples, for `init` and `preview`."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

import typer

if TYPE_CHECKING:
    from geo_diloco.manifest import RunManifest
    from geo_diloco.planning.recipes.inspection import SampledSource, Segments

OPENS, CLOSES = "[[", "]]"
LEGEND = f"as the model sees it; the loss covers what is in {OPENS} {CLOSES}"
_OMITTED_MIN = 100


def example_text(segments: Segments, limit: int) -> str:
    """Format a training example for display, with brackets around the parts that the loss covers.

    A part with many more than `limit` characters is shortened in the middle.
    """
    from geo_diloco.common.observability import printable

    pieces = []
    for text, is_trained in segments:
        if len(text) > limit + _OMITTED_MIN:
            text = f"{text[: limit // 2]} [... {len(text) - limit:,} more characters ...] {text[-limit // 2 :]}"
        text = "\n  ".join(printable(line.expandtabs(4)) for line in text.replace("\r\n", "\n").split("\n"))
        pieces.append(typer.style(OPENS + text + CLOSES, fg="green") if is_trained else text)
    return ("  " + "".join(pieces)).rstrip()


def source_lines(manifest: RunManifest, sources: Sequence[SampledSource]) -> list[str]:
    """Return lines that describe each data source: its rows, tokens and epochs, and any truncated or skipped rows."""
    from geo_diloco.common.observability import printable

    spec, lines = manifest.data, []
    for source, weight in zip(sources, spec.weights(), strict=True):
        found, length = source.survey, spec.sequence_length
        about = "" if found.is_exact else "about "
        text = f"{printable(source.name)}: {_rows_text(source)}, {about}{found.tokens:,} tokens"
        if source.files.is_chat:
            text += f", of which {found.trained_share:.0%} are trained on"
        if spec.mix:
            epochs = manifest.stop.tokens * weight / (source.sequences(spec) * length)
            text += f"; weight {weight:.0%}" + (f", read {epochs:.2f} times" if epochs else "")
        losses = found.loss_lines(length)
        if not source.files.is_chat:
            losses.insert(0, f"the text is joined, and cut into sequences of {length:,} tokens")
        elif not losses:
            losses = ["no row is cut or skipped" + ("" if found.is_exact else " in the sample")]
        lines += [text, *(f"  {line}" for line in losses)]
    return lines


def _rows_text(source: SampledSource) -> str:
    """Count a source's rows. A text file is one document, whose end a sample may miss, so those are not estimated."""
    files, found = source.files, source.survey
    if all(each.format == "tokens" for each in files.train):
        return f"{len(files.train):,} token file{'s' * (len(files.train) != 1)}"
    if not found.is_exact and any(each.has_long_rows for each in files.train):
        return "long documents"
    if not found.is_exact and all(each.format == "text" for each in files.train):
        count, about = sum(each.extent > 0 for each in files.train), ""
    else:
        count, about = max(1, found.rows), "" if found.is_exact else "about "
    return f"{about}{count:,} {'conversation' if files.is_chat else 'document'}{'s' * (count != 1)}"
