"""When a learner pauses by itself."""

import os
import time
from collections.abc import Iterator
from datetime import datetime
from pathlib import Path
from types import SimpleNamespace

import psutil
import pytest

from geo_diloco.common.observability import EventLog
from geo_diloco.config import PeerConfig
from geo_diloco.config.hours import Hours
from geo_diloco.learner.lifecycle.control import TrainingControl
from geo_diloco.node.control.conditions import IdleDetector, PauseConditions
from geo_diloco.node.control.sensors import MachineUse, UseSensor


@pytest.fixture(autouse=True)
def _central_europe() -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TZ", "CET-1CEST,M3.5.0,M10.5.0/3")
        time.tzset()
        yield
    time.tzset()


def at(text: str) -> float:
    return datetime.fromisoformat(text).timestamp()


@pytest.mark.parametrize(("day", "length"), [("2025-01-10", 9), ("2025-03-29", 8), ("2025-10-25", 10)])
def test_a_night_follows_the_wall_clock(day: str, length: int) -> None:
    hours, noon = Hours.parse("22:00-7:00"), at(f"{day} 12:00")
    assert hours.next_start(noon) == at(f"{day} 22:00")
    assert sum(noon + 60 * minute in hours for minute in range(1440)) == 60 * length


@pytest.mark.parametrize(("window", "start"), [("02:30-04:00", "30 03:00"), ("02:10-02:20", "31 02:10")])
def test_a_start_in_the_skipped_hour_moves_to_the_next_real_minute(window: str, start: str) -> None:
    assert Hours.parse(window).next_start(at("2025-03-30 01:00")) == at(f"2025-03-{start}")


def test_each_reason_is_withdrawn_separately(monkeypatch: pytest.MonkeyPatch) -> None:
    battery, control = SimpleNamespace(power_plugged=False), TrainingControl()
    monkeypatch.setattr(psutil, "sensors_battery", lambda: battery)
    config = PeerConfig(hours="22:00-24:00,5:00-6:00", pause_on_battery=True)
    conditions = PauseConditions(config, control, EventLog(), cuda=False)
    control.pause("manual")
    conditions.check(at("2025-01-10 00:00"))
    assert "until 05:00 CET" in control.pause_reasons[1]
    conditions.check(at("2025-01-10 05:00"))
    assert control.pause_reasons == ("manual", "on battery power (until plugged in)")
    battery.power_plugged = True
    conditions.check(at("2025-01-10 23:59"))
    assert control.pause_reasons == ("manual",)


@pytest.mark.parametrize("kind", ["cpu", "gpu"])
def test_short_bursts_and_lulls_change_nothing(kind: str) -> None:
    detector = IdleDetector()
    loads = [0.9] * 5 + [0.2] * 95 + [0.9] * 20 + [0.0] * 30 + [0.2] * 150 + [0.0] * 100
    paused = [second for second, load in enumerate(loads) if detector.update(MachineUse(**{kind: load}), second)]
    assert paused == list(range(110, 360))


def test_input_pauses_at_once() -> None:
    assert "someone" in IdleDetector().update(MachineUse(input_age_s=1), 0)
    assert not IdleDetector().update(MachineUse(input_age_s=61), 0)


def test_the_sensor_leaves_out_our_own_load(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    table = f"# gpu pid type sm mem\n 0 {os.getpid()} C 60 1\n 0 9999997 C+G 30 1\n 0 9999998 G - -\n 1 9999999 C 99 1"
    for name, output in {"nvidia-smi": table, "xprintidle": "2500"}.items():
        (tmp_path / name).write_text(f"#!/bin/sh\necho '{output}'\n")
        (tmp_path / name).chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setenv("DISPLAY", "")
    machine = SimpleNamespace(user=0, nice=0, system=0, idle=0)
    own = SimpleNamespace(user=0, system=0, children_user=0, children_system=0)
    monkeypatch.setattr(psutil, "users", list)
    monkeypatch.setattr(psutil, "cpu_times", lambda: machine)
    monkeypatch.setattr(psutil.Process, "cpu_times", lambda self: own)
    monkeypatch.setattr(psutil.Process, "children", lambda self, recursive: [self])
    sensor = UseSensor(cuda=True)
    machine.nice, machine.user, machine.idle, own.user = 8, 1, 1, 4
    assert sensor.sample() == MachineUse(cpu=0.1, gpu=0.3, input_age_s=2.5)
