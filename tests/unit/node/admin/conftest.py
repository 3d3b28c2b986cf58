"""Keep lookups away from the default port, where a real run may be listening."""

import pytest

from geo_diloco.node.admin import locate


@pytest.fixture(autouse=True)
def _own_default_port(closed_port: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(locate, "DEFAULT_HTTP_PORT", closed_port)
