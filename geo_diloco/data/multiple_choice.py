"""Read files of multiple-choice questions, with the prompts that `lm_eval` gives such rows."""

from __future__ import annotations

import csv
import json
import random
import re
from collections.abc import Callable, Generator, Iterator
from contextlib import closing
from dataclasses import replace
from itertools import islice
from pathlib import Path
from typing import Any, NamedTuple

from geo_diloco.data.sources.rows import choices
from geo_diloco.data.sources.rows.messages import by_key, first_of, is_blank, key_of, parse_nested, to_text
from geo_diloco.data.sources.streams import FormatError
from geo_diloco.errors import DataError
from geo_diloco.manifest import EvalSpec, RunManifest

_ASSET_FOLDER = "choices/"
_QUESTION_NAMES = ("question", "goal")
_BEGINNING_NAMES = ("query", "prompt", "ctx", "question_stem")
"""These fields are continued as they are."""
_CONTEXT_NAMES = ("context", "passage")
_ANSWER_NAMES = (*choices.ANSWER_NAMES, "answer", "target")
_HELLASWAG_NAMES = {"activity_label", "ctx_a", "ctx_b", "endings"}
_SAMPLE_ROWS = 100
_FILE_BYTES_MAX = 256 << 20
_REMEDY = (
    "give a local JSON Lines, JSON, CSV or Parquet file with rows such as "
    '{"question": "What grows on trees?", "choices": ["nails", "pears"], "answer": 1}'
)


class ChoiceQuestion(NamedTuple):
    prompt: str
    choices: list[str]
    """Each is scored as the prompt's continuation, after a space."""
    answer: int
    """The place of the right choice."""
    row: int = 0


class _ChoiceFields(NamedTuple):
    options: tuple[str, ...]
    answer: str


def has_choices(path: Path) -> bool:
    """Return whether the first rows of a file have questions, choices and answers."""
    try:
        with closing(_rows(path)) as rows:
            return _find_fields(list(islice(rows, _SAMPLE_ROWS))) is not None
    except DataError:
        return False


def read_questions(path: Path) -> list[ChoiceQuestion]:
    """Return the rows that have a right answer. Raises DataError."""
    rows = list(_rows(path))
    fields = _find_fields(rows[:_SAMPLE_ROWS])
    if fields is None:
        raise DataError(f"{path}: found no multiple-choice questions with answers", remedy=_REMEDY)
    first = choices.first_number(fields.options, fields.answer, rows)
    questions = []
    for number, row in enumerate(rows, 1):
        try:
            if _is_answered(row, fields.answer):
                questions.append(_question(row, fields, first)._replace(row=number))
        except FormatError as error:
            raise DataError(f"{path}: row {number:,} {error.problem}", remedy=error.remedy) from error
    return questions


def named_questions(spec: EvalSpec) -> dict[str, list[ChoiceQuestion]]:
    """Read the files of a manifest that is not founded yet. Files of one name are told apart by their folders."""
    paths = [Path(each).expanduser().absolute() for each in spec.choices]
    stems = [each.stem.casefold() for each in paths]
    named = {}
    for path in paths:
        name = path.stem if stems.count(path.stem.casefold()) == 1 else f"{path.parent.name}-{path.stem}"
        name = re.sub(r"[^a-z0-9_]+", "-", name.lower())[-40:].strip("-")
        if not name or name in named:
            raise DataError(f"{path}: its scores need a name of their own, in ASCII letters", remedy="rename the file")
        named[name] = read_questions(path)
    return named


def store_questions(manifest: RunManifest, assets: Path, note: Callable[[str], None]) -> RunManifest:
    """Write the questions as assets, and return the manifest without the owner's paths. Raises DataError."""
    spec = manifest.evaluation
    for name, questions in named_questions(spec).items():
        if len(questions) > spec.questions:
            note(f"{name}: the run scores {spec.questions:,} of {len(questions):,} questions (evaluation.questions)")
            questions = random.Random(0).sample(questions, spec.questions)
        lines = []
        for each in questions:
            table = {"text": each.choices, "label": list(map(str, range(len(each.choices))))}
            lines.append(json.dumps({"query": each.prompt, "choices": table, "answer": each.answer}) + "\n")
        (assets / _ASSET_FOLDER).mkdir(exist_ok=True)
        (assets / f"{_ASSET_FOLDER}{name}.jsonl").write_bytes("".join(lines).encode())
    return replace(manifest, evaluation=replace(spec, choices=()))


def question_assets(manifest: RunManifest) -> dict[str, str]:
    """Return the names of a founded run's files of questions, and their paths among its assets."""
    return {Path(each.name).stem: each.name for each in manifest.assets if each.name.startswith(_ASSET_FOLDER)}


def _rows(path: Path) -> Generator[dict[str, Any]]:
    try:
        for row in _values(path):
            if not isinstance(row, dict):
                raise ValueError("a row has no named fields")
            yield {str(name): value for name, value in row.items()}
    except (OSError, ValueError, RecursionError, csv.Error) as error:
        raise DataError(f"{path} can't be read ({error})", remedy=_REMEDY) from error


def _values(path: Path) -> Iterator[Any]:
    suffix = path.suffix.lower()
    if path.stat().st_size > _FILE_BYTES_MAX:
        raise ValueError(f"it is larger than {_FILE_BYTES_MAX >> 20} MiB")
    if suffix == ".parquet":
        from pyarrow.parquet import ParquetFile

        with ParquetFile(path) as table:
            yield from (row for batch in table.iter_batches(_SAMPLE_ROWS) for row in batch.to_pylist())
        return
    if suffix not in (".jsonl", ".json", ".csv", ".tsv"):
        raise ValueError("its suffix is unknown")
    with path.open(encoding="utf-8-sig", newline="") as file:
        if suffix in (".csv", ".tsv"):
            yield from csv.DictReader(file, delimiter="," if suffix == ".csv" else "\t")
            return
        is_array = file.read(256).lstrip().startswith("[")
        file.seek(0)
        yield from json.load(file) if is_array else map(json.loads, filter(str.strip, file))


def _find_fields(rows: list[dict[str, Any]]) -> _ChoiceFields | None:
    names = {key_of(name): name for row in rows for name in row}
    options = choices.option_columns(list(names.values()), rows)
    answer = first_of(names, _ANSWER_NAMES)
    if options is None or answer is None or not any(_prompt(row) and _is_answered(row, answer) for row in rows):
        return None
    return _ChoiceFields(options, answer)


def _is_answered(row: dict[str, Any], name: str) -> bool:
    """Published test splits hide their answers as blanks or as -1."""
    return not is_blank(row.get(name)) and row[name] != -1


def _prompt(row: dict[str, Any]) -> str:
    if row.keys() >= _HELLASWAG_NAMES:
        return _without_markup(f"{row['activity_label']}: {row['ctx_a']} {str(row['ctx_b']).capitalize()}")
    values = {key: value for key, value in by_key(row).items() if isinstance(value, str) and value.strip()}
    question = first_of(values, _QUESTION_NAMES)
    prompt = f"Question: {question}\nAnswer:" if question else first_of(values, _BEGINNING_NAMES)
    context = first_of(values, _CONTEXT_NAMES)
    return f"{context}\n{prompt}" if context and prompt else prompt or ""


def _without_markup(text: str) -> str:
    """HellaSwag's rows from WikiHow have tags in brackets."""
    text = text.strip().replace(" [title]", ". ")
    return re.sub(r"\[.*?\]", "", text).replace("  ", " ")


def _question(row: dict[str, Any], fields: _ChoiceFields, first: int | None) -> ChoiceQuestion:
    options = choices.options_of(row, fields.options)
    listed = parse_nested(row.get(fields.options[0]))
    written: Any = listed.get("text") if isinstance(listed, dict) else listed
    is_plain = len(fields.options) == 1 and isinstance(written, list) and all(isinstance(each, str) for each in written)
    texts: list[str] = written if is_plain else [each.text for each in options]  # `options` are stripped
    if row.keys() >= _HELLASWAG_NAMES:
        texts = list(map(_without_markup, texts))
    kept = [place for place, text in enumerate(texts) if text.strip()]
    prompt = _prompt(row)
    if not prompt or len(kept) < 2:
        raise FormatError("lacks a question, or has fewer than two choices", remedy="correct or remove it")
    answer = row[fields.answer]
    labels = [each.label for each in options]
    if isinstance(listed, dict) and to_text(answer) in labels:  # ARC has numbers as labels, and as choices
        chosen = str(options[labels.index(to_text(answer))])
    elif first is None and answer in texts and answer not in labels:
        chosen = str(options[texts.index(answer)])
    else:
        chosen = choices.answer_text(options, answer, first)
    offered = [str(options[place]) for place in kept]
    if chosen not in offered:
        raise FormatError(
            f"has the answer {to_text(answer)[:80]!r}, which is none of its choices",
            remedy="write the answer as one choice's number, letter or text",
        )
    return ChoiceQuestion(prompt, [texts[place] for place in kept], offered.index(chosen))
