"""Port mapping on an installation without the extra `upnp`."""

import sys

import pytest

from geo_diloco.errors import ConfigError
from geo_diloco.runtime.net.port_mapping import UpnpRouter


def test_the_missing_library_is_named_with_a_way_around_it(monkeypatch):
    monkeypatch.setitem(sys.modules, "miniupnpc", None)
    with pytest.raises(ConfigError, match=r"-m pip install miniupnpc.*--announce HOST"):
        UpnpRouter()
