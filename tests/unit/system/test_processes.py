"""Limits, priorities, stop signals and the desktop, with real processes."""

import ctypes
import os
import queue
import subprocess
import sys
import time
from contextlib import closing
from types import SimpleNamespace

import psutil
import pytest
import torch

from geo_diloco.common.observability import EventLog
from geo_diloco.config import PeerConfig
from geo_diloco.models.interrupts import StepInterrupted, checks_between_layers
from geo_diloco.node.control import supervisor
from geo_diloco.node.control.conditions import QUIET_S, IdleDetector
from geo_diloco.node.control.sensors import MachineUse, UseSensor
from geo_diloco.node.folder.rundir import RunDir
from geo_diloco.system import desktop, limited, name_lock, shell
from geo_diloco.system.limited import LimitedProcess, WorkerEnded
from geo_diloco.system.name_lock import NameLock, NameTaken
from tests.support.systems import CTRL_C_EVENT, CTRL_CLOSE_EVENT, IS_WINE, unix_only, windows_only
from tests.support.waiting import LIMIT_S

WORKER = """
import os, sys, time

def work(seconds):
    until = time.process_time() + seconds
    while time.process_time() < until:
        pass

def main(begin_task):
    for line in sys.stdin:
        begin_task()
        print(eval(line, globals() | locals()), flush=True)
"""


@pytest.fixture
def worker(tmp_path, monkeypatch):
    monkeypatch.setenv("HF_TOKEN", "secret")
    (tmp_path / "worker.py").write_text(WORKER)
    with closing(LimitedProcess(str(tmp_path / "worker.py"), memory_bytes=100 << 20, task_s=0.4)) as process:
        yield process


def run(code):
    return subprocess.run([sys.executable, "-c", code], capture_output=True, encoding="utf-8", timeout=LIMIT_S)


@pytest.mark.parametrize(
    ("task", "exceeded"),
    [
        (b"sum(range(10**15))", "time"),
        (b"len([(begin_task(), b'x' * 10**6) for _ in range(500)] + [time.sleep(60)])", "memory"),
        (b"os._exit(7)", None),
    ],
)
def test_a_worker_ends_at_its_limits(worker, task, exceeded):
    for _ in range(2):
        with pytest.raises(WorkerEnded) as caught:
            worker.ask(task)
        assert caught.value.exceeded == exceeded
        worker.close()


def test_each_task_has_its_own_time_and_waiting_is_free(worker):
    assert int(worker.ask(b"len([(begin_task(), work(0.1)) for _ in range(6)] + [time.sleep(0.5)])")) == 7
    assert worker.ask(b"'HF_TOKEN' in os.environ").strip() == b"False"


def test_the_parent_limits_memory_where_the_kernel_does_not(worker, monkeypatch):
    monkeypatch.setattr(limited, "_NEEDS_POLLING", True)
    monkeypatch.setattr(worker, "_memory_bytes", 40 << 20)
    with pytest.raises(WorkerEnded) as caught:
        worker.ask(b"len([b'x' * (45 << 20), time.sleep(60)])")
    assert caught.value.exceeded == "memory"


@windows_only
@pytest.mark.skipif(IS_WINE, reason="Wine does not enforce a job's limits")
def test_a_worker_cannot_start_a_process(worker):
    assert int(worker.ask(b"os.system('exit 0')")) != 0


def test_the_priority_is_lowered():
    ran = run("from geo_diloco.system.processes import *; lower_priority(); print(int(psutil.Process().nice()))")
    assert int(ran.stdout) == getattr(psutil, "BELOW_NORMAL_PRIORITY_CLASS", 19)


@pytest.mark.parametrize("platform", sorted({sys.platform, "darwin"}))
def test_a_name_has_one_holder(platform, tmp_path, monkeypatch):
    monkeypatch.setattr(name_lock, "sys", SimpleNamespace(platform=platform))
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    name = f"test {os.getpid()}"
    first = NameLock(name)
    with pytest.raises(NameTaken):
        NameLock(name)
    first.end()
    NameLock(name).end()


def test_the_deadline_ends_a_process_that_holds_the_gil():
    ran = run("from geo_diloco.node.control.deadline import *; LeaveDeadline(0.1, print).start(); sum(range(10**15))")
    assert ran.returncode != 0
    assert "--leave-within deadline" in ran.stderr


@windows_only
@pytest.mark.parametrize(("event", "expected"), [(CTRL_C_EVENT, "SIGINT False"), (CTRL_CLOSE_EVENT, "SIGBREAK True")])
def test_a_console_event_leaves_time_to_save(event, expected):
    ran = run(f"""
import ctypes, threading, time
from geo_diloco import system
from geo_diloco.node.api.signals import StopSignals
from tests.support.systems import deliver_console_event
ctypes.windll.kernel32.SetConsoleCtrlHandler(None, False)  # the parent may ignore Ctrl-C
names = []
with StopSignals(names.append):
    threading.Thread(target=deliver_console_event, args=({event},), daemon=True).start()
    while not names:
        time.sleep(0.01)
    time.sleep(0.3)
    print(*names, system.is_console_closing())
""")
    assert (ran.returncode, ran.stdout.strip()) == (0, expected), ran.stderr


def test_leaving_can_interrupt_a_backward_pass():
    def check():
        if not torch.is_grad_enabled():
            raise StepInterrupted

    model = torch.nn.Linear(1, 1)
    with checks_between_layers(model, check):
        for _ in range(100):
            loss = model(torch.ones(1))
            with pytest.raises(StepInterrupted):
                loss.backward()


@windows_only
def test_redirected_output_is_utf8():
    assert run("from geo_diloco import system; system.use_utf8_output(); print('\\u4f60')").stdout == "\u4f60\n"


@pytest.mark.skipif(not IS_WINE, reason="it would type on a real desktop")
@pytest.mark.parametrize(("device", "event"), [("keybd_event", (0x10, 0, 2, 0)), ("mouse_event", (1, 5, 5, 0, 0))])
def test_the_keyboard_and_the_mouse_count_as_input(device, event):
    sensor = UseSensor(cuda=False)
    time.sleep(0.5)
    assert sensor.sample().input_age_s > 0.4
    before = time.monotonic()
    getattr(ctypes.windll.user32, device)(*event)
    use = sensor.sample()
    assert use.input_age_s <= time.monotonic() - before + 0.1
    assert use.is_playing is False


def test_a_game_pauses_a_learner_without_any_input():
    detector = IdleDetector()
    assert "game" in detector.update(MachineUse(input_age_s=999, is_playing=True), 0)
    assert "game" in detector.update(MachineUse(input_age_s=999, is_playing=False), QUIET_S - 1)
    assert not detector.update(MachineUse(input_age_s=999, is_playing=False), QUIET_S)


@pytest.mark.parametrize(
    ("volunteer", "activity", "is_held"),
    [(False, "training", True), (False, "paused", False), (True, "training", False)],
)
def test_a_machine_stays_awake_to_train_unless_it_is_a_volunteers(volunteer, activity, is_held, tmp_path, monkeypatch):
    calls = queue.Queue()
    wake_lock = SimpleNamespace(hold=lambda: calls.put(True), release=lambda: calls.put(False))
    monkeypatch.setattr(supervisor, "WakeLock", lambda: wake_lock)
    monkeypatch.setattr(supervisor, "CHECK_S", 0.01)
    with closing(supervisor.PeerSupervisor("learner")) as peer:
        peer.control.activity = activity
        peer.start("ab" * 20, RunDir(tmp_path), PeerConfig(volunteer=volunteer), EventLog())
        assert calls.get(timeout=LIMIT_S) == is_held


@unix_only
def test_macos_stays_awake_through_one_helper_that_ends_on_release(tmp_path, monkeypatch):
    helper = tmp_path / "caffeinate"
    helper.write_text("#!/bin/sh\nexec sleep 600\n")
    helper.chmod(0o700)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    monkeypatch.setattr(desktop, "sys", SimpleNamespace(platform="darwin"))
    before = set(psutil.Process().children())
    wake_lock = desktop.WakeLock()
    wake_lock.hold()
    wake_lock.hold()
    (child,) = set(psutil.Process().children()) - before
    wake_lock.release()
    assert not child.is_running()


@pytest.mark.parametrize(
    ("text", "quoted"),
    [(r"C:\runs\peer-1", r"C:\runs\peer-1"), ("Zoë's $run", "'Zoë''s $run'"), ("a’;b", "'a’’;b'"), ("", "''")],
)
def test_text_stays_text_in_powershell(text, quoted, monkeypatch):
    monkeypatch.setattr(shell, "sys", SimpleNamespace(platform="win32"))
    assert shell.quote(text) == quoted
