"""A learner stays within its daily quota, as measured by a proxy that all of its traffic passes."""

import json
import signal
import socket
import socketserver
import threading
from contextlib import contextmanager, suppress
from dataclasses import replace

import pytest

from geo_diloco.runtime.wire.invite import Invite
from tests.fixtures.generate import MANIFEST
from tests.support.peers import Peers
from tests.support.ports import free_port
from tests.support.without_dht import without_dht  # noqa: F401

pytestmark = [pytest.mark.integration, pytest.mark.slow, pytest.mark.timeout(600)]
QUOTA = 1_000_000


@contextmanager
def counting_proxy(port, target_port):
    """Yield the list of the sizes that pass, in both directions."""
    sizes = []

    def copy(source, target):
        with suppress(OSError):
            while data := source.recv(1 << 16):
                sizes.append(len(data))
                target.sendall(data)
        with suppress(OSError):
            target.shutdown(socket.SHUT_RDWR)

    class Handler(socketserver.BaseRequestHandler):
        def handle(self):
            with suppress(OSError), socket.create_connection(("127.0.0.1", target_port)) as target:
                for each in (target, self.request):
                    each.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                answers = threading.Thread(target=copy, args=(target, self.request))
                answers.start()
                copy(self.request, target)
                answers.join()

    with socketserver.ThreadingTCPServer(("127.0.0.1", port), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield sizes
        finally:
            server.shutdown()


def test_a_volunteer_stops_at_its_quota_and_returns_on_the_next_day(tmp_path):
    (tmp_path / "run.toml").write_text(MANIFEST.replace("10000", "1000000"))
    outside = free_port()
    inside = free_port()
    with counting_proxy(outside, inside) as sizes, Peers(tmp_path) as peers:
        flags = "--run-dir", tmp_path / "founder", "--port", inside, "--announce", f"127.0.0.1:{outside}"
        peers.start("founder", "start", tmp_path / "run.toml", "--json", *flags)
        invite = Invite.parse(peers.wait_printed("founder")["learner_invite"])
        invite = replace(invite, contacts=(f"127.0.0.1:{outside}",)).to_string()
        join = "join", invite, "--run-dir", tmp_path / "ada", "--threads", 1, "--device", "cpu", "--pace", 30

        said = peers.run("ada", *join, "--quota", "10kB/day", status=2)
        assert "give a quota of several times that" in said
        (tmp_path / "ada/quota.json").unlink()
        before = sum(sizes)

        peers.start("ada", *join, "--quota", "1MB/day", forks_children=True)
        peers.wait(lambda: "sends and receives nothing until midnight UTC" in peers.log("ada"), "the wait")
        used = sum(sizes) - before
        print("share of the quota that passed the proxy:", used / QUOTA)
        assert 0.6 * QUOTA < used <= QUOTA
        (learner,) = peers.status("founder")["learners"]
        assert learner["has_left"] and learner["tokens_merged"]
        assert "GD-" not in peers.log("ada")
        assert peers.stop("ada", signal.SIGINT) == 0
        assert sum(sizes) - before == used

        usage = json.loads((tmp_path / "ada/quota.json").read_text())
        (tmp_path / "ada/quota.json").write_text(json.dumps(usage | {"day": usage["day"] - 1}))
        peers.start("ada", *join, "--quota", "1MB/day", forks_children=True)
        peers.wait_commits(2)
