"""What every test runs under: no network hub, no settings of the person who runs them, no process left behind."""

from __future__ import annotations

import gc
import os
import socket
import tempfile
import time
import uuid
from collections.abc import Iterator
from pathlib import Path

import hypothesis
import psutil
import pytest

from tests.support import virtual_time as virtual

# Before the package binds it in default arguments. It is the real clock outside the `virtual_time` fixture.
time.monotonic = virtual.monotonic

# Before anything imports torch, hivemind or transformers.
os.environ.update(
    {
        "AWS_EC2_METADATA_DISABLED": "true",
        "HF_HUB_OFFLINE": "1",
        "TRANSFORMERS_OFFLINE": "1",
        "HIVEMIND_LOGLEVEL": "ERROR",
        "OMP_NUM_THREADS": "1",
        "MKL_NUM_THREADS": "1",
        "TOKENIZERS_PARALLELISM": "false",
    }
)
for _key in [key for key in os.environ if key.startswith("GEO_DILOCO_")]:
    del os.environ[_key]

_IS_SHARE = "PYTEST_XDIST_WORKER" in os.environ
_SESSION_VARIABLE = "PYTEST_SESSION_OF_GEO_DILOCO"
if not _IS_SHARE:
    os.environ[_SESSION_VARIABLE] = uuid.uuid4().hex
"""Inherited by every child, so that one left behind is known as ours, whoever its parent is by then."""

hypothesis.settings.register_profile(
    "here",
    derandomize=True,
    deadline=None,
    suppress_health_check=[hypothesis.HealthCheck.too_slow],
    max_examples=30,
    database=None,
)
hypothesis.settings.load_profile("here")


def pytest_xdist_auto_num_workers(config: pytest.Config) -> int:
    """The whole suite is shared by two processes; what is asked for by name, or slow, runs in this one alone."""
    is_whole = config.args_source is pytest.Config.ArgsSource.TESTPATHS and config.option.markexpr == "not slow"
    return 2 if is_whole else 0


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """One of the two has all tests that start processes and wait for them, the other begins with those that compute."""
    for item in items:
        is_integration = "integration" in item.path.parts
        item.add_marker(pytest.mark.xdist_group("integration" if is_integration else str(item.path)))


@pytest.fixture(scope="session", autouse=True)
def _state_home() -> Iterator[None]:
    """Runs, demos and identities of this session go to a folder of their own."""
    with tempfile.TemporaryDirectory(prefix="geo-diloco-tests-") as folder, pytest.MonkeyPatch.context() as patch:
        patch.setenv("XDG_STATE_HOME", folder)
        patch.setenv("XDG_CONFIG_HOME", folder)
        yield


@pytest.fixture(scope="session")
def repository() -> Path:
    """The folder that pyproject.toml is in."""
    return Path(__file__).resolve().parent.parent


@pytest.fixture
def virtual_time(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Put `asyncio.run` and `time.monotonic` on a clock that ignores machine load."""
    gc.freeze()  # a finalizer left by an earlier test may block until a deadline, which this clock would never reach
    monkeypatch.setattr(virtual, "now", time.monotonic())
    monkeypatch.setattr("asyncio.events.new_event_loop", virtual.VirtualTimeLoop)
    yield
    virtual.now = None
    gc.unfreeze()


@pytest.fixture
def closed_port() -> Iterator[int]:
    """A loopback port that refuses connections, and that no other process can take meanwhile."""
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        yield reserved.getsockname()[1]


def _left_behind() -> list[psutil.Process]:
    found = []
    for process in psutil.process_iter():
        try:
            if process.pid != os.getpid() and process.environ().get(_SESSION_VARIABLE) == os.environ[_SESSION_VARIABLE]:
                found.append(process)
        except psutil.Error:
            continue
    return found


@pytest.hookimpl(trylast=True)
def pytest_sessionfinish(session: pytest.Session) -> None:
    """No test may leave a process behind: a survivor fails the session, by name, and is ended."""
    if _IS_SHARE:
        return
    deadline = time.monotonic() + 30
    while (left := _left_behind()) and time.monotonic() < deadline:
        time.sleep(0.1)
    for process in left:
        try:
            print(f"\nleft behind by the tests: {process.pid} {' '.join(process.cmdline())[:200]}")
            process.kill()
        except psutil.Error:
            continue
    if left and session.exitstatus == pytest.ExitCode.OK:
        session.exitstatus = pytest.ExitCode.TESTS_FAILED
