"""Keep a peer's copy of the run's description."""

from __future__ import annotations

from pathlib import Path

from geo_diloco.common.description import (
    DESCRIPTION_BYTES_MAX,
    Description,
    description_bytes,
    model_differences,
    parse_description,
)
from geo_diloco.errors import RemoteProtocolError, RunDirError
from geo_diloco.manifest import PeerId
from geo_diloco.runtime.storage.disk import atomic_write

DESCRIPTION_FILE = "description.json"


def read_description(folder: Path) -> Description:
    """Return the description in a peer's folder, which is empty if there is none. Raises RunDirError."""
    path = folder / DESCRIPTION_FILE
    try:
        with path.open("rb") as file:
            return parse_description(file.read(DESCRIPTION_BYTES_MAX + 1))
    except FileNotFoundError:
        return {}
    except (OSError, RemoteProtocolError) as error:
        raise RunDirError(
            f"{path} is damaged ({error})", remedy="replace it with the copy in another peer's folder"
        ) from error


class DescriptionStore:
    """The description in one peer's folder. Methods that change it raise OSError."""

    def __init__(self, folder: Path) -> None:
        self._path = folder / DESCRIPTION_FILE
        self.parts = read_description(folder)
        self._only_author: PeerId | None = None
        """The peer that wrote all of it, while no other has agreed."""

    def offer(self, own: Description, author: PeerId, *, has_work: bool) -> None:
        """As the syncer, take the parts that the run lacks, unless the author's model is another one.

        Until the run `has_work`, a learner that is alone may correct its script. Raises RemoteProtocolError if the
        result would be too large.
        """
        is_first = not self.parts
        if model_differences(own, self.parts):
            if author == self._only_author and not has_work:
                self.replace(own)
            return
        self.replace(parse_description(description_bytes(own | self.parts)))
        if author != self._only_author:
            self._only_author = author if is_first else None

    def replace(self, parts: Description) -> None:
        if parts != self.parts:
            atomic_write(self._path, description_bytes(parts))
            self.parts = parts
