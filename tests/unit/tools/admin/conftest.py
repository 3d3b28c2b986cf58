"""Keep lookups away from the default port, where a real run may be listening."""

from importlib import import_module

import pytest

from geo_diloco.node import search
from geo_diloco.tools.admin.stopped import stopped_status


@pytest.fixture(autouse=True)
def _own_default_port(closed_port: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(search, "DEFAULT_HTTP_PORT", closed_port)


@pytest.fixture
def as_if_running(monkeypatch):
    """Let `rollback` take a stored folder's status for that of its running peer."""
    command = import_module("geo_diloco.tools.admin.rollback")
    monkeypatch.setattr(command, "is_held", lambda root: True)
    monkeypatch.setattr(command, "running_status", lambda folder, run: stopped_status(folder))
