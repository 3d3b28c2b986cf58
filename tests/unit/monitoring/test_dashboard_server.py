"""The dashboard's server and flags, without a browser."""

from __future__ import annotations

import http.client
import json
import math
import socket
from contextlib import closing

import pytest
from yarl import URL

from geo_diloco.cli.monitor.dashboard import dashboard, optional_dashboard
from geo_diloco.errors import ConfigError, RunDirError
from geo_diloco.monitoring.dashboard import server
from geo_diloco.monitoring.dashboard.payload import SHOWN_FIELDS, page_json
from geo_diloco.monitoring.health import Observation
from geo_diloco.runtime.wire.status import RunStatus
from geo_diloco.tools.admin.dashboard import Dashboard
from tests.support.waiting import wait_until


@pytest.fixture
def page():
    with Dashboard(("127.0.0.1", 0), ["Run.example.org"]) as page:
        yield page


def request(page, path="/", method="GET", *, prefix=None, **headers):
    prefix = URL(page.server.url).path.rstrip("/") if prefix is None else prefix
    with closing(http.client.HTTPConnection("127.0.0.1", URL(page.server.url).port)) as connection:
        connection.request(method, prefix + path, headers=headers)
        response = connection.getresponse()
        return response.status, response.headers, response.read()


def test_only_known_host_names_are_served(page):
    for host in ("localhost:8000", "127.0.0.1", "[::1]:80", "run.EXAMPLE.org"):
        assert request(page, "/status.json", Host=host)[0] == 200
    for host in ("other.example", "localhost.other.example", "127.0.0.1.other.example:80", "[", ""):
        assert request(page, "/status.json", Host=host)[0] in (400, 421)


def test_nothing_is_served_without_the_secret_in_the_address(page):
    with Dashboard(("127.0.0.1", 0)) as other:
        others = URL(other.server.url).path.rstrip("/")
    for prefix in ("", "/", "/%C3%A9", others):
        assert {request(page, path, prefix=prefix)[0] for path in ("/", "/status.json", "/main.js")} == {404}


def test_only_the_page_is_served_and_only_for_reading(page):
    policy = request(page)[1]["Content-Security-Policy"]
    assert "default-src 'none'" in policy and "unsafe" not in policy
    assert b"plotly.js" in request(page, "/plotly.min.js")[2][:100]
    assert {request(page, path)[0] for path in ("/../server.py", "/%2e%2e/server.py", "/v1/status")} == {404}
    assert request(page, "/status.json", "POST")[0] == 405


def test_a_busy_port_is_an_error_only_if_it_was_chosen(monkeypatch):
    with socket.create_server(("127.0.0.1", 0)) as busy:
        port = busy.getsockname()[1]
        monkeypatch.setattr(server, "DEFAULT_PORT", port)
        with optional_dashboard(True, None) as page:
            assert request(page)[0] == 200 and URL(page.server.url).host == "127.0.0.1"
        with pytest.raises(ConfigError, match="already in use"), optional_dashboard(False, str(port)):
            pass


@pytest.mark.parametrize("rank", ["0", "1"])
def test_only_rank_zero_serves(monkeypatch, rank):
    monkeypatch.setenv("WORLD_SIZE", "2")
    monkeypatch.setenv("RANK", rank)
    with optional_dashboard(True, "0") as page:
        assert (page is not None) == (rank == "0")


def test_bad_arguments(tmp_path):
    for listen in ("", "70000", "http://localhost:80"):
        with pytest.raises(ConfigError, match="HOST:PORT"):
            dashboard(str(tmp_path), listen)
    with pytest.raises(ConfigError, match="--allow-host"):
        dashboard(str(tmp_path), "0", ["https://run.example.org"])
    with pytest.raises(RunDirError):
        dashboard(str(tmp_path), "0")


def test_a_peers_dashboard_shows_its_error(page, tmp_path):
    page.watch_on_demand(tmp_path / "missing")
    wait_until(lambda: b"no such folder" in request(page, "/status.json")[2], "the error")


def test_the_document_is_strict_json_without_private_fields():
    text = page_json(Observation(RunStatus(name="NaN", heldout=[(1, math.nan, 0.0)], from_folder="/private")))
    status = json.loads(text, parse_constant=pytest.fail)["status"]
    assert status.keys() == SHOWN_FIELDS and "/private" not in text
    assert (status["name"], status["heldout"]) == ("NaN", [[1, None, 0.0]])
