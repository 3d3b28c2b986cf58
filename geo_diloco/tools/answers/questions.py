"""Read a file's questions and right answers as a model's training data was read."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

from geo_diloco.config.manifests import row_conflicts
from geo_diloco.data.chat.prompting import Prompting
from geo_diloco.data.sources import Conversation, Corpus, DataFile, Location, Reader, discover
from geo_diloco.data.sources.advice import DataAdvice
from geo_diloco.data.sources.fields import NoTextError
from geo_diloco.data.sources.rows.scopes import ALL_VALUES
from geo_diloco.errors import ConfigError, DataError
from geo_diloco.manifest import LOG_TEMPLATE, ChatSpec, DataSpec, RowSpec
from geo_diloco.planning.data_keys import data_keys, source_path
from geo_diloco.planning.request import COLUMN_OPTIONS, RunRequest, option_flag

Message = dict[str, Any]
_NAME_THEM = "name the fields, as in --prompt '{question}' --answer '{label}'; without answers, --prompt is enough"
_ONE_FIELD = re.compile(r"\{([^{}]+)\}")


class Question(NamedTuple):
    messages: list[Message]
    """The turns before the answer. There are none if the row is blank or not kept."""
    tools: Any = None
    answer: Message | None = None
    turn: int = 1
    """Which of its row's answers it asks for."""

    @property
    def text(self) -> str:
        return str(self.messages[-1]["content"]) if self.messages else ""


class QuestionFile:
    """Gives one question for each trained answer, in the file's order. Raises DataError or ConfigError."""

    def __init__(self, source: str, trained: Prompting, flags: RunRequest, note: Callable[[str], None]) -> None:
        self._location = Location(source_path(source))
        self._note = note
        self._drops_system = flags.system == ""
        corpus = self._find(_data_spec(self._location.source, trained, flags), has_own_filter=bool(flags.keep_rows))
        self._files = corpus.heldout or corpus.train
        if corpus.heldout or len(self._files) > 1 or not self._location.store.single:
            for line in (*corpus.notes, f"scoring {len(self._files):,} file(s), beginning with {self._files[0].path}"):
                note(line)
        self.count = sum(1 for _ in self)  # also finds a bad row before the model is loaded
        first = next((each for each in self if each.messages), None)
        if first is None:
            raise self._without_questions()
        self.first = first

    def __iter__(self) -> Iterator[Question]:
        with closing(Reader(self._location)) as reader:
            for file in self._files:
                for record in reader.read(file, 0, file.extent):
                    yield from self._questions(record.content)

    @property
    def paths(self) -> list[Path]:
        return [] if self._location.remote else [Path(self._location.root, each.name) for each in self._files]

    def _questions(self, content: object) -> Iterable[Question]:
        """Split a conversation at each trained answer. One without any is asked as far as it goes."""
        if not isinstance(content, Conversation):
            return [Question([])]
        conversation = json.loads(content)
        turns = [each for each in conversation["messages"] if each["role"] != "system" or not self._drops_system]
        asked = [place for place, each in enumerate(turns) if each["role"] in ("user", "tool")]
        if not asked:
            return [Question([])]
        answered = [place for place, each in enumerate(turns) if _is_trained(each) and place > asked[0]]
        tools = conversation.get("tools")
        if not answered:
            return [Question(turns[: asked[-1] + 1], tools)]
        return (Question(turns[:place], tools, turns[place], turn) for turn, place in enumerate(answered, 1))

    def _without_questions(self) -> DataError:
        source = self._location.source
        if conditions := [each for file in self._files if file.reading for each in file.reading.keep]:
            return DataError(f"{source}: no row with a prompt meets {conditions[0]!r}", remedy="give other --keep-rows")
        return DataError(f"{source}: no row has a prompt", remedy=_NAME_THEM)

    def _find(self, spec: DataSpec, *, has_own_filter: bool) -> Corpus:
        try:
            return self._find_described(spec)
        except DataError:
            if has_own_filter or not spec.keep_rows:
                raise
        corpus = self._find_described(replace(spec, keep_rows=None))
        self._note(f"all rows are read, because they lack a field of {', '.join(spec.keep_rows)}")
        return corpus

    def _find_described(self, spec: DataSpec) -> Corpus:
        """Try the descriptions, then a guess that can't lose a stated form of prompts, then rows without answers."""
        described = tuple(replace(each, guessed=False) for each in spec.rows)
        try:
            return self._discover(replace(spec, rows=described))
        except DataError as error:
            if not any(each.is_complete for each in described):
                raise
            failure = error
        with suppress(DataError):
            systems = tuple(RowSpec(system=each.system) for each in described[:1] if each.system)
            corpus = self._discover(replace(spec, rows=systems))
            has_whole_chats = all(each.reading and each.reading.rows.prompt_field is None for each in corpus.train)
            if has_whole_chats or not spec.own_rows:
                self._note("the file lacks the fields of the training data, so its own were guessed")
                return corpus
        with suppress(DataError):
            corpus = self._discover(replace(spec, rows=tuple(map(_answered_by_prompt, described))))
            wanted = described[0].answer or described[0].answer_field
            self._note(f"the first rows have no answer in {wanted!r}; if it is in another field, name it with --answer")
            train = [_restored(each, described) for each in corpus.train]
            return replace(corpus, train=train, heldout=[_restored(each, described) for each in corpus.heldout])
        raise failure

    def _discover(self, spec: DataSpec) -> Corpus:
        try:
            corpus = discover(self._location, spec, advice=DataAdvice())  # completes a description, as for `init`
        except DataError as error:
            if isinstance(error.__cause__, NoTextError):
                raise DataError(error.problem, remedy=_NAME_THEM) from error
            raise
        if not corpus.train[0].is_chat:
            remedy = _NAME_THEM if corpus.train[0].is_table else "save the questions as CSV or JSON Lines"
            remedy += "; for a log of chats, say who answers with --answer-if"
            if corpus.train[0].is_table:
                remedy += "; for the loss on a field, give --text '{FIELD}'"
            raise DataError(f"{spec.source}: found plain text, and no prompts with answers", remedy=remedy)
        return corpus


def _is_trained(message: Message) -> bool:
    has_content = message["content"].strip() or message.get("tool_calls")
    return message["role"] == "assistant" and message.get("weight") != 0 and bool(has_content)


def _answered_by_prompt(rows: RowSpec) -> RowSpec:
    """Return a description that fits a file without the fields of the answer."""
    return replace(rows, answer=rows.prompt, answer_field=rows.prompt_field)


def _restored(file: DataFile, originals: tuple[RowSpec, ...]) -> DataFile:
    assert file.reading is not None
    rows = file.reading.rows
    original = next(each for each in originals if _prompt_of(each) == _prompt_of(rows))
    rows = replace(rows, answer=original.answer, answer_field=original.answer_field)
    return file.replace(reading=file.reading.model_copy(update={"rows": rows}))


def _prompt_of(rows: RowSpec) -> str | None:
    return rows.prompt or _template(rows.prompt_field)


def _template(field: str | None) -> str | None:
    return field and f"{{{field}}}"


def _data_spec(source: str, trained: Prompting, flags: RunRequest) -> DataSpec:
    """Combine the training data's description with the flags. Each flag replaces only its own part."""
    return DataSpec(
        source=source,
        chat=ChatSpec(),
        rows=_descriptions(source, trained, flags),
        keep_rows=tuple(flags.keep_rows or ()) or trained.keep_rows,
        ignored_fields=tuple(flags.ignore_field or ()) or trained.ignored_fields,
        encoding=flags.encoding or trained.encoding,
    )


def _descriptions(source: str, trained: Prompting, flags: RunRequest) -> tuple[RowSpec, ...]:
    stated = _stated_rows(source, flags)
    if not stated:
        return trained.rows
    changed = [_changed(each, stated) for each in trained.rows or [RowSpec()]]
    for rows in changed:
        for name, allowed in row_conflicts(rows, option_flag):
            raise ConfigError(f"{option_flag(name)}: allowed is {allowed}")
    return tuple(dict.fromkeys(changed))


def _stated_rows(source: str, flags: RunRequest) -> dict[str, Any]:
    """Return the keys of a description that the flags set, read as `finetune` reads them."""
    has_prompt = flags.prompt or flags.prompt_field or flags.messages_field
    has_answer = flags.answer or flags.answer_field or flags.messages_field
    # `data_keys` takes only whole descriptions.
    absent: dict[str, Any] = {name: "" for name, given in (("prompt", has_prompt), ("answer", has_answer)) if not given}
    keys: dict[str, Any] = data_keys(replace(flags, data=[source], **absent))
    stated = {name: keys[name] for name in COLUMN_OPTIONS if name in keys} | keys.get("rows", [{}])[0]
    defaults = [*absent, *["each"] * (flags.each is None)]
    return {name: value for name, value in stated.items() if name not in defaults}


def _changed(trained: RowSpec, stated: dict[str, Any]) -> RowSpec:
    if stated.keys() == {"system"}:
        return replace(trained, **stated)
    if "answer_if" in stated and trained.answer_if is None:
        trained = RowSpec(system=trained.system, each=ALL_VALUES, prompt=LOG_TEMPLATE, answer=LOG_TEMPLATE)
    if "answer_if" in stated:
        return replace(trained, **stated)
    if "messages_field" in stated:
        usual = trained if trained.messages_field is not None else RowSpec(system=trained.system, tools_field="tools")
        return replace(usual, guessed=False, **stated)
    if "prompt_field" in stated:
        usual = trained if trained.prompt_field is not None else RowSpec(system=trained.system)
        return replace(usual, guessed=False, **stated)
    field = _ONE_FIELD.fullmatch(stated.get("answer", ""))
    if field and trained.prompt_field is not None and "prompt" not in stated:  # keeps the context and the options
        others = {key: value for key, value in stated.items() if key != "answer"}
        return replace(trained, guessed=False, answer_field=field[1], answer=None, **others)
    if {"prompt", "answer"} <= stated.keys():
        return RowSpec(**{"system": trained.system, **stated})
    if trained.prompt is None and not stated.keys().isdisjoint(("prompt", "answer")):
        answer = _template(trained.answer_field) or ""
        trained = RowSpec(system=trained.system, prompt=_prompt_of(trained), answer=answer)
    return replace(trained, guessed=False, **stated)
