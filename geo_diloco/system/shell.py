"""Write commands that a user can paste into this system's shell, which on Windows is PowerShell."""

from __future__ import annotations

import os
import platform
import re
import shlex
import sys
from collections.abc import Iterable

_PLAIN = re.compile(r"[\w+=:./\\-]+", re.ASCII)
_SINGLE_QUOTE = re.compile("['\u2018-\u201b]")
"""PowerShell also ends a string at a typographic quote."""


def quote(text: str) -> str:
    return powershell_quote(text) if sys.platform == "win32" else shlex.quote(text)


def powershell_quote(text: str) -> str:
    if _PLAIN.fullmatch(text):
        return text
    doubled = _SINGLE_QUOTE.sub(r"\g<0>\g<0>", text)
    return f"'{doubled}'"


def command_line(arguments: Iterable[str]) -> str:
    return " ".join(map(quote, arguments))


def python_command() -> str:
    """Return what a user types to run this Python."""
    python = quote(sys.executable)
    if platform.system() == "Windows" and python != sys.executable:
        return f"& {python}"  # PowerShell runs a quoted path only after its call operator
    return python


def command_arguments() -> list[str]:
    """Return this program's arguments, with `~` expanded where the shell leaves that to programs."""
    if sys.platform == "win32":
        return [os.path.expanduser(each) if each[:2] in ("~", "~/", "~\\") else each for each in sys.argv[1:]]
    return sys.argv[1:]
