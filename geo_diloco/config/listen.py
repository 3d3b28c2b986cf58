"""Parse `[HOST:]PORT`, the address of a monitoring server."""

from __future__ import annotations

import re

LISTEN_FORM = "PORT or HOST:PORT, such as 31350 or 0.0.0.0:31350"
_ADDRESS = re.compile(r"(?:([A-Za-z0-9._-]{1,253}|\[[0-9A-Fa-f:.]{2,45}\]):)?([0-9]{1,5})")


def split_listen(address: str) -> tuple[str, int]:
    """Return the host, which defaults to loopback, and the port. Raises ValueError."""
    match = _ADDRESS.fullmatch(address)
    if match is None or int(match[2]) > 65535:
        raise ValueError(f"wanted {LISTEN_FORM}")
    return (match[1] or "127.0.0.1").strip("[]"), int(match[2])
