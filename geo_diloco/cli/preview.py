"""`geo-diloco preview`: shows a manifest's data as the model will see it."""

from __future__ import annotations

import json
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from geo_diloco.cli.data_text import LEGEND, example_text, source_lines
from geo_diloco.cli.options import answer, say
from geo_diloco.errors import DataError

if TYPE_CHECKING:
    from geo_diloco.planning.recipes.inspection import Inspection

EXAMPLES = 3
SAMPLE_BYTES = 4 << 20


def preview(
    manifest: Annotated[Path, typer.Argument(help="The manifest that `init` wrote.")],
    as_json: Annotated[
        bool, typer.Option("--json", help="Print each sequence of one epoch, then the held-out ones, as a JSON line.")
    ] = False,
) -> None:
    """Show a manifest's examples as the model sees them, and count its rows and tokens.

    The part that the loss covers is marked. Counts of a large corpus are estimated from a sample.
    """
    from geo_diloco.config import load_manifest
    from geo_diloco.models.pretrained import resolve_manifest
    from geo_diloco.planning.recipes.inspection import inspect

    def note(text: str) -> None:
        say(f"note: {text}", err=True)

    loaded = load_manifest(manifest)
    if loaded.data.own == "script":
        raise DataError(f"{manifest}: has no data to show, as the learners' script loads it; print a batch there")
    if loaded.data.source == "stdlib" and not loaded.data.mix:
        raise DataError(f"{manifest}: trains on the built-in corpus, Python's own source; set data.source to yours")
    budget = 0 if as_json else SAMPLE_BYTES  # the sample sets the chunks, so --json takes the same one as `start`
    with inspect(resolve_manifest(loaded, note), note, budget=budget) as found:
        for source in found.sources:
            source.survey.check_usable(source.name, found.manifest.data.sequence_length)
        if as_json:
            _print_sequences(found)
        else:
            answer("\n".join(_lines(found)))


def _print_sequences(found: Inspection) -> None:
    from geo_diloco.data.chat.batch import row_inputs

    for is_heldout, row in found.sequences():
        line = row_inputs(row, found.manifest.data) | {"split": "heldout" if is_heldout else "train"}
        if not answer(json.dumps(line, separators=(",", ":"))):
            return


def _lines(found: Inspection) -> list[str]:
    from geo_diloco.common.observability import printable
    from geo_diloco.planning.recipes.inspection import epoch_tokens
    from geo_diloco.planning.recipes.manifest_text import epochs_text

    manifest, spec, lines = found.manifest, found.manifest.data, []
    for source in found.sources:
        for number, example in enumerate(found.examples(source, EXAMPLES, manifest), 1):
            lines += [f"{printable(source.name)}, example {number}, {LEGEND}:", example_text(example, 2000), ""]
    epoch = epoch_tokens(spec, found.sources)
    lines += source_lines(manifest, found.sources)
    lines.append(f"an epoch: about {epoch // spec.sequence_length:,} sequences of {spec.sequence_length:,} tokens")
    if manifest.stop.tokens:
        lines.append(
            f"the run stops after {manifest.stop.tokens:,} tokens, {epochs_text(manifest.stop.tokens / epoch)}"
        )
    return lines
