"""Find an invite's text in a file or the environment, which keeps it out of process lists and shell history."""

from __future__ import annotations

import codecs
import os
import re
from pathlib import Path

from geo_diloco.errors import InviteError

INVITE_VARIABLE = "GEO_DILOCO_INVITE"
FROM_ENVIRONMENT = f"env:{INVITE_VARIABLE}"
FILE_BYTES_MAX = 64 << 10
_START = re.compile(r"""(?:^|(?<=[\s"'`=\u2018\u201c]))gd\d+-""")
_WRAPPED = re.compile(r"[\w-]+=*(?:\s*\n\s*[\w-]+=*(?=[^\S\n]*$|[\"'`]))*", re.MULTILINE)
_INVISIBLE = re.compile(r"[\x00\x1a\xad\u200b-\u200f\u2060\ufeff]")


def is_indirect(source: str) -> bool:
    """Whether `source` names a variable, a file or a pipe."""
    path = os.path.expanduser(source)
    return source.startswith("env:") or (os.path.exists(path) and not os.path.isdir(path))


def invite_text(source: str | Path) -> str:
    """Resolve `env:NAME` and file names; return other text unchanged. Raises InviteError, which quotes no content."""
    text = str(source)
    if text.startswith("env:"):
        name = text.removeprefix("env:")
        if not (text := os.environ.get(name, "").strip()):
            raise InviteError(f"{name[:60]} is not set; set it, or give the invite or a file that holds it")
        if not is_indirect(text) and not re.search(r"[/.]", text):
            return _extract(text, name)
    if is_indirect(text) or (re.search(r"[/.]", text) and not _START.search(text)):
        return _extract(_read(text), text)
    return text


def _read(path: str) -> str:
    try:
        with open(os.path.expanduser(path), "rb") as file:
            data = file.read(FILE_BYTES_MAX + 1)
    except (OSError, ValueError) as exc:
        why = getattr(exc, "strerror", None) or "invalid name"
        raise InviteError(
            f"invite file {path[:200]!r}: {why.lower()}; give the invite or a file that holds it"
        ) from None
    if len(data) > FILE_BYTES_MAX:
        raise InviteError(f"{path} is too large for an invite file; save the invite alone")
    is_utf16 = data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
    return data.decode("utf-16" if is_utf16 else "utf-8", "ignore")


def _extract(content: str, where: str) -> str:
    """Take the one invite, which may be quoted, wrapped over lines, or part of a pasted command."""
    lines = [line.strip() for line in _INVISIBLE.sub("", content).splitlines()]
    text = "\n".join(line for line in lines if line and not line.startswith("#"))
    starts = [match.start() for match in _START.finditer(text)]
    if len(starts) == 1 and (match := _WRAPPED.match(text, starts[0])):
        return match[0]
    raise InviteError(f"{where} holds {len(starts) or 'no'} invites; it must hold exactly one, beginning with gd1-")
