"""A Python that is built for old systems, such as conda's, lacks the names of some features of today's kernel."""

import runpy
import socket
import sys

import pytest

from geo_diloco.runtime.net import sockets
from geo_diloco.runtime.wire.identity import Identity

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs Linux")


def test_a_sender_stops_soon_after_its_receivers_buffer_is_full(monkeypatch):
    monkeypatch.delattr(socket, "TCP_NOTSENT_LOWAT", raising=False)
    prepare = runpy.run_path(sockets.__file__)["prepare"]
    with socket.create_server(("127.0.0.1", 0)) as receiver, socket.socket() as sender:
        prepare(receiver, congestion=(), receive_bytes=4096)
        prepare(sender, congestion=())
        sender.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1 << 20)
        sender.connect(receiver.getsockname())
        sender.setblocking(False)
        assert sender.send(bytes(1 << 20)) < 4 * sockets.UNSENT_BYTES_MAX


def test_a_tls_key_needs_no_temporary_folder(monkeypatch, tmp_path):
    monkeypatch.delattr("os.memfd_create", raising=False)
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path / "missing"))
    assert Identity.generate().tls_context()
