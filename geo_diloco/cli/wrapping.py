"""Break sentences between their words, which a terminal would break anywhere."""

from __future__ import annotations

import re
import shutil
import sys
import textwrap

_COMMAND = re.compile(r"`[^`]*`|geo-diloco .*")
_INDENT = re.compile(r" +(\w+: +)?|")
_KEPT_SPACE = "\0"
WIDTH_MIN = 40


def wrapped(text: str, *, err: bool = False) -> str:
    """Return the text as it is for a pipe or a file."""
    stream = sys.stderr if err else sys.stdout
    if stream is None or not stream.isatty():
        return text
    width = max(WIDTH_MIN, shutil.get_terminal_size().columns)
    return "\n".join(wrapped_line(line, width) for line in text.split("\n"))


def wrapped_line(line: str, width: int) -> str:
    """A command stays on one line, so that it can be copied. A line with colours stays as it is."""
    if len(line) <= width or not line.isprintable():
        return line
    kept = _COMMAND.sub(lambda command: command[0].replace(" ", _KEPT_SPACE), line)
    indent = " " * len(next(_INDENT.finditer(line))[0])
    text = textwrap.fill(kept, width, subsequent_indent=indent, break_long_words=False, break_on_hyphens=False)
    return text.replace(_KEPT_SPACE, " ")
