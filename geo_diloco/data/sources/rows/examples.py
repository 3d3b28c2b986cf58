"""Turn one row into its records."""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator
from itertools import groupby
from operator import attrgetter
from typing import Any

from geo_diloco.data.sources.advice import Alternative
from geo_diloco.data.sources.fields import is_metadata_name, record_of
from geo_diloco.data.sources.files import RECORD_BYTES_MAX, Conversation, CorpusRecord, RowReading
from geo_diloco.data.sources.rows import filters
from geo_diloco.data.sources.rows.columns import MEDIA_NAMES, OPTIONAL_NAMES, ColumnReader
from geo_diloco.data.sources.rows.conversations import DISCORD_NOTICE, Said, conversations, fields_among, placed
from geo_diloco.data.sources.rows.messages import Message, is_blank, key_of, with_calls_joined
from geo_diloco.data.sources.rows.paths import first_key
from geo_diloco.data.sources.rows.scopes import LOWEST, Each, Scope, keys_of, text_of, with_best
from geo_diloco.data.sources.rows.tokens import check_all_trained, document_of, tokenised_example, trained_tokens
from geo_diloco.data.sources.streams import FormatError
from geo_diloco.manifest import RowSpec
from geo_diloco.manifest.templates import parse_template

EXAMPLES_MAX = 1_000_000
"""The most examples of one row. Together, they may have `RECORD_BYTES_MAX`."""
DIALOGUE_TURNS_MAX = 32
"""A longer chat log becomes one example for each answer, so that none is cut."""
EMPTY = CorpusRecord("", True)
_ENCODER = json.JSONEncoder(ensure_ascii=False, separators=(",", ":"), default=str)


class _Template:
    def __init__(self, source: str | None) -> None:
        texts, paths = parse_template(source or "")
        self._first = texts[0]
        self._pieces = [(keys_of(path), text) for path, text in zip(paths, texts[1:], strict=True)]

    def render(self, scope: Scope) -> str:
        """Return the text, or "" if the template has fields and all of them are blank."""
        text = self._first
        has_content = not self._pieces
        for keys, following in self._pieces:
            value = text_of(scope.find(keys))
            has_content = has_content or not is_blank(value)
            text += value + following
            if len(text) > RECORD_BYTES_MAX:
                raise _too_large()
        return text if has_content else ""


def required_paths(rows: RowSpec) -> list[str]:
    """Return the fields that a file must have to be read in this way."""
    templates = (rows.system, rows.prompt, rows.answer, rows.text)
    paths = [path for each in templates for path in parse_template(each or "").paths]
    paths += [rows.text_field or "", rows.messages_field or "", rows.prompt_field or "", rows.answer_field or ""]
    paths += [*rows.option_fields, filters.path_of(rows.answer_if or "")]
    return list(dict.fromkeys(filter(None, paths)))


def used_columns(reading: RowReading, names: Iterable[str]) -> list[str]:
    """Return the columns of a table that its records may depend on."""
    rows = reading.rows
    names = list(names)
    paths = [*required_paths(rows), *(rows.each or "").split(","), (rows.best or "").removeprefix(LOWEST)]
    paths += [*map(filters.path_of, reading.keep), *dict(reading.marks)]
    used = {first_key(names, path.strip(" .")) for path in paths if path}
    used |= {*rows.context_fields, rows.system_field, rows.history_field, rows.tools_field, rows.reasoning_field}
    if reading.tokens is not None:
        used |= {reading.tokens.mask, *(reading.tokens.loss or ())}
    if reading.pause_s is not None:
        used |= {name for group in fields_among(tuple(names)) for name in group}
    has_columns = rows.messages_field is not None or rows.prompt_field is not None
    uses_all = rows.messages_field == "" or (rows.best is not None and "." not in rows.best)
    optional = OPTIONAL_NAMES if reading.is_lenient else MEDIA_NAMES
    return [name for name in names if uses_all or name in used or (has_columns and key_of(name) in optional)]


class RowReader:
    """Reads the rows of one file. Methods raise FormatError without a position."""

    def __init__(self, reading: RowReading) -> None:
        self._reading = reading
        self._rows = rows = reading.rows
        self._each = Each(rows.each) if rows.each else None
        self._system = _Template(rows.system)
        self._prompt = _Template(rows.prompt)
        self._answer = _Template(rows.answer)
        self._text = _Template(rows.text)
        self._columns = ColumnReader(reading)

    def records(self, row: Any) -> list[CorpusRecord]:
        """Return at least one record. An empty one stands for an example that is blank or not kept."""
        if self._reading.ignored:
            row = filters.without_paths(row, self._reading.ignored)
        if self._rows.drop_nulls:
            row = filters.without_nulls(row)
        if self._each is None:
            return [self._record(Scope((row,)))]
        records = []
        size = 0
        for record in (each for group in self.groups(row) for each in self._records_of(group)):
            records.append(record)
            size += len(record.content)
            if size > RECORD_BYTES_MAX or len(records) > EXAMPLES_MAX:
                raise _too_large()
        return records or [EMPTY]

    def groups(self, row: Any) -> Iterable[list[Scope]]:
        """Return the row's scopes, grouped by the list that their items are in."""
        return [[Scope((row,))]] if self._each is None else self._each.groups((row,))

    def _records_of(self, group: list[Scope]) -> Iterable[CorpusRecord]:
        return map(self._record, group) if self._rows.answer_if is None else self._listed_log(group)

    def _record(self, scope: Scope) -> CorpusRecord:
        rows = self._rows
        if rows.best is not None:
            if (rated := with_best(scope, rows.best)) is None:
                return EMPTY
            scope = rated
        if not self.is_kept(scope):
            return EMPTY
        if rows.text is not None:
            return self._document(self._text.render(scope))
        if rows.prompt is not None:
            question = {"role": "user", "content": self._prompt.render(scope)}
            answer = {"role": "assistant", "content": self._answer.render(scope)}
            return self._chat(self.system(scope), {"messages": [question, answer]})
        if rows.text_field is None:
            record = self._chat(self.system(scope), self._columns.conversation(scope))
        else:
            record = record_of(self._columns.find(scope, keys_of(rows.text_field)), rows.text_field)
            record = self._document(record.content) if isinstance(record.content, str) else self._ids(record, scope)
        if record is EMPTY:
            self._check_form(scope.levels[-1])
        return record

    def is_kept(self, scope: Scope) -> bool:
        if self._reading.keep and not _meets(scope, self._reading.keep):
            return False
        for path, usual in self._reading.marks:
            if any(filters.comparable(each) != filters.comparable(usual) for each in _values(scope, path)):
                raise _rated_differently(path, usual)
        return True

    def _check_form(self, row: Any) -> None:
        """Refuse a row with content under other keys. Writers may omit null values, so one without is only empty."""
        rows = self._rows
        paths = list(filter(None, (rows.text_field, rows.messages_field, rows.prompt_field, rows.answer_field)))
        if not paths or not self._reading.has_optional_keys or self._each is not None:
            return
        if isinstance(row, dict):
            others = (value for key, value in row.items() if not is_metadata_name(key))
            has_content = any(each and isinstance(each, str | list | dict) for each in others)
            is_other = has_content and all(first_key(row, path) is None for path in paths)
        else:
            is_other = not is_blank(row)
        if is_other:
            raise FormatError(f"has no {paths[0]!r}, unlike the first rows; correct or remove it")

    def _listed_log(self, log: list[Scope]) -> Iterable[CorpusRecord]:
        said = [self.said(scope) for scope in log if self.is_kept(scope)]
        return self.dialogues(said, self.system(log[0])) if log else ()

    def dialogues(self, log: list[Said], system: str, *, pause_s: int = 0) -> Iterator[CorpusRecord]:
        """Yield the examples of one chat. If it is cut, an empty record stands for each part without an answer."""
        if self._reading.pause_s is None:
            yield from self._dialogues(log, system)
            return
        for said in conversations(log, max(pause_s, self._reading.pause_s)):
            examples = self._dialogues(said, system)
            yield next(examples, EMPTY)
            yield from examples

    def _dialogues(self, said: list[Said], system: str) -> Iterator[CorpusRecord]:
        runs = groupby((each for each in said if not is_blank(each.text)), attrgetter("role"))
        turns = [{"role": role, "content": "\n".join(each.text for each in run)} for role, run in runs]
        if turns and turns[0]["role"] == "assistant":
            del turns[0]
        del turns[len(turns) - len(turns) % 2 :]
        size = DIALOGUE_TURNS_MAX if len(turns) <= DIALOGUE_TURNS_MAX else 2
        for start in range(0, len(turns), size):
            yield self._chat(system, {"messages": turns[start : start + size]})

    def system(self, scope: Scope) -> str:
        return self._system.render(scope)

    def said(self, scope: Scope) -> Said:
        is_answer = _meets(scope, [self._rows.answer_if or ""])
        role = "assistant" if is_answer else "user"
        text = (self._answer if is_answer else self._prompt).render(scope)
        if self._reading.pause_s is None:
            return Said(role, text)
        said = placed(role, text, scope.levels[-1], filters.path_of(self._rows.answer_if or ""))
        if self._reading.is_discords_table and DISCORD_NOTICE.fullmatch(text_of(scope.find(keys_of("Content")))):
            return said._replace(is_notice=True)
        return said

    def _document(self, text: str) -> CorpusRecord:
        text = self._without_end(text)
        return EMPTY if is_blank(text) else CorpusRecord(text, True)

    def _ids(self, record: CorpusRecord, scope: Scope) -> CorpusRecord:
        how = self._reading.tokens
        if how is None:
            return record
        row = scope.levels[-1]
        if how.are_examples:
            tokens, is_trained = trained_tokens(how, record.content, row)
            return CorpusRecord(tokenised_example(tokens, is_trained), True) if len(tokens) else EMPTY
        if how.loss:
            check_all_trained(how, record.content, row)
        ids = document_of(how, record.content, None if how.mask is None else row.get(how.mask))
        return CorpusRecord(ids, False) if len(ids) else EMPTY

    def _chat(self, system: str, conversation: dict[str, Any]) -> CorpusRecord:
        turns: list[Message] = conversation["messages"]
        has_blank_question = any(each["role"] == "user" and not each["content"].strip() for each in turns)
        if not turns or (has_blank_question and not self._reading.is_lenient):
            return EMPTY
        if self._rows.end_tokens:
            for turn in turns:
                turn["content"] = self._without_end(turn["content"])
        if self._reading.joins_calls:
            turns[:] = with_calls_joined(turns)
        if not is_blank(system):
            if turns[0]["role"] == "system":
                del turns[0]
            turns.insert(0, {"role": "system", "content": system})
        return CorpusRecord(Conversation(_ENCODER.encode(conversation).encode("utf-8", "replace")), True)

    def _without_end(self, text: str) -> str:
        while token := next((each for each in self._rows.end_tokens if text.rstrip().endswith(each)), None):
            text = text.rstrip().removesuffix(token).rstrip()
        return text


def _values(scope: Scope, path: str) -> list[Any]:
    found = scope.find(keys_of(path))
    return [each for each in (found if isinstance(found, list) else [found]) if not is_blank(each)]


def _meets(scope: Scope, conditions: Iterable[str]) -> bool:
    return filters.is_kept(scope, conditions, _values)


def _too_large() -> FormatError:
    return FormatError(f"gives over {EXAMPLES_MAX:,} examples or {RECORD_BYTES_MAX >> 20} MiB of text; split it")


def _rated_differently(path: str, usual: str) -> FormatError:
    keep = [f"{path}={usual}"]
    return FormatError(
        f"is rated in {path!r}, and differently from the first rows",
        remedy=f"set data.keep_rows = {json.dumps(keep)}, or to keep all, data.ignored_fields = {json.dumps([path])}",
        alternatives=[
            Alternative("train only on rows that are rated like the first", {"keep_rows": keep}),
            Alternative("train on all rows", {"ignore_field": [path]}),
        ],
    )
