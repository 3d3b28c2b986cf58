"""The syntax of a row's templates: text, and field paths in braces. Nothing in a template is evaluated."""

from __future__ import annotations

import re
from typing import NamedTuple

PATH_KEYS_MAX = 32
SYNTAX = "text with field paths in braces, such as {answers.0.text}, and with {{ and }} for a brace itself"
_PIECE = re.compile(r'\{\{|\}\}|\{([^{}"\n]+)\}|[^{}]+')


class Template(NamedTuple):
    """`texts` has one item more than `paths`: each path stands between two texts."""

    texts: tuple[str, ...]
    paths: tuple[str, ...]


def parse_template(source: str) -> Template:
    """Raises ValueError for a single brace, or for a path that is too long."""
    texts = [""]
    paths = []
    place = 0
    while place < len(source):
        piece = _PIECE.match(source, place)
        if piece is None:
            raise ValueError(f"the brace at character {place + 1} belongs to no field")
        if piece[1] is not None:
            paths.append(piece[1].strip())
            texts.append("")
        else:
            texts[-1] += piece[0][0] if piece[0] in ("{{", "}}") else piece[0]
        place = piece.end()
    if any(path.count(".") >= PATH_KEYS_MAX for path in paths):
        raise ValueError(f"a path has more than {PATH_KEYS_MAX} parts")
    return Template(tuple(texts), tuple(paths))
