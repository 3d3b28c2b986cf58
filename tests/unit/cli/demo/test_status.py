"""Reading the founder's status, over real HTTP."""

from __future__ import annotations

import http.server
import json
import threading
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from geo_diloco.cli.demo.status import StatusPoller
from geo_diloco.errors import RemoteProtocolError
from geo_diloco.runtime.net import client
from geo_diloco.runtime.wire.authorization import Principal
from geo_diloco.runtime.wire.identity import Identity
from geo_diloco.runtime.wire.status import RunStatus
from tests.support.demo_status import STATUS as EXAMPLE

IDENTITY = Identity.generate()
PRINCIPAL = Principal("ab" * 20, Identity.generate())
STATUS = EXAMPLE | {"peer": IDENTITY.peer_id}


@pytest.fixture(autouse=True)
def _long_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("geo_diloco.cli.demo.status._ANSWER_S", 60.0)


@contextmanager
def http_status(*bodies: bytes) -> Iterator[tuple[str, list[str]]]:
    """Serves the bodies in turn, the last one for ever; gives the address and the paths asked for."""
    asked: list[str] = []

    class Answer(http.server.BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            body = bodies[min(len(asked), len(bodies) - 1)]
            asked.append(self.path)
            self.send_response(200 if body else 500)
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

        def log_message(self, *_: object) -> None:
            pass

    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Answer) as http_side:
        http_side.socket = IDENTITY.tls_context().wrap_socket(http_side.socket, server_side=True)
        thread = threading.Thread(target=http_side.serve_forever, kwargs={"poll_interval": 0.01})
        thread.start()
        yield f"127.0.0.1:{http_side.server_address[1]}", asked
        http_side.shutdown()
        thread.join()


def test_a_status_is_read_whole() -> None:
    status = RunStatus.parse(STATUS)
    assert (status.seq, status.term, status.commits, status.tokens_total) == (42, 1, 39, 1234567)
    assert status.heldout == [(1, 5.6, 0.1), (30, 3.25, 20.0)]
    assert [(learner.step, learner.connected, learner.loss) for learner in status.learners] == [
        (120, True, 3.5),
        (7, False, None),
    ]
    assert status.rounds[0].quorum_wait_ms == 210 and status.rounds[0].reason == "all expected are here"
    assert status.to_json() == STATUS


@pytest.mark.parametrize("raw", [{}, {"seq": "many"}, {"learners": 3}, {"learners": [3]}, {"heldout": [[1]]}])
def test_missing_and_malformed_figures_read_as_nothing(raw: dict[str, object]) -> None:
    status = RunStatus.parse(raw | {"term": 2})
    assert (status.term, status.seq, status.finished, status.learners, status.heldout) == (2, 0, False, [], [])


@pytest.mark.parametrize("body", [b"[]", b"{", b"\xff\xfe", b"[" * 100_000], ids=len)
def test_what_isnt_a_json_object_is_refused(body: bytes) -> None:
    with http_status(body) as (address, _), pytest.raises(RemoteProtocolError, match="JSON"):
        client.poll_status(f"https://peer@{address}")


def test_a_poll_asks_the_status_route_and_keeps_the_answer() -> None:
    with http_status(json.dumps(STATUS).encode()) as (address, asked):
        poller = StatusPoller(address, PRINCIPAL)
        assert poller.poll() is poller.latest
        assert poller.latest is not None and poller.latest.seq == 42
        assert asked == ["/v1/status"]


def test_a_failed_poll_keeps_the_last_status_and_says_why() -> None:
    with http_status(json.dumps(STATUS).encode(), b"", b"nonsense", json.dumps(STATUS).encode()) as (address, _):
        poller = StatusPoller(address, PRINCIPAL)
        first = poller.poll()
        assert poller.poll() is None and "500" in poller.failure
        assert poller.poll() is None and "JSON" in poller.failure
        assert poller.latest is first
        assert poller.poll() is not None and poller.failure == ""
    assert poller.poll() is None and poller.failure != ""


def test_an_endless_status_is_cut_off(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(client, "STATUS_BYTES_MAX", 10)
    with http_status(json.dumps(STATUS).encode()) as (address, _):
        poller = StatusPoller(address, PRINCIPAL)
        assert poller.poll() is None
        assert "at most 10" in poller.failure


def test_a_proxy_in_the_environment_is_not_asked(monkeypatch: pytest.MonkeyPatch) -> None:
    with http_status(b"") as (proxy, _), http_status(json.dumps(STATUS).encode()) as (address, _):
        monkeypatch.setenv("http_proxy", f"http://{proxy}")
        assert StatusPoller(address, PRINCIPAL).poll() is not None


def test_the_thread_polls_by_itself_and_ends_with_the_block() -> None:
    with http_status(json.dumps(STATUS).encode()) as (address, _):
        seen = threading.Event()

        class Watched(StatusPoller):
            def poll(self) -> RunStatus | None:
                status = super().poll()
                seen.set()
                return status

        with Watched(address, PRINCIPAL, interval_s=0.01) as poller:
            assert seen.wait(120)
        assert poller.latest is not None
    assert not [thread for thread in threading.enumerate() if thread.name == "demo-status"]
