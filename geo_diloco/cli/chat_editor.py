"""Read the messages of `chat` from a terminal, with editing and history. A paste is one message."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import suppress

from prompt_toolkit import PromptSession
from prompt_toolkit.filters import is_searching
from prompt_toolkit.input import create_input
from prompt_toolkit.key_binding import KeyBindings, KeyPress, KeyPressEvent
from prompt_toolkit.keys import Keys
from prompt_toolkit.output import create_output

from geo_diloco.cli.options import say
from geo_diloco.system.terminal import PASTE_GAP_S

KEYS = "Enter sends, Alt-Enter begins a new line, and Ctrl-D ends the conversation."


def typed_questions(label: str) -> Iterator[str]:
    """Yield messages until Ctrl-D. An empty line ends nothing, because the shell would run what follows it."""
    bindings = KeyBindings()
    for key in ("enter", "c-j"):
        bindings.add(key, filter=~is_searching)(_send_or_break)
    bindings.add("escape", "enter")(lambda event: event.current_buffer.insert_text("\n"))
    bindings.add("tab")(lambda event: event.current_buffer.insert_text("\t"))
    output = create_output(always_prefer_tty=True)
    session: PromptSession[str] = PromptSession(
        label, multiline=True, key_bindings=bindings, input=create_input(), output=output
    )
    session.app.renderer.cpr_not_supported_callback = None  # only menus need the cursor's position
    say(KEYS, err=True)
    with suppress(EOFError):
        while True:
            if question := session.prompt().strip():
                yield question.encode("utf-8", "replace").decode()
            else:
                say(KEYS, err=True)


def _send_or_break(event: KeyPressEvent) -> None:
    """Send the message, unless more text follows at once. Not every terminal marks a paste."""
    following = _next_key(event)
    is_crlf = event.data == "\r" and following is not None and following.key == Keys.ControlJ
    if is_crlf:
        return
    if following is None or following.key == Keys.ControlD:
        event.current_buffer.validate_and_handle()
    else:
        event.current_buffer.insert_text("\n")


def _next_key(event: KeyPressEvent) -> KeyPress | None:
    processor = event.key_processor

    def waiting() -> KeyPress | None:
        return next((each for each in processor.input_queue if each.key != Keys.CPRResponse), None)

    if waiting() is None:
        time.sleep(PASTE_GAP_S)
        processor.feed_multiple(event.app.input.read_keys())
    return waiting()
