import importlib

import pytest


@pytest.fixture(autouse=True)
def short_waits(monkeypatch):
    monkeypatch.setattr(importlib.import_module("geo_diloco.tools.admin.reform"), "SURVEY_S", 0.5)
    monkeypatch.setattr("geo_diloco.node.handlers.catchup.STALLED_S", 2.0)
