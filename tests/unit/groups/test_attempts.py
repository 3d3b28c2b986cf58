"""When a member tries again, and when its job ends."""

from types import SimpleNamespace

import pytest

from geo_diloco.common import silence
from geo_diloco.errors import (
    ConfigError,
    ConsentError,
    DataError,
    ExcludedError,
    GeoDilocoError,
    InterconnectError,
    RankError,
    RefusedError,
    ResourceError,
    RunDirError,
)
from geo_diloco.node.folder.rundir import RunDir
from geo_diloco.node.processes import attempts
from geo_diloco.runtime.wire.group import GroupStage, MemberState
from tests.support.scripted_member import Bench


@pytest.fixture
def clock(monkeypatch):
    clock = SimpleNamespace(now=0, monotonic=lambda: clock.now)
    monkeypatch.setattr(attempts, "time", clock)
    monkeypatch.setattr(silence, "time", clock)
    return clock


def save(bench, name):
    path = RunDir(bench.learners[-1].order.run_dir).checkpoint / name
    path.mkdir(parents=True)
    return path


def wait_after(failure, bench, clock):
    """Return the seconds until the member trains again, or leaves."""
    bench.end(failure=failure)
    for seconds in range(1000):
        if bench.act() == MemberState.TRAINING or bench.member.is_leaving:
            return seconds
        clock.now += 1
    pytest.fail("the member has given up")


@pytest.mark.parametrize(
    "kind", [GeoDilocoError, ResourceError, RunDirError, DataError, ConfigError, ConsentError, ExcludedError]
)
def test_the_delay_grows_until_a_new_checkpoint_appears(tmp_path, monkeypatch, clock, kind):
    bench = Bench(tmp_path, monkeypatch)
    bench.tell(GroupStage.TRAINING)
    checkpoint = save(bench, "save-1")
    assert [wait_after(kind("no"), bench, clock) for _ in range(13)] == [1, 2, 4, 8, 16, 32, 64, 128, 256, *[300] * 4]
    assert checkpoint.exists()
    save(bench, ".save-draft")
    assert wait_after(kind("no"), bench, clock) == 300
    save(bench, "save-2")
    assert wait_after(kind("no"), bench, clock) == 1


@pytest.mark.parametrize(
    ("kind", "has_trained", "tries"),
    [
        (RefusedError, True, 1),
        (InterconnectError, False, 3),
        (InterconnectError, True, 3),
        (ResourceError, False, 5),
        (ResourceError, True, 12),
        (RankError, True, 12),
    ],
)
def test_a_job_that_cannot_go_on_fails_and_keeps_its_checkpoint(tmp_path, monkeypatch, clock, kind, has_trained, tries):
    bench = Bench(tmp_path, monkeypatch, is_job=True)
    bench.tell(GroupStage.TRAINING)
    if has_trained:
        save(bench, "save-1")
    for _ in range(tries):
        assert not bench.member.is_leaving
        wait_after(kind("no"), bench, clock)
    assert isinstance(bench.member.failure, kind)
    assert bool(bench.runs()) == has_trained


@pytest.mark.parametrize(("lasts_s", "gives_up"), [(480, True), (1800, False)])
def test_a_job_that_keeps_crashing_ends_in_spite_of_its_checkpoints(tmp_path, monkeypatch, clock, lasts_s, gives_up):
    bench = Bench(tmp_path, monkeypatch, is_job=True)
    bench.tell(GroupStage.TRAINING)
    for number in range(30):
        assert not bench.member.is_leaving
        clock.now += lasts_s
        save(bench, f"save-{number}")
        wait_after(RankError("no"), bench, clock)
    assert bench.member.is_leaving == gives_up


def test_a_job_restarts_a_learner_that_a_stray_signal_has_stopped(tmp_path, monkeypatch, clock):
    bench = Bench(tmp_path, monkeypatch, is_job=True)
    bench.tell(GroupStage.TRAINING)
    assert wait_after(None, bench, clock) == 1


@pytest.mark.parametrize("exits", [False, True])
def test_a_job_exits_with_the_run_only_if_asked(tmp_path, monkeypatch, exits):
    bench = Bench(tmp_path, monkeypatch, is_job=True, exits_with_run=exits)
    for stage in (GroupStage.TRAINING, GroupStage.CLOSED, GroupStage.TRAINING):
        bench.tell(stage)
        assert not bench.member.is_leaving
    bench.end(is_finished=True)
    assert bench.member.is_leaving == exits
    assert bench.member.failure is None


def test_a_job_that_finds_no_run_fails_and_sleep_does_not_count(tmp_path, monkeypatch, clock):
    member = Bench(tmp_path, monkeypatch, exits_with_run=True).member
    clock.now += 86400
    for _ in range(1800):
        assert not member.is_leaving
        member.act()
        clock.now += 1
    assert "no run for 30 minutes" in str(member.failure)
