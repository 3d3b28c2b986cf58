"""Cut the messages of a chat log into conversations, by their times and by what they reply to.

A run's list of files records that it reads a log in this way, so a change to these rules needs a new mark there.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Any, NamedTuple

from geo_diloco.data.sources.rows.messages import is_blank, parse_nested
from geo_diloco.data.sources.rows.scopes import text_of
from geo_diloco.data.sources.rows.times import DAY_S, seconds_of

PAUSE_S = 2 * 3600
THREAD_PAUSE_S = 3 * DAY_S
"""A ticket or a thread has one subject, so it outlasts a weekend."""
ANSWER_WAIT_S = DAY_S
"""For how long a message with a question mark may wait for its answer."""
_VALUE_CHARACTERS_MAX = 100
_QUESTION_MARK = re.compile(r"[?\uff1f\u061f](?![\w=])")
_TIME = re.compile(
    r"(message|msg)?(ts|when|date|day|datum|fecha|(date)?time(stamp)?|zeit(stempel|punkt)?|uhrzeit|hora|heure"
    r"|(created?|sent|posted|received)(at|on|date|time)?|(date|time)(created|sent|posted))(ms|utc|gmt|local|unix)?"
)
_ID = re.compile(r"(message|msg|tweet|comment|post)id|id")
_REPLY = re.compile(
    r"(in)?(reply|replies|replied|response)to(message|msg|status|tweet)?(id)?"
    r"|(parent|quoted)(message|msg|comment)?id|(message)?referencemessageid"
)
_NESTED_ID = re.compile(r"(replyto)?(message|msg)?id")
_KIND = re.compile(r"(message|msg)?(type|kind)")
_NOTICE = re.compile(
    r"service|notice|notification|activity|(system|service)(message|event)|missedcall|pollresult|threadcreated"
    r"|channel(namechange|iconchange|pinnedmessage|followadd)|recipient(add|remove)|(guildmember|user)join|guildboost.*"
)
DISCORD_COLUMNS = frozenset({"AuthorID", "Author", "Date", "Content"})
DISCORD_NOTICE = re.compile(
    r"Pinned a message\.|Joined the server\.|Left the group\.|Started a (thread|call( that lasted .{1,20} minutes)?)\."
    r"|Added (a recipient|.{1,80} to the group)\.|Removed (a recipient|.{1,80} from the group)\."
    r"|Changed the channel (icon\.|name\.|name: .{1,100})"
)


class Said(NamedTuple):
    """One message. A blank one or a notice is not trained on, but others may reply to it."""

    role: str
    text: str
    time: str = ""
    id: str = ""
    reply_to: str = ""
    is_notice: bool = False


class LogFields(NamedTuple):
    """The keys of a message that say when it was sent, what it replies to, and what kind it is."""

    times: tuple[str, ...]
    """A date and a clock may have a column each."""
    ids: tuple[str, ...]
    replies: tuple[str, ...]
    kinds: tuple[str, ...]


@lru_cache(maxsize=256)
def fields_among(keys: tuple[Any, ...]) -> LogFields:
    def named(pattern: re.Pattern[str]) -> tuple[str, ...]:
        return tuple(each for each in keys if pattern.fullmatch(_plain(each)))

    references = tuple(each for each in keys if each in ("reference", "message_reference"))
    ids = sorted(named(_ID), key=lambda each: _plain(each) == "id")
    return LogFields(named(_TIME), tuple(ids), named(_REPLY) + references, named(_KIND))


def _plain(name: object) -> str:
    return re.sub(r"[\W_]", "", str(name)[:_VALUE_CHARACTERS_MAX].casefold())


def placed(role: str, text: str, message: Any, speaker: str = "") -> Said:
    """Add what a message's other fields say. The field `speaker` makes no notice, whatever its name."""
    if not isinstance(message, dict):
        return Said(role, text)
    fields = fields_among(tuple(message))
    own_id = next(filter(None, (_id_text(message[each]) for each in fields.ids)), "")
    kinds = [_plain(message[each]) for each in fields.kinds if _plain(each) != _plain(speaker)]
    is_apps_call = "call" in kinds and "callEndedTimestamp" in message  # elsewhere, a call has its transcript
    is_notice = is_apps_call or any(map(_NOTICE.fullmatch, kinds))
    return Said(role, text, _time_text(message, fields), own_id, target_of(message), is_notice)


def target_of(message: Any) -> str:
    """Return the id of the message that this one replies to, or ""."""
    keys = fields_among(tuple(message)).replies if isinstance(message, dict) else ()
    return next(filter(None, (_target(message[each]) for each in keys)), "")


def _time_text(message: dict[str, Any], fields: LogFields) -> str:
    values = [text_of(message[each])[:_VALUE_CHARACTERS_MAX].strip() for each in fields.times]
    clocks = [each for each in values if re.fullmatch(r"\d{1,2}[:.]\d\d([:.]\d+){0,2}\D{0,8}", each, re.ASCII)]
    clocks = [each for each in clocks if ":" in each or each.count(".") == 1]
    dates = [each for each in values if each not in clocks and re.search(r"\d", each)]
    if not (clocks and dates):
        return max([*dates, *clocks, ""], key=lambda each: ":" in each)
    return f"{re.sub(r'[ T]00:00.*', '', dates[0])} {clocks[0]}"


def _id_text(value: Any) -> str:
    """A table with blank cells turns whole numbers into decimal ones."""
    if isinstance(value, dict | list):
        return ""
    return re.sub(r"\.0+$", "", text_of(value)[:_VALUE_CHARACTERS_MAX].strip())


def _target(value: Any) -> str:
    value = parse_nested(value)
    if isinstance(value, dict):
        value = next((each for key, each in value.items() if _NESTED_ID.fullmatch(_plain(key))), None)
    text = _id_text(value)
    return "" if _plain(text) in ("", "0", "null", "none", "nan", "na", "false") or text == "-1" else text


@dataclass(slots=True)
class _Chat:
    said: list[Said] = field(default_factory=list)
    answered: int = 0
    """How many of its messages there are up to the last answer."""
    time: float | None = None

    def add(self, message: Said, time: float | None) -> None:
        self.said.append(message)
        if message.role == "assistant":
            self.answered = len(self.said)
        if time is not None:
            self.time = time

    def has_ended(self, message: Said, time: float | None, pause_s: float) -> bool:
        if time is None or self.time is None:
            return False
        is_awaited = message.role == "assistant" and any(
            _QUESTION_MARK.search(each.text) for each in self.said[max(self.answered, len(self.said) - 3) :]
        )
        return abs(time - self.time) > max(pause_s, ANSWER_WAIT_S * is_awaited)

    def continued_from(self, target: Said) -> _Chat:
        """Return the conversation whose next message follows `target` directly."""
        if self.answered and self.said[self.answered - 1] is target:
            del self.said[self.answered :]
            return self
        if len(self.said) == self.answered + 1 and self.said[-1] is target:
            return self
        return _Chat([target] if target.role == "user" else [])


def conversations(log: Sequence[Said], pause_s: float) -> Iterator[list[Said]]:
    """Yield the conversations in the order in which they begin. A message may open several."""
    ids = {each.id for each in log if each.id}
    has_replies = any(each.reply_to in ids for each in log)
    has_notices = not all(each.is_notice for each in log)  # else the word is the subject, as of a ticket for "service"
    chats: dict[int, _Chat] = {}
    places: dict[str, tuple[_Chat, Said]] = {}
    threads: dict[str, _Chat] = {}
    """The replies to each message that has no text, or that the log lacks."""
    quoted: set[int] = set()
    chat = _Chat()
    for message, time in zip(log, seconds_of([each.time for each in log]), strict=True):
        if is_blank(message.text) or (message.is_notice and has_notices):
            continue
        target = message.reply_to if has_replies else ""
        if target in places:
            earlier, original = places[target]
            chat = earlier.continued_from(original)
            quoted.add(id(original))
        else:
            chat = threads.setdefault(target, _Chat()) if target else chat
            chat = _Chat() if chat.has_ended(message, time, pause_s) else chat
        if target in threads:
            threads[target] = chat
        chat.add(message, time)
        chats.setdefault(id(chat), chat)
        if has_replies and message.id:
            places[message.id] = chat, message
    for each in chats.values():
        is_used_elsewhere = all(id(message) in quoted for message in each.said) and not each.answered
        if not is_used_elsewhere:
            yield each.said
