"""What every test runs under: no network hub, no settings of the person who runs them, no process left behind."""

from __future__ import annotations

import atexit
import gc
import os
import re
import shutil
import socket
import tempfile
import time
import uuid
from collections.abc import Iterator
from multiprocessing import forkserver, resource_tracker
from pathlib import Path

import hypothesis
import psutil
import pytest

from tests.support import costs, forks, pacing, prepared
from tests.support import virtual_time as virtual
from tests.support.tiers import CI_MATCHES, CI_TESTS, QUICK_PATHS, SIMULATIONS, SLOW_PATHS, WEEKLY_CASES

# Before the package binds it in default arguments. It is the real clock outside the `virtual_time` fixture.
time.monotonic = virtual.monotonic

# Before anything imports torch, hivemind or transformers.
os.environ.update(
    {
        "AWS_EC2_METADATA_DISABLED": "true",
        "GOGC": "1000",  # p2pd builds a large table at each start, and Go would scan it again and again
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
# Without cached bytecode, each of some hundred child processes would compile the package again.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
forks.install()

_IS_SHARE = "PYTEST_XDIST_WORKER" in os.environ
_SESSION_VARIABLE = "PYTEST_SESSION_OF_GEO_DILOCO"
if not _IS_SHARE:
    os.environ[_SESSION_VARIABLE] = uuid.uuid4().hex
"""Inherited by every child, so that one left behind is known as ours, whoever its parent is by then."""
if not _IS_SHARE:
    os.environ[prepared.FOLDER_VARIABLE] = tempfile.mkdtemp(prefix="geo-diloco-prepared-")
elif os.nice(0) <= 0:  # a new session would lose a low priority
    os.setsid()  # Linux shares the processor among sessions, and every peer has its own

hypothesis.settings.register_profile(
    "here",
    derandomize=True,
    deadline=None,
    suppress_health_check=[hypothesis.HealthCheck.too_slow],
    max_examples=30,
    database=None,
)
hypothesis.settings.load_profile("here")


EXPECTED_SKIPS = {
    "it would type on a real desktop",
    "needs CUDA",
    "needs Windows",
    "needs an accelerator",
    "needs the simulated accelerator",
    "needs two CUDA devices",
    "run .ci/windows",
}
"""What a Linux machine without a GPU cannot do. With --strict-skips, any other reason fails the test."""


def pytest_configure(config: pytest.Config) -> None:
    from geo_diloco.system.quick_exit import skip_last_collections

    atexit.register(skip_last_collections)  # Triton would report the objects that the hooks below freeze as leaks
    config.pluginmanager.register(costs.Meter())
    if not _IS_SHARE:
        config.pluginmanager.register(costs.Recorder())
    pytest.register_assert_rewrite(*(f"tests.journeys.{name}" for name in ("checks", "events", "group", "run")))


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--strict-skips", action="store_true", help="fail a test that skips for an unexpected reason")


def _fail_unexpected_skip(config: pytest.Config, report: pytest.TestReport | pytest.CollectReport) -> None:
    if not config.option.strict_skips or not report.skipped or hasattr(report, "wasxfail"):
        return
    reason = report.longrepr[2].removeprefix("Skipped: ")
    if reason not in EXPECTED_SKIPS:
        report.outcome = "failed"
        report.longrepr = f"unexpected skip: {reason}"


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport(item: pytest.Item) -> Iterator[None]:
    report = yield
    _fail_unexpected_skip(item.config, report)
    return report


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector: pytest.Collector) -> Iterator[None]:
    report = yield
    _fail_unexpected_skip(collector.config, report)
    return report


def pytest_xdist_auto_num_workers(config: pytest.Config) -> int:
    """Use two workers for a whole suite, and none for named files."""
    return 2 if config.args_source is pytest.Config.ArgsSource.TESTPATHS else 0


def pytest_itemcollected(item: pytest.Item) -> None:
    """Derive a test's marks. Long tests are distributed one by one, and the others by file."""
    if item.get_closest_marker("benchmark"):
        item.add_marker(pytest.mark.weekly)
    if item.get_closest_marker("weekly") or item.get_closest_marker("costly"):
        item.add_marker(pytest.mark.slow)
    if item.get_closest_marker("alone"):
        item.add_marker(pytest.mark.xdist_group("alone"))
    elif not item.get_closest_marker("slow") and "integration" not in item.path.parts:
        item.add_marker(pytest.mark.xdist_group(str(item.path)))
    if item.nodeid.startswith(SLOW_PATHS) and not item.nodeid.startswith(QUICK_PATHS):
        item.add_marker(pytest.mark.slow)
    function = item.nodeid.partition("[")[0]
    is_weekly = bool(item.get_closest_marker("weekly"))
    if not item.get_closest_marker("benchmark"):
        item.config.stash.setdefault(WEEKLY_CASES, {}).setdefault(function, []).append(is_weekly)
    may_be_listed = item.get_closest_marker("slow") and not (is_weekly or item.get_closest_marker("device"))
    if may_be_listed and (lines := CI_TESTS & {function, item.nodeid}):
        item.add_marker(pytest.mark.ci)
        item.config.stash.setdefault(CI_MATCHES, set()).update(lines)
    if may_be_listed and item.nodeid.startswith(SIMULATIONS) and not item.get_closest_marker("costly"):
        item.add_marker(pytest.mark.ci)


def _keep_shard(config: pytest.Config, items: list[pytest.Item]) -> None:
    """With TEST_SHARD=K/N, keep every Nth of the selected tests, starting at the Kth."""
    if not (shard := os.environ.get("TEST_SHARD")):
        return
    match = re.fullmatch(r"([1-9][0-9]*)/([1-9][0-9]*)", shard)
    if match is None or int(match[1]) > int(match[2]):
        raise pytest.UsageError(f"TEST_SHARD={shard}: give K/N with K from 1 to N, such as 2/8")
    kept = items[int(match[1]) - 1 :: int(match[2])]
    config.hook.pytest_deselected(items=list(set(items) - set(kept)))
    items[:] = kept


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Run the tests with real processes first, since they are the longest, and those marked `alone` last.

    Journeys compute while most of the others wait, so they are spread among the others' files.
    """
    _keep_shard(config, items)

    def stage(item: pytest.Item) -> int:
        if item.get_closest_marker("alone"):
            return 2
        return 0 if item.get_closest_marker("integration") else 1

    if _IS_SHARE:
        files = list(dict.fromkeys(each.path for each in items))
        journeys = [each for each in items if "journeys" in each.path.parts and stage(each) == 0]
        places = {each: 1.5 * number for number, each in enumerate(journeys)}
        places |= {path: number for number, path in enumerate(files)}
        items.sort(key=lambda item: (stage(item), places.get(item, places[item.path])))


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_protocol(item: pytest.Item) -> Iterator[None]:
    """Keep the other workers idle during a test marked `alone`. The wait does not count against its timeout."""
    if not _IS_SHARE:
        return (yield)
    import fcntl  # Windows runs its tests without workers

    shared_folder = os.open(Path(item.config.option.basetemp).parent, os.O_RDONLY)
    try:
        fcntl.flock(shared_folder, fcntl.LOCK_EX if item.get_closest_marker("alone") else fcntl.LOCK_SH)
        return (yield)
    finally:
        fcntl.flock(shared_folder, fcntl.LOCK_UN)  # a forked child may still hold the descriptor
        os.close(shared_folder)


@pytest.hookimpl(wrapper=True, specname="pytest_runtest_protocol")
def pytest_runtest_protocol_paced(item: pytest.Item) -> Iterator[None]:
    """Pace the learners of a test with the mark `paced`, and those of the shared fixtures that it sets up."""
    with pytest.MonkeyPatch.context() as patch:
        if item.get_closest_marker("paced"):
            pacing.install()
            patch.setenv(pacing.VARIABLE, str(Path(os.environ[prepared.FOLDER_VARIABLE], f"unpaced-{os.getpid()}")))
        return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Iterator[None]:
    gc.disable()  # imports make a million objects, and hardly any garbage
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.enable()


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup() -> None:
    """Finalize the last test's garbage, and spare later collections everything else.

    A collection that visits all of torch and transformers takes half a second, and loading a model asks for several.
    """
    gc.collect()
    gc.freeze()


@pytest.fixture(scope="module", autouse=True)
def _state_home() -> Iterator[None]:
    """Give each file's runs and identities a folder of their own, because `init` and `start` read all earlier runs."""
    home = tempfile.TemporaryDirectory(prefix="geo-diloco-tests-", ignore_cleanup_errors=True)
    with home as folder, pytest.MonkeyPatch.context() as patch:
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
    monkeypatch.setattr(virtual, "now", time.monotonic())
    monkeypatch.setattr("asyncio.events.new_event_loop", virtual.VirtualTimeLoop)
    yield
    virtual.now = None


@pytest.fixture
def direct_peers(monkeypatch: pytest.MonkeyPatch) -> None:
    """Give this process's `found` and `join` the default `dht_host="none"`, which saves a start of p2pd each."""
    from geo_diloco.config import peer

    load = peer.load_peer_config

    def load_without_dht(flags, **options):
        return load({"dht_host": peer.NO_HOST} | flags, **options)

    monkeypatch.setattr(peer, "load_peer_config", load_without_dht)


@pytest.fixture
def short_survey(monkeypatch: pytest.MonkeyPatch) -> None:
    """Spare `reform` its wait for learners' offers. Use it only where no learner is an elector."""
    from geo_diloco.tools.admin.reform import _survey

    monkeypatch.setitem(_survey.__kwdefaults__, "for_s", 2.0)


@pytest.fixture
def closed_port() -> Iterator[int]:
    """A loopback port that refuses connections, and that no other process can take meanwhile."""
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        yield reserved.getsockname()[1]


def _left_behind() -> list[psutil.Process]:
    found = []
    # The helpers of multiprocessing end with this process.
    own = (os.getpid(), resource_tracker._resource_tracker._pid, forkserver._forkserver._forkserver_pid)
    for process in psutil.process_iter():
        try:
            if process.pid not in own and process.environ().get(_SESSION_VARIABLE) == os.environ[_SESSION_VARIABLE]:
                is_wine_desktop = process.cmdline()[-1:] == ["/desktop"]
                if not is_wine_desktop:
                    found.append(process)
        except psutil.Error:
            continue
    return found


@pytest.hookimpl(trylast=True)
def pytest_sessionfinish(session: pytest.Session) -> None:
    """No test may leave a process behind: a survivor fails the session, by name, and is ended."""
    forks.stop()
    if _IS_SHARE:
        return
    shutil.rmtree(os.environ[prepared.FOLDER_VARIABLE], ignore_errors=True)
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
