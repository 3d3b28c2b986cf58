"""Propose descriptions for rows of any shape. `init` tries each one before it shows it, and the user decides."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from itertools import islice, pairwise
from typing import Any

from geo_diloco.data.sources.advice import Alternative, RowSample
from geo_diloco.data.sources.conventions.unread import is_harmless_name
from geo_diloco.data.sources.rows import filters, messages
from geo_diloco.data.sources.rows.columns import MEDIA_NAMES
from geo_diloco.data.sources.rows.conversations import target_of
from geo_diloco.data.sources.rows.messages import is_blank, key_of, parse_nested
from geo_diloco.data.sources.rows.scopes import LOWEST, Keys

ITEMS_MAX = 100
FIELDS_MAX = 200
DEPTH_MAX = 8
_PROMPT = r"question|prompt|instruction|quer(y|ie)|problem|request|stem|user|human|task|source|src|input"
_ANSWER = r"answer|response|completion|solution|output|repl(y|ie)|chosen|summar(y|ie)|highlight|target|tgt|code|sql"
_LABEL = r"label|categor(y|ie)|class|intent|sentiment|decision"
_CONTEXT = r"context|passage|article|stor(y|ie)|document|paragraph|support|evidence|dialog(ue)?|input|schema"
_NO_ANSWER = (
    r"rejected|incorrect|wrong|distractor\d?|plausible|critique|rationale|review|span|start|end|test|system|toks"
)
_RATING = r"score|rating|reward|votes?|upvotes|rank"
_SPEAKER = r"author|speaker|sender|from|role|user|username|who|interlocutor|participant"
_ASSISTANT = r"assistant|gpt|bot|agent|model|ai|support|operator|therapist|counsell?or|tutor"
_CONTENT = r"content|text|message|body|utterance|value"
_MESSAGE = rf"((message|utterance|msg|chat)_?)?({_CONTENT}|msg)"
_CONVERSATION = (
    r"(conversation|conv|convo|dialog(ue)?|chat|thread|session|ticket|transcript|case|channel|room)"
    r"(_?(id|uuid|no|nr|number|#))?"
)


@dataclass
class _Field:
    keys: Keys
    lists: tuple[int, ...]
    """The lengths of the beginnings of `keys` that lead to lists."""
    values: list[Any] = field(default_factory=list)
    in_replies: list[Any] = field(default_factory=list)
    """Those of the values that stand in a message which replies to another."""

    @property
    def path(self) -> str:
        return ".".join(self.keys)

    @property
    def size(self) -> int:
        return sum(len(str(each)) for each in self.values)

    @property
    def is_text(self) -> bool:
        return any(isinstance(filters.comparable(each), str) for each in self.values)

    @property
    def is_wordy(self) -> bool:
        return any(isinstance(each, str) and (" " in each.strip() or not each.isascii()) for each in self.values)

    @property
    def is_time(self) -> bool:
        return all(re.fullmatch(r".{0,30}\d([:.]| h )\d\d.{0,30}", str(each)) for each in self.values)

    @property
    def repeats(self) -> bool:
        return len(set(map(str, self.values))) <= len(self.values) / 2

    @property
    def holder(self) -> Keys:
        """The path of the innermost list."""
        return self.keys[: self.lists[-1]] if self.lists else ()

    def is_named(self, words: str) -> bool:
        """A general last key, such as `text`, takes its meaning from the key before it."""
        is_general = len(self.keys) > 1 and re.fullmatch(rf"(\w+_)?({_CONTENT})s?", key_of(self.keys[-1]))
        return _has_word(self.keys[-2] if is_general else self.keys[-1], words)


def _has_word(key: str, words: str) -> bool:
    name = key_of(re.sub(r"(?<=[a-z])(?=[A-Z])", "_", key))
    return bool(re.search(rf"(^|_)({words})s?(_|\d*$)", name))


def is_answer_name(path: str) -> bool:
    return _has_word(path.rpartition(".")[2], f"{_ANSWER}|{_LABEL}")


def shortened(value: Any, depth: int = DEPTH_MAX) -> Any:
    """Return a value with only the first items of its lists."""
    if isinstance(value, list) and depth:
        return [shortened(each, depth - 1) for each in value[:ITEMS_MAX]]
    if isinstance(value, dict) and depth:
        return {key: shortened(each, depth - 1) for key, each in islice(value.items(), FIELDS_MAX)}
    return value


def field_paths(rows: list[Any]) -> list[str]:
    return [each.path for each in _fields(RowSample(rows))]


def _fields(sample: RowSample) -> list[_Field]:
    found: dict[Keys, _Field] = {}

    def visit(value: Any, keys: Keys, lists: tuple[int, ...], is_reply: bool = False) -> None:
        nested = parse_nested(value)
        value = nested if isinstance(nested, list) else value
        is_numbered = isinstance(value, dict) and bool(keys) and all(str(key).isdecimal() for key in value)
        is_tuple = isinstance(value, list) and (not keys or len(keys) in lists)
        if len(keys) > DEPTH_MAX or is_blank(value):
            return
        if is_tuple or (isinstance(value, dict) and not is_numbered):
            is_reply = is_reply or bool(target_of(value))
            for key, each in enumerate(value) if is_tuple else value.items():
                if not re.search(r'[{}",\n]|^$', str(key)):
                    visit(each, (*keys, str(key)), lists, is_reply)
        elif isinstance(value, list | dict):
            for each in value.values() if isinstance(value, dict) else value:
                visit(each, keys, (*lists, len(keys)))
        elif keys and (keys in found or len(found) < FIELDS_MAX):
            found.setdefault(keys, _Field(keys, lists)).values.append(value)
            found[keys].in_replies += [value] * is_reply

    for row in sample.rows if sample.under is None else [{sample.under: sample.rows}]:
        visit(shortened(row), (), ())
    return list(found.values())


def suggestions(sample: RowSample) -> list[Alternative]:
    """Return ways to read the rows, the likeliest first."""
    found = _fields(sample)
    texts = [each for each in found if each.is_text and not any(_has_word(key, _NO_ANSWER) for key in each.keys)]
    texts.sort(key=lambda each: -each.size)
    plain = [_described(f"read {each.path!r} as plain text", each, text=_named(each, each)) for each in texts[:1]]
    chats = [*_conversations(sample), *chat_logs(sample)]
    return [*chats, *([] if chats else _pairs(found)), *plain]


def _conversations(sample: RowSample) -> Iterator[Alternative]:
    """Name the columns that hold whole conversations or preferred answers."""
    first = next((row for row in sample.rows if isinstance(row, dict) and row), {})
    values = {name: parse_nested(each) for name, each in first.items() if not _has_word(name, _NO_ANSWER)}
    chats = [name for name, each in values.items() if messages.is_conversation(each) or messages.is_transcript(each)]
    chosen = [name for name in values if _has_word(name, "chosen|preferred")]
    prompts = [name for name in values if name not in chosen and (name in chats or _has_word(name, _PROMPT))]
    for name in chosen[:1]:
        if name in chats and len(values[name]) > 1:
            yield Alternative("train on the preferred conversations", {"messages_field": name})
        elif prompts:
            yield Alternative("train on the preferred answers", {"prompt_field": prompts[0], "answer_field": name})
    for name in [] if chosen else chats[:2]:
        yield Alternative(f"train on the conversations in {name!r}", {"messages_field": name})


def has_media(rows: list[Any]) -> bool:
    """Return whether a row comes with a picture or a recording. A link to one is usual in any catalogue."""
    names = set(MEDIA_NAMES) - {"image_url"}
    cells = (cell for row in rows if isinstance(row, dict) for cell in row.items())
    return any(key_of(name) in names and not is_blank(parse_nested(value)) for name, value in cells)


def has_speakers(rows: list[dict[str, Any]]) -> bool:
    return any(_has_word(name, f"{_SPEAKER}|bot") for name in {name for row in rows for name in row})


def conversation_column(rows: list[dict[str, Any]]) -> str | None:
    """Return the column that names each message's conversation. Of a channel and its threads, that is the thread."""
    named = [each for each in _columns(rows) if re.fullmatch(_CONVERSATION, key_of("_".join(each.keys)))]
    counts = {each.path: len(set(map(str, each.values))) for each in named}
    first = {each.path for each in _columns([row for row in rows if not all(map(is_blank, row.values()))][:1])}
    shared = [path for path, count in counts.items() if count < len(rows) and path in first]
    return max(shared, key=counts.__getitem__, default=None)


def content_template(rows: list[dict[str, Any]]) -> str | None:
    content = _content(_columns(rows))
    return None if content is None else _named(content, content)


def message_rows(rows: list[dict[str, Any]], names: Mapping[str, str] | None = None) -> list[Alternative]:
    """Describe rows that are one message each, unless they are the nodes of trees, whose order means nothing."""
    found = _columns(rows)
    if any(key_of(each.path) == "parent_id" for each in found):
        return []
    column = conversation_column(rows)
    each = {} if column is None else {"each": column}
    return [Alternative(purpose, {**each, **options}) for purpose, options in _by_speaker(found, names)]


def chat_logs(sample: RowSample) -> list[Alternative]:
    """Describe a nested list of messages."""
    return _by_speaker([each for each in _fields(sample) if each.lists])


def _columns(rows: list[dict[str, Any]]) -> list[_Field]:
    return [each for each in _fields(RowSample(rows)) if not each.lists]


def _content(found: list[_Field]) -> _Field | None:
    contents = [each for each in found if re.fullmatch(_MESSAGE, key_of(each.keys[-1])) and each.is_wordy]
    return min(contents, key=lambda each: (len(each.keys), -each.size), default=None)


def _takes_turns(speaker: _Field) -> bool:
    """Return whether speakers come back, as the authors of sorted poems or of single reviews do not."""
    counts = Counter(map(str, speaker.values))
    changes = sum(before != after for before, after in pairwise(speaker.values))
    has_regular = max(counts.values()) >= len(speaker.values) / 3
    return changes >= len(counts) > 1 and (speaker.repeats or has_regular)


def _by_speaker(found: list[_Field], names: Mapping[str, str] | None = None) -> list[Alternative]:
    """Describe messages with named speakers. The answers are a bot's, or else those of the main replier."""
    if (content := _content(found)) is None:
        return []
    beside = [each for each in found if each.holder == content.holder and each is not content]
    repeating = [each for each in beside if _takes_turns(each)]
    bots = [each for each in repeating if _has_word(each.keys[-1], "bot")]
    speakers = [each for each in repeating if any(_has_word(key, _SPEAKER) for key in each.keys[len(each.holder) :])]
    if not bots and not speakers:
        return []
    other_texts = [each for each in beside if each.is_wordy and not (each.repeats or each.is_time or each in speakers)]
    if any(each.size > content.size / 2 for each in other_texts):
        return []
    speaker = bots[0] if bots else min(speakers, key=_unlikeliness_as_speaker)
    said = _named(content, content)
    offers = []
    for value in ["true"] if bots else _answerers(speaker):
        condition = f"{'.'.join(speaker.keys[len(speaker.holder) :])}={value}"
        name = f" ({names[value]})" if names and value in names else ""
        purpose = f"train on the messages with {condition}{name} as answers"
        offers.append(_described(purpose, content, prompt=said, answer=said, answer_if=condition))
    return offers


def _unlikeliness_as_speaker(each: _Field) -> tuple[bool, ...]:
    names_assistant = any(_has_word(name, _ASSISTANT) for name in set(map(str, each.values)))
    return not names_assistant, not each.is_text, _has_word(each.keys[-1], "id")


def _answerers(speaker: _Field) -> list[str]:
    counts = Counter(str(each).strip() for each in speaker.values)
    first = next(iter(counts))
    by_count = [name for name, _ in counts.most_common()]
    assistants = [name for name in by_count if _has_word(name, _ASSISTANT)]
    replies = Counter(str(each).strip() for each in speaker.in_replies)
    repliers = sorted((name for name in by_count if name != first), key=lambda name: -replies[name])
    return assistants[:1] or [*repliers[:1], first]


def _pairs(found: list[_Field]) -> Iterator[Alternative]:
    usable = [each for each in found if not any(_has_word(key, _NO_ANSWER) for key in each.keys)]
    usable = [each for each in usable if each.is_named(_LABEL) or not _is_identifier(each)]
    prompts = [each for each in usable if each.is_text and not each.is_named(f"{_ANSWER}|{_LABEL}")]
    prompts.sort(key=_unlikeliness_as_prompt)
    for prompt in prompts[:1]:
        answers = [each for each in usable if each is not prompt and (each.is_text or is_answer_name(each.path))]
        answers.sort(key=lambda each: _unlikeliness(each, prompt))
        for answer in answers[:1] + [each for each in answers[1:2] if is_answer_name(each.path)]:
            passages = [each for each in usable if each.is_named(_CONTEXT) and each.is_wordy]
            context = [each for each in passages if each is not prompt and each is not answer]
            yield _pair(prompt, answer, context[:2], found)


def _is_identifier(each: _Field) -> bool:
    return is_harmless_name(each.keys[-1]) and not each.is_wordy


def _unlikeliness_as_prompt(each: _Field) -> tuple[bool, ...]:
    is_name = each.repeats and each.is_named(_SPEAKER)
    return (
        is_name,
        not each.is_named("question"),
        not each.is_named(_PROMPT),
        not each.is_wordy,
        each.is_named(_CONTEXT),
    )


def _unlikeliness(answer: _Field, prompt: _Field) -> tuple[bool, ...]:
    is_beside = answer.keys[: len(prompt.holder)] == prompt.holder or len(answer.values) == len(prompt.values)
    is_varied = len(set(map(str, answer.values))) > 1
    is_named = answer.is_named(f"{_ANSWER}|query")
    return not is_varied, not is_beside, not is_named, not answer.is_named(_LABEL), not answer.is_wordy


def _pair(prompt: _Field, answer: _Field, context: list[_Field], found: list[_Field]) -> Alternative:
    options = {"prompt": "\n\n".join(_named(each, prompt) for each in (*context, prompt))}
    purpose = f"train on {answer.path!r} as the answer to {prompt.path!r}"
    purpose += "".join(f", with {each.path!r} before it" for each in context[:1])
    own_lists = [length for length in answer.lists if answer.keys[:length] != prompt.keys[:length]]
    is_parallel = prompt.lists and own_lists and answer.keys[: len(prompt.holder)] != prompt.holder
    keys = list(answer.keys)
    if is_parallel and len(answer.values) == len(prompt.values):
        options["each"] = f"{'.'.join(prompt.holder)},{'.'.join(answer.holder)}"
        prompt = _Field(prompt.keys, ())
        options["prompt"] = "\n\n".join(_named(each, prompt) for each in (*context, prompt))
    elif own_lists and (rating := _rating(answer, found)) is not None:
        options["best"] = LOWEST * _has_word(rating.keys[-1], "rank") + _relative(rating.keys, prompt)
        purpose = purpose.replace("train on", "train on the best", 1) + f", by {rating.keys[-1]!r}"
    else:
        for length in reversed(own_lists):
            keys.insert(length, "0")
        purpose = purpose.replace("train on", "train on the first", 1) if own_lists else purpose
    return _described(purpose, prompt, **options, answer=f"{{{_relative(tuple(keys), prompt)}}}")


def _rating(answer: _Field, found: list[_Field]) -> _Field | None:
    """Return the number that rates the items of the answer's list, or that stands in a list beside it."""
    numbers = [each for each in found if each.lists and not each.is_text and _has_word(each.keys[-1], _RATING)]
    beside = [each for each in numbers if each.holder == answer.holder or each.keys[:-1] == answer.keys[:-1]]
    return min(beside, key=lambda each: (not _has_word(each.keys[-1], "overall|total"), len(each.keys)), default=None)


def _relative(keys: Keys, main: _Field) -> str:
    """Return the path by which an item of the main field's list sees a field."""
    shared = [length for length in main.lists if keys[:length] == main.keys[:length]]
    return ".".join(keys[min(max(shared, default=0), len(keys) - 1) :])


def _named(each: _Field, main: _Field) -> str:
    return f"{{{_relative(each.keys, main)}}}"


def _described(purpose: str, main: _Field, **options: str) -> Alternative:
    each = {"each": ".".join(main.holder)} if main.lists else {}
    return Alternative(purpose, each | options)
