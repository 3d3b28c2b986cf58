"""The one check between a name that a run supplies and a path on this machine.

A run's owner chooses the names of sources, files and assets. This machine's user chooses only the folder that it lends.
"""

from __future__ import annotations

import os
import re
import sys
from dataclasses import dataclass
from pathlib import Path

from geo_diloco.common.observability import printable
from geo_diloco.errors import ConsentError

_IS_WINDOWS = sys.platform == "win32"
_WINDOWS_DEVICE = re.compile(r"(con|prn|aux|nul|conin\$|conout\$|com[\d¹²³]|lpt[\d¹²³]) *(\..*)?", re.IGNORECASE)
_SEPARATOR = re.compile(r"[/\\]")


def check_name(name: str) -> str:
    """Raise ValueError unless `name` leads only downwards, whichever slash separates its parts."""
    if "\0" in name or not {"", ".", ".."}.isdisjoint(_SEPARATOR.split(name)):
        raise ValueError("the name is not a relative path inside the corpus")
    return name


def why_not_on_windows(part: str) -> str | None:
    """Return why Windows would take one part of a path for something else, or None."""
    if ":" in part:
        return "has a colon, which names a drive or a stream on Windows"
    if _WINDOWS_DEVICE.fullmatch(part):
        return "has the name of a device on Windows"
    if part.endswith((".", " ")):
        return "ends in a dot or a space, which Windows drops"
    return None


def parts_below(name: str) -> list[str] | None:
    """Return the parts of a name that stays below any folder on this system, and None for any other name."""
    try:
        check_name(name)
        os.fsencode(name)
    except ValueError:
        return None
    if not _IS_WINDOWS:
        return name.split("/")
    parts = _SEPARATOR.split(name)
    return None if any(map(why_not_on_windows, parts)) else parts


@dataclass(frozen=True)
class LentFolder:
    """The folder or file of `--data-dir`. It may itself be a link, since the user has named it."""

    path: Path
    follows_links: bool = False
    """Whether the user also lends whatever the links in it lead to."""

    def join(self, name: str) -> str | None:
        """Return the path of a run's name in this folder, or None if the name is not one of a place inside it.

        The path need not exist. Raises ConsentError if a link on the way leads out.
        """
        parts = parts_below(name)
        if parts is None:
            return None
        path = str(self.path)
        for part in parts:
            path = os.path.join(path, part)  # pathlib would turn ./~ into ~, which means the home folder
            self.check(path)
        return path

    def check(self, path: str) -> None:
        """Raise ConsentError if `path` leads out of this folder. Nothing is opened."""
        if self.follows_links:
            return
        target = Path(os.path.realpath(path))
        if not target.is_relative_to(os.path.realpath(self.path)):
            raise ConsentError(
                printable(f"{path} leads out of --data-dir {self.path} through a link, to {target}"),
                remedy="join with --follow-links to lend what the folder's links lead to, or remove the link",
            )
