"""Keep lookups away from the default port, where a real run may be listening."""

import pytest

from geo_diloco.node import search


@pytest.fixture(autouse=True)
def _own_default_port(closed_port: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(search, "DEFAULT_HTTP_PORT", closed_port)
