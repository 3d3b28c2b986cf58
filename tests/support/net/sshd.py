"""Run OpenSSH's server and client inside network namespaces, with keys of their own."""

import shutil
import socket
import subprocess
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.support.waiting import wait_until


def is_listening(network, host, port):
    with network.inside(host), socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


@contextmanager
def running(network, host, command, port, *, listener):
    """Run a command on a host, and wait until the host `listener` has the port open."""
    with network.inside(host):
        process = subprocess.Popen(command, stdin=subprocess.DEVNULL)
    try:
        wait_until(lambda: process.poll() is not None or is_listening(network, listener, port), command[0])
        assert process.poll() is None, command
        yield
    finally:
        process.kill()
        process.wait()


@contextmanager
def sshd(network, host, folder, *settings):
    """Yield the options with which `ssh` logs in to the host as root."""
    if not all(map(shutil.which, ("sshd", "ssh", "ssh-keygen"))):
        pytest.skip("needs OpenSSH's server and client")
    for key in ("host-key", "user-key"):
        subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", folder / key], check=True)
    (folder / "known-hosts").write_text(f"{network.address(host)} {(folder / 'host-key.pub').read_text()}")
    own = f"HostKey {folder}/host-key", f"AuthorizedKeysFile {folder}/user-key.pub", "StrictModes no", "PidFile none"
    (folder / "sshd.conf").write_text("\n".join((*own, "PasswordAuthentication no", *settings, "")))
    Path("/run/sshd").mkdir(exist_ok=True)
    with running(network, host, [shutil.which("sshd"), "-D", "-e", "-f", folder / "sshd.conf"], 22, listener=host):
        yield ["-F", "none", "-i", str(folder / "user-key"), "-o", f"UserKnownHostsFile={folder}/known-hosts"]
