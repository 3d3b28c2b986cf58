"""Read the invites of earlier releases, which users have passed on and which stay valid."""

from __future__ import annotations

from typing import Any


def upgrade_invite(fields: dict[str, Any]) -> None:
    """Take the public URL out of `tls`, and drop `relay`, which only repeated what the contacts show."""
    fields.pop("relay", None)
    if isinstance(tls := fields.get("tls"), dict):
        fields.update(tls=True, public_url=tls.get("public_url", ""))
