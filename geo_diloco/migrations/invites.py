"""Read the invites of earlier releases, which users have passed on and which stay valid."""

from __future__ import annotations

import re
from typing import Any

_LIMITED_NAME = re.compile(r"(.*) \[machines: ([1-9][0-9]{0,3})\]")


def upgrade_invite(fields: dict[str, Any]) -> None:
    """Take the public URL out of `tls`, and drop `relay`, which only repeated what the contacts show."""
    fields.pop("relay", None)
    if isinstance(tls := fields.get("tls"), dict):
        fields.update(tls=True, public_url=tls.get("public_url", ""))


def split_limited_name(name: str) -> tuple[str, int]:
    """Return a grant's name and the limit on machines that once ended it, or 0."""
    limited = _LIMITED_NAME.fullmatch(name)
    return (name, 0) if limited is None else (limited[1], int(limited[2]))
