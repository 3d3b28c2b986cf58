"""The record of its other runs that a public group publishes beside its page."""

from __future__ import annotations

from contextlib import suppress

from pydantic import BaseModel, ValidationError

from geo_diloco.monitoring.public_page.summary import PublicStage


class GroupHistory(BaseModel):
    """What the group's page adds to that of the current run. It is published, so that a member can keep the page."""

    run: str
    name: str
    invite: str
    stages: tuple[PublicStage, ...]
    people: list[tuple[str, str, int, int]]
    """The totals of the other runs."""

    @classmethod
    def parse(cls, data: bytes) -> GroupHistory | None:
        """Return None if the file is missing or malformed."""
        with suppress(ValidationError):
            return cls.model_validate_json(data)
        return None
