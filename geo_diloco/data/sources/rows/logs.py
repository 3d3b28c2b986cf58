"""Gather the rows of a file, which are one message each, into conversations."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

from geo_diloco.data.sources.files import RECORD_BYTES_MAX, CorpusRecord, RowReading
from geo_diloco.data.sources.rows import filters, slack
from geo_diloco.data.sources.rows.conversations import THREAD_PAUSE_S, Said
from geo_diloco.data.sources.rows.examples import EMPTY, RowReader
from geo_diloco.data.sources.rows.messages import is_blank
from geo_diloco.data.sources.rows.scopes import ALL_VALUES, Scope, keys_of, text_of
from geo_diloco.data.sources.streams import FormatError

MESSAGES_MAX = 2_000_000
EXAMPLE_BYTES_MAX = 4 * RECORD_BYTES_MAX
"""For a file's examples together. Each repeats the system turn, and each reply the message that it names."""


@dataclass(slots=True)
class _LoggedChat:
    system: str
    said: list[Said] = field(default_factory=list)


class LogReader:
    """Holds the text of one file, because its conversations may be interleaved. Methods raise FormatError."""

    def __init__(self, reading: RowReading) -> None:
        rows = reading.rows
        self._reader = RowReader(reading)
        self._ignored = reading.ignored
        self._is_slack = rows.messages_form == "slack"
        self._speaker = keys_of(filters.path_of(rows.answer_if or ""))
        self._column = None if rows.each == ALL_VALUES else keys_of(rows.each or "")
        self._chats: dict[tuple[str, str], _LoggedChat] = {}
        self._current = ""
        self._count = 0
        self._size = 0

    def add(self, row: Any) -> None:
        """Take one message, or the JSON list of all."""
        for message in row if isinstance(row, list) else [row]:
            if isinstance(message, dict):
                self._add(filters.without_paths(message, self._ignored))
            elif not is_blank(message):
                raise FormatError(f"has {message!r:.40} where a message belongs; correct or remove it")

    def records(self) -> list[CorpusRecord]:
        """Return the examples, with an empty record for each conversation that has no answer."""
        records: list[CorpusRecord] = []
        size = 0
        for (_, thread), chat in self._chats.items():
            before = len(records)
            for record in self._reader.dialogues(chat.said, chat.system, pause_s=THREAD_PAUSE_S if thread else 0):
                records.append(record)
                size += len(record.content)
                if size > EXAMPLE_BYTES_MAX:
                    raise FormatError(f"its examples add up to over {EXAMPLE_BYTES_MAX >> 20} MiB; split the file")
            if len(records) == before:
                records.append(EMPTY)
        return records or [EMPTY]

    def _add(self, row: dict[str, Any]) -> None:
        if (message := slack.written(row) if self._is_slack else row) is None:
            return
        scope = Scope((message,))
        if self._column is not None:  # a spreadsheet's merged cell has its value in the first row alone
            self._current = text_of(scope.find(self._column)).strip() or self._current
        said = self._reader.said(scope)
        if (is_blank(said.text) and not said.id) or not self._reader.is_kept(scope):
            return
        self._count += 1
        self._size += len(said.text)
        is_system = said.role == "user" and filters.comparable(scope.find(self._speaker)) == "system"
        if is_system and self._column is None:
            self._current = str(self._count)
        thread = slack.thread_of(message, is_answer=said.role == "assistant") if self._is_slack else ""
        key = (self._current, thread)
        if key not in self._chats:
            system = self._reader.system(scope) or (said.text if is_system else "")
            self._chats[key] = _LoggedChat(system)
            self._size += len(system) + sum(map(len, key))
        if not is_system:
            self._chats[key].said.append(said)
        if self._count > MESSAGES_MAX or self._size > RECORD_BYTES_MAX:
            limit = f"{MESSAGES_MAX:,} messages or {RECORD_BYTES_MAX >> 20} MiB of text"
            raise FormatError(f"takes the chat log past {limit}; split the file, and give their folder")
