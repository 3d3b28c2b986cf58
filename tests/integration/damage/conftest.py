import pytest


@pytest.fixture(autouse=True)
def short_waits(monkeypatch):
    monkeypatch.setattr("geo_diloco.node.handlers.catchup.STALLED_S", 2.0)
