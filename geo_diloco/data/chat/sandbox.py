"""Render chat templates in a separate process, with limits on time and memory.

A template is a program from the run's owner. Jinja's sandbox keeps it from files and Python objects, but not from
looping or allocating without end.
"""

from __future__ import annotations

import json
import threading
import weakref
from collections.abc import Mapping, Sequence
from typing import Any

from geo_diloco.common.observability import printable
from geo_diloco.data.chat import worker
from geo_diloco.errors import DataError
from geo_diloco.manifest import ChatSpec
from geo_diloco.migrations.chat_templates import split_setting
from geo_diloco.system.limited import LimitedProcess, WorkerEnded

SECONDS = 5.0
"""Processor time for compiling a template, and for each conversation."""
MEMORY_BYTES = 1 << 30
_REMEDY = "the run's owner can choose another with data.chat.template"


class Renderer:
    """A rendering process, which ends with this object. Threads take turns. Methods raise DataError."""

    def __init__(
        self, templates: Mapping[str, str], variables: Mapping[str, str], chat: ChatSpec | None = None
    ) -> None:
        """`templates` has the key "default", and may have "tool_use". `variables` are the special tokens."""
        try:
            self._process = LimitedProcess(worker.__file__, memory_bytes=MEMORY_BYTES, task_s=SECONDS)
        except WorkerEnded as ended:
            raise _failure(ended) from None
        self._lock = threading.Lock()
        self.close = weakref.finalize(self, self._process.close)
        reply = self._ask(_settings(templates, variables, chat or ChatSpec()))
        if "error" in reply:
            self.close()
            raise DataError(printable(f"the chat template can't be used ({reply['error']}); {_REMEDY}"))
        self.ending: str = reply["ending"]
        """The text that follows the last answer."""

    def render(self, conversations: Sequence[bytes]) -> list[dict[str, Any]]:
        """Return for each conversation its `text` and trained `spans`, or else `skipped` (a code) and `detail`."""
        results: list[dict[str, Any]] = self._ask([each.decode("utf-8", "replace") for each in conversations])
        return results

    def _ask(self, request: object) -> Any:
        try:
            with self._lock:
                return json.loads(self._process.ask(json.dumps(request).encode()))
        except WorkerEnded as ended:
            self.close()
            raise _failure(ended) from None


def _settings(templates: Mapping[str, str], variables: Mapping[str, str], chat: ChatSpec) -> dict[str, Any]:
    """Return the arguments of each `worker.ChatTemplate`."""
    settings = {}
    for name, template in templates.items():
        source, has_setting = split_setting(template)
        settings[name] = {
            "source": source,
            "variables": variables,
            "revision": chat.revision,
            "skips_empty_reasoning": has_setting or (chat.skips_empty_reasoning and name == "default"),
        }
    return settings


def _failure(ended: WorkerEnded) -> DataError:
    if ended.exceeded == "time":
        return DataError(f"the chat template takes over {SECONDS:g} s for one conversation; {_REMEDY}")
    if ended.exceeded == "memory":
        return DataError(f"the chat template produces too much text or needs over 1 GiB of memory; {_REMEDY}")
    return DataError(
        f"the process that renders the chat template ended with status {ended.status}; check that "
        "this machine has free memory, and start again"
    )
