"""Fill a small file system."""

from pathlib import Path

import pytest


def fill(path: Path) -> None:
    with path.open("wb", buffering=0) as file, pytest.raises(OSError, match="No space"):
        file.writelines(iter(lambda: bytes(1 << 20), b""))
