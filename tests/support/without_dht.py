"""A fixture for tests of training whose peers are in several processes."""

import pytest


@pytest.fixture(autouse=True)
def without_dht(monkeypatch):
    """Do what `direct_peers` does, for child processes too. It applies to every test of a module that imports it."""
    monkeypatch.setenv("GEO_DILOCO_DHT_HOST", "none")
