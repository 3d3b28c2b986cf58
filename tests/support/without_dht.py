"""A fixture for tests of training whose peers are in several processes."""

import pytest


@pytest.fixture(autouse=True)
def without_dht(monkeypatch, direct_peers):
    """Extend `direct_peers` to commands, which read the environment. It applies to the importing module."""
    monkeypatch.setenv("GEO_DILOCO_DHT_HOST", "none")
