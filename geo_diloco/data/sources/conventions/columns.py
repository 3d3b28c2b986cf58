"""Choose the columns of a table by their names and sizes."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

from geo_diloco.data.sources import fields
from geo_diloco.data.sources.context import Context
from geo_diloco.data.sources.conventions import instructions
from geo_diloco.data.sources.conventions.instructions import Columns
from geo_diloco.data.sources.files import DataFile
from geo_diloco.data.sources.rows.columns import OPTIONAL_NAMES
from geo_diloco.data.sources.rows.messages import is_blank, is_conversation, key_of
from geo_diloco.data.sources.rows.paths import first_key, leaves, lookup
from geo_diloco.manifest import DataSpec

TEXT_FRACTION_MIN = 0.2
"""The smallest fraction of the rows' text that a column needs to be guessed as the text column."""
_DERIVED_NAME = re.compile(r"(.*[_.])?(html|xml|markup|wikitext|embeddings?|vectors?)([_.].*)?")


def names_instructions(spec: DataSpec, names: Sequence[str]) -> bool:
    """Whether these column names suggest instruction data."""
    given = (spec.messages_field, spec.prompt_field, spec.answer_field)
    known = {*instructions.MESSAGES_NAMES, *(key_of(each) for each in given if each)}
    return instructions.usual_pair(names) is not None or not known.isdisjoint(map(key_of, names))


def choose_columns(
    context: Context,
    file: DataFile,
    kinds: Mapping[str, fields.Kind],
    sample: Callable[[], list[Any]],
    find: Callable[[DataSpec, list[Any]], Columns | None],
) -> Columns | str:
    """Return the columns of instruction data that `find` gives, or else the text's. A plain column is only its name."""
    spec, wanted = context.spec, context.spec.text_field
    is_named = bool(spec.messages_field or spec.prompt_field or spec.answer_field)
    top = first_key(kinds, wanted)
    if not is_named and (wanted != DataSpec.text_field or (top is not None and spec.chat is None)):
        if wanted == DataSpec.text_field and names_instructions(spec, list(kinds)) and kinds[top or ""] == "text":
            context.notes.add(file.path, "reading 'text' alone; add [data.chat] to the manifest to train on answers")
        return _with_text(context, file, kinds, sample, wanted)
    if (found := find(spec, sample())) is not None:
        if found.prompt is not None and not is_named:
            _check_pair(found, sample())
        return found
    if top is not None and kinds[top] in ("tokens", "null"):
        return _with_text(context, file, kinds, sample, wanted)
    path = _guess_text(kinds, sample())
    if path != wanted:
        context.notes.add(file.path, f"no column {wanted!r}, reading {path!r}; set data.text_field to choose another")
    return path if kinds.get(path) == "text" else Columns(text=path)


def _with_text(
    context: Context, file: DataFile, kinds: Mapping[str, fields.Kind], sample: Callable[[], list[Any]], wanted: str
) -> Columns | str:
    top = first_key(kinds, wanted)
    if top is not None and (key_of(top) != key_of(wanted) or kinds[top] in ("other", "chat")):
        values = [value for row in sample() if not is_blank(value := lookup(row, wanted))]
        if values and is_conversation(values[0]):
            return Columns(messages=wanted)
        if values and file.format != "csv" and (_text_of(values[0]) or fields.kind_of(values[0]) == "tokens"):
            return Columns(text=wanted)
    if top is None or key_of(top) != key_of(wanted):
        kinds = {**kinds, **{path: "other" for path in leaves(sample()) if path not in kinds and path != wanted}}
    return fields.choose_field(context, file, kinds)


def _text_of(value: Any) -> str:
    if isinstance(value, list) and all(each is None or isinstance(each, str) for each in value):
        return "\n".join(filter(None, value))
    return value if isinstance(value, str) else ""


def _guess_text(kinds: Mapping[str, fields.Kind], rows: list[Any]) -> str:
    """Return the one path that can hold the documents. Raises NoTextError."""
    values = leaves(rows)
    texts = [path for path in values if _may_be_text(kinds, path, list(map(_text_of, values[path])))]
    texts += [name for name, kind in kinds.items() if kind == "text" and name not in texts]
    content = [path for path in values if not (fields.is_metadata_name(path) or _DERIVED_NAME.fullmatch(key_of(path)))]
    plausible = [path for path in texts if not fields.is_metadata_name(path)]
    named = [path for path in texts if fields.is_text_name(path.rpartition(".")[2], "text")]
    exact = [path for path in named if key_of(path) == "text"]

    def flaw(path: str) -> str:
        """Return why a column is unlikely to be the text, or "". A clearly named one is compared with fewer rivals."""
        wordy = [each for each in content if each in texts or isinstance(values[each][0], list)]
        rivals = named if path in exact else [each for each in wordy if each in texts or path not in named]
        share = _size(values, [path]) / max(1, _size(values, {path, *rivals}))
        if share < TEXT_FRACTION_MIN and path in values:
            return f"has only {share:.0%} of the text"
        is_constant = _is_constant(values.get(path, []))
        return "is the same in every row" if is_constant and not all(_is_constant(values[n]) for n in wordy) else ""

    found = exact or [path for path in named if path in kinds] or named
    found = found or [path for path in plausible if not flaw(path)] or plausible
    if len(found) == 1 and not flaw(found[0]):
        return found[0]
    names = ", ".join(repr(name[:40]) for name in list(dict.fromkeys([*kinds, *texts]))[:20])
    problem = f"column {found[0]!r} {flaw(found[0])}" if len(found) == 1 else "no column 'text'"
    if "text" in map(key_of, kinds) and not exact:
        problem = "column 'text' does not hold text"
    raise fields.NoTextError(
        f"{problem} (found: {names}); set data.text_field to the one that holds the text, or data.prompt_field and "
        "data.answer_field for instruction data"
    )


def _may_be_text(kinds: Mapping[str, fields.Kind], path: str, values: list[str]) -> bool:
    """Return whether a column can be text. In a CSV file, numbers and dates are strings too."""
    has_words = any(re.search(r"[^\W\d_]{2}\W+\w|[^\x00-\x7f]", each) for each in values)
    return has_words or (any(values) and kinds.get(path, "text") == "text")


def _size(values: Mapping[str, list[Any]], paths: Iterable[str]) -> int:
    return sum(len(_text_of(each) or str(each)) for path in paths for each in values.get(path, ()))


def _is_constant(values: list[Any]) -> bool:
    return len(values) > 1 and all(each == values[0] for each in values)


def _check_pair(columns: Columns, rows: list[Any]) -> None:
    """Refuse a prompt and answer that depend on a column which would not be read, such as an article."""
    values = leaves(rows)
    used = [path for path in values if _is_read(columns, path.partition(".")[0])]
    prompts = [path for path in used if path.partition(".")[0] != columns.answer]
    for path in (each for each in values if each not in used):
        if fields.is_metadata_name(path) or not _text_of(values[path][0]) or _is_constant(values[path]):
            continue
        if all(_is_constant(values[each]) for each in prompts):
            problem = "is the same in every row"
        elif fields.is_text_name(path, "text") and _size(values, used) < TEXT_FRACTION_MIN * _size(
            values, [*used, path]
        ):
            problem = "and its answer are a small part of the rows"
        else:
            continue
        raise fields.NoTextError(
            f"the prompt {columns.prompt!r} {problem}, and {path!r} would not be read; rename that column to "
            "'context' to add it to the prompt, or choose with data.prompt_field or data.text_field"
        )


def _is_read(columns: Columns, name: str) -> bool:
    paths = (columns.prompt, columns.answer, columns.reasoning, columns.context, *columns.options)
    return key_of(name) in OPTIONAL_NAMES or any(first_key([name], path) == name for path in paths if path)
