"""A machine with several GPUs has a learner on each. The program is a stand-in that records its orders."""

import json
import subprocess
import sys
from contextlib import closing
from types import SimpleNamespace
from unittest.mock import MagicMock, Mock

import pytest
import torch

from geo_diloco.cli.init import _learners_device
from geo_diloco.config import PeerConfig
from geo_diloco.groups.site import GpuLearners
from geo_diloco.node.processes import process
from geo_diloco.node.processes.process import JoinOrder
from geo_diloco.serving import program
from geo_diloco.serving.attended import AttendedRun
from tests.support.waiting import wait_until

PROGRAM = """
import json, sys

def report(event, **fields):
    print(json.dumps({"event": event, **fields}), flush=True)

settings = json.loads(input())
report("device", name="", has_gpu=False, gpus=["cuda:0", "cuda:1", "cuda:2"])
order = json.loads(input())
settings |= order["settings"]
if settings["device"] == "cuda:2":
    sys.exit(report("ended", kind="ModelError", problem="too small"))
report("ready")
input()
print(json.dumps(order | settings), file=sys.stderr, flush=True)
sys.stdin.read()
report("ended", is_finished=False, tokens=10)
"""


@pytest.fixture(autouse=True)
def stand_in(monkeypatch):
    def start(command, **options):
        return subprocess.Popen([sys.executable, "-S", "-c", PROGRAM], **options)

    monkeypatch.setattr(process, "start_detached", start)


def train(config, order):
    """Return the outcome, the line about the GPU that is too small, and the settings of the other two."""
    lines = []
    learners = GpuLearners(config, lines.append)
    try:
        learners.join("run", order)
        wait_until(lambda: learners.poll() or learners.is_ready, "the learners that fit")
        learners.begin()
        wait_until(lambda: learners.poll() or len(lines) == 3, "them to begin")
    finally:
        learners.close()
    return learners.poll(), lines[0], sorted(map(json.loads, lines[1:]), key=lambda each: each["device"])


def test_each_gpu_gets_a_learner_and_a_share_of_the_limits(tmp_path):
    order = JoinOrder(invite="gd1-a", run_dir=tmp_path, keeps_bases=True)
    outcome, line, orders = train(PeerConfig(max_up="24mbit"), order)
    assert outcome.tokens == 20
    assert line == "cuda:2 does not train in this run: too small"
    assert [(each["device"], each["run_dir"], each["keeps_bases"], each["max_up"]) for each in orders] == [
        ("cuda:0", str(tmp_path), True, 10**6),
        ("cuda:1", str(tmp_path / "cuda-1"), False, 10**6),
    ]


def test_a_card_that_crashes_trains_again_while_the_others_go_on(tmp_path, monkeypatch):
    monkeypatch.setattr("geo_diloco.node.processes.attempts.RETRY_S", 0.0)
    lines = []
    with closing(GpuLearners(PeerConfig(), lines.append)) as learners:

        def starts():
            assert learners.poll() is None
            learners.begin()
            return sorted(json.loads(each)["run_dir"] for each in lines if each.startswith("{"))

        learners.join("run", JoinOrder(invite="gd1-a", run_dir=tmp_path))
        wait_until(lambda: len(starts()) == 2, "two cards")
        learners._others["cuda:1"].kill()
        wait_until(lambda: len(starts()) == 3, "the card to return")
        assert starts() == [str(tmp_path), *[str(tmp_path / "cuda-1")] * 2]


@pytest.mark.parametrize(
    ("own", "ordered", "limit_s"), [(0, 0, 90), (600, 0, 600), (0, 600, 600)], ids=["default", "learner", "standby"]
)
def test_a_process_has_the_time_of_leave_within(tmp_path, monkeypatch, own, ordered, limit_s):
    clock = Mock(**{"monotonic.return_value": 0})
    monkeypatch.setattr(process, "time", clock)
    monkeypatch.setitem(globals(), "PROGRAM", "import time; time.sleep(60)")
    peer = process.PeerProcess(PeerConfig(leave_within=own), print)
    peer._process.kill = kill = Mock(wraps=peer._process.kill)
    peer.join("run", JoinOrder(invite="gd1-a", run_dir=tmp_path, settings={"leave_within": ordered}))
    peer.leave()
    clock.monotonic.return_value = limit_s - 1
    peer.poll()
    assert not kill.called
    clock.monotonic.return_value = limit_s
    peer.wait()
    assert kill.called


def test_a_volunteers_gpus_share_half_of_the_memory_and_cores(tmp_path, monkeypatch):
    monkeypatch.setattr("geo_diloco.node.control.volunteer.total_memory", lambda: 60 * 10**9)
    monkeypatch.setattr("geo_diloco.node.control.volunteer.num_processors", lambda: 12)
    monkeypatch.setattr("psutil.cpu_count", lambda logical: 12)
    *_, orders = train(PeerConfig(volunteer=True), JoinOrder(invite="gd1-a", run_dir=tmp_path))
    assert [(each["max_memory"], each["threads"]) for each in orders] == [(10 * 10**9, 2)] * 2


@pytest.mark.parametrize(("base_mb", "limits_mb"), [(3, [12, 12]), (0, [12, 9])], ids=["real_base", "invented_base"])
def test_the_gpus_share_the_disk_that_the_base_leaves(tmp_path, base_mb, limits_mb):
    (tmp_path / "assets").mkdir()
    (tmp_path / "assets/weights").write_bytes(bytes(base_mb * 10**6))
    order = JoinOrder(invite="gd1-a", run_dir=tmp_path, base_bytes=3 * 10**6, settings={"max_disk": 30 * 10**6})
    *_, orders = train(PeerConfig(), order)
    assert [each["max_disk"] / 10**6 for each in orders] == limits_mb


@pytest.mark.parametrize(
    ("settings", "count"), [({}, 2), ({"device": "cuda"}, 2), ({"device": "cuda:1"}, 0), ({"parallel": "fsdp"}, 0)]
)
def test_all_gpus_are_used_unless_one_is_named(settings, count, monkeypatch):
    monkeypatch.setattr("geo_diloco.node.machine.gpus.preferred_gpus", lambda: [0, 2])
    monkeypatch.setattr("geo_diloco.devices.accelerators.accelerator_type", lambda: "cuda")
    assert program._gpus(PeerConfig(**settings)) == ["cuda:0", "cuda:2"][:count]


@pytest.fixture(params=["mps", "xpu"])
def kind(request, monkeypatch):
    """Apple's GPU, or Intel's integrated one beside a card."""

    def describe(index):
        return SimpleNamespace(name="Arc", is_integrated_gpu=index == 0)

    monkeypatch.setattr(torch.accelerator, "current_accelerator", lambda **_: torch.device(request.param))
    monkeypatch.setattr(torch.accelerator, "device_count", lambda: 2)
    monkeypatch.setattr(torch.xpu, "current_device", lambda: 0)
    monkeypatch.setattr(torch.xpu, "get_device_properties", describe)
    return request.param


def test_a_member_offers_any_makers_gpu_and_prefers_a_card(kind):
    report = Mock()
    program._describe(PeerConfig(), report)
    assert report.call_args.kwargs["has_gpu"]
    assert program._gpus(PeerConfig()) == {"mps": [], "xpu": ["xpu:1"]}[kind]


def test_init_plans_for_any_makers_gpu(kind, monkeypatch):
    monkeypatch.setattr("geo_diloco.cli.init.has_terminal", lambda: False)
    assert _learners_device(str, yes=False) == "cuda"


@pytest.mark.parametrize("device", ["auto", "cpu"])
def test_finetune_plans_for_any_makers_gpu(kind, device, tmp_path, monkeypatch):
    monkeypatch.setattr("geo_diloco.serving.attended.OwnLearner", Mock())
    monkeypatch.setattr("geo_diloco.serving.attended.lasting_imports", MagicMock())
    pending = Mock(lock=tmp_path / "lock")
    with AttendedRun(pending, PeerConfig(), print, learner=PeerConfig(device=device)) as run:
        assert run.has_gpus() == (device == "auto")
