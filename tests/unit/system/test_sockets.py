"""Local commands and connection errors on every system."""

import asyncio
import errno
import os
import signal
import socket
from contextlib import closing
from types import SimpleNamespace

import pytest

from geo_diloco.node.api.thread import NodeThread
from geo_diloco.node.control.channel import CommandServer, PeerState, send_request, sockets_of
from geo_diloco.system import local_socket, network
from tests.support.systems import IS_WINE, is_private, windows_only

RUN = "ab" * 20


@pytest.fixture
def server(tmp_path, monkeypatch):
    """A server at a path that is too long for a socket on macOS. Its state is the request that it got."""
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / ("x" * 60)))
    if os.name == "posix":
        monkeypatch.setattr(local_socket, "sys", SimpleNamespace(platform="darwin"))
    with closing(CommandServer(RUN, lambda text: PeerState(run=RUN, run_dir="", pid=1, role="", state=text))) as made:
        yield made


def test_a_peer_without_a_unix_socket_obeys_only_its_user(server):
    assert sockets_of(RUN) == [server.path]
    assert is_private(server.path)
    with socket.create_connection(server._listener.socket.getsockname()) as stranger:
        stranger.sendall(b"leave")
        assert stranger.recv(100) == b""
    assert send_request(server.path, "pause").state == "pause"
    server.close()
    assert not sockets_of()


def test_the_port_of_a_dead_peer_is_not_dialed(server):
    dead = server.path.with_name(server.path.name + "0")
    with socket.create_server(("127.0.0.1", 0)) as another_program:
        dead.write_text(f"{another_program.getsockname()[1]} secret")
        assert send_request(dead, "leave") is None
        CommandServer(RUN, print).close()
    assert sockets_of() == [server.path]


def test_a_refused_connection_is_recognised():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        address = listener.getsockname()
    with pytest.raises(OSError) as caught:
        asyncio.run(asyncio.open_connection(*address))
    assert network.error_number(caught.value) == errno.ECONNREFUSED
    assert network.error_text(caught.value).lower() == "connection refused"


def test_the_kernel_counts_a_connections_progress():
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        socket.create_connection(listener.getsockname()) as client,
        listener.accept()[0] as accepted,
    ):
        client.sendall(bytes(1000))
        accepted.sendall(accepted.recv(1000))
        client.recv(1000)
        assert network.sent_bytes(client) == (None if IS_WINE else pytest.approx(1000, abs=200))


@windows_only
def test_a_server_outlives_a_client_that_was_lost_before_it_was_accepted(monkeypatch):
    accept = asyncio.IocpProactor.accept

    def lose_one(proactor, listener):
        monkeypatch.setattr(asyncio.IocpProactor, "accept", accept)
        lost = asyncio.Future()
        lost.set_exception(OSError(None, "The specified network name is no longer available", None, 64))
        return lost

    def greet(reader, writer):
        writer.write(b"hello")
        writer.close()

    async def ask():
        async with await asyncio.start_server(greet, "127.0.0.1", 0) as listener:
            reader, writer = await asyncio.open_connection(*listener.sockets[0].getsockname())
            with closing(writer):
                return await reader.read()

    monkeypatch.setattr(asyncio.IocpProactor, "accept", lose_one)
    with asyncio.Runner(loop_factory=network.new_event_loop) as runner:
        assert runner.run(ask()) == b"hello"


def test_the_nodes_loop_leaves_the_signals_to_the_script():
    """On Windows, a signal would print a traceback whenever that loop's socket is full or closed."""
    reader, writer = socket.socketpair()
    with reader, writer:
        writer.setblocking(False)
        before = signal.set_wakeup_fd(writer.fileno())
        try:
            NodeThread("node").stop(timeout_s=60)
        finally:
            after = signal.set_wakeup_fd(before)
        assert after == writer.fileno()
