"""The export contains the work that was trained.

Every step adds `STEP` to every weight, and the outer step is a plain average, so the weights count the merged steps.
"""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from safetensors.torch import load_file

import geo_diloco
from geo_diloco.node import export
from geo_diloco.node.handlers.follower import FollowerHandler
from geo_diloco.node.roles import base
from tests.support.waiting import LIMIT_S, wait_until

pytestmark = [pytest.mark.integration, pytest.mark.usefixtures("direct_peers")]

STEP = 1e-3
STEP_TOKENS = 1024
MANIFEST = """
[model]
factory = "geo_diloco.bench.star.learner:noise"
factory_arguments = { num_parameters = 48000 }
[sync]
interval_steps = INTERVAL
num_fragments = 4
carry_cap = 100.0  # a busy machine delays an adoption by many steps, and the default would then shrink that work
[outer]
eta = 1.0
mu = 0.0
[codec.up]
name = "none"
[codec.down]
name = "none"
[stop]
"""


class ShortRun:
    """Trains a run to its end with learners that start together, and exports it."""

    def __init__(self, folder, stop, *, num_learners, interval_steps=8):
        self._barrier = threading.Barrier(num_learners)
        self.steps = []
        """The learner that took each step, in order."""
        (folder / "run.toml").write_text(MANIFEST.replace("INTERVAL", str(interval_steps)) + stop)
        with geo_diloco.found(folder / "run.toml", run_dir=folder / "founder", port=0, port_mapping=False) as founder:
            with ThreadPoolExecutor(num_learners) as pool:
                folders = [folder / f"learner{index}" for index in range(num_learners)]
                initial, *_ = pool.map(lambda each: self._train(founder.invite, each), folders)
            assert founder.wait_finished(LIMIT_S)
            self.status = founder.status()
        export(folder / "founder", folder / "model")
        final = load_file(next((folder / "model").glob("*.safetensors")))
        self.exported_steps = [float((final[name] - each).mean()) / STEP for name, each in initial.items()]

    def _train(self, invite, folder):
        with geo_diloco.join(invite, run_dir=folder, device="cpu", threads=1, pace_ms=400, port_mapping=False) as peer:
            model = peer.build_model()
            learner = peer.learner(model, torch.optim.SGD(model.parameters(), lr=0.0))
            initial = {name: each.clone() for name, each in model.state_dict().items()}
            self._barrier.wait(LIMIT_S)
            is_over = False
            while not is_over:
                with torch.no_grad():
                    for parameter in model.parameters():
                        parameter.add_(STEP)
                self.steps.append(folder)
                is_over = learner.step(tokens=STEP_TOKENS)
        return initial


@pytest.mark.parametrize("stop", [f"tokens = {5 * STEP_TOKENS}", "minutes = 0.05", "commits = 6"])
@pytest.mark.paced
def test_every_step_of_a_short_run_is_in_the_export(tmp_path, stop):
    run = ShortRun(tmp_path, stop, num_learners=1)
    assert run.exported_steps == pytest.approx([len(run.steps)] * len(run.exported_steps), abs=0.01)
    assert run.status["tokens_total"] == len(run.steps) * STEP_TOKENS


@pytest.mark.paced
def test_eight_learners_stop_at_a_budget_of_100_steps_and_their_work_is_in_the_export(tmp_path):
    run = ShortRun(tmp_path, f"tokens = {100 * STEP_TOKENS}", num_learners=8, interval_steps=1000)
    """Only closing rounds merge here. On a busy machine, an ordinary round misses learners and estimates their share.

    How far the learners overshoot also depends on the load, so tests/sim/protocol/test_closing.py checks that.
    """
    merged = run.status["tokens_total"] / STEP_TOKENS
    print(f"{len(run.steps)} steps trained, {merged} merged; export: {8 * min(run.exported_steps):.1f}")
    assert merged >= max(100, 0.98 * len(run.steps))
    assert 8 * min(run.exported_steps) >= 0.98 * len(run.steps)


def test_a_learner_ends_if_the_syncer_leaves_before_its_last_download(tmp_path, monkeypatch):
    monkeypatch.setattr(base, "LAST_UPDATES_S", 0.2)
    monkeypatch.setattr(FollowerHandler, "_fetch_once", lambda *_: asyncio.Event().wait())
    (tmp_path / "run.toml").write_text(MANIFEST.replace("INTERVAL", "1000") + f"tokens = {STEP_TOKENS}")
    log = tmp_path / "learner" / "log.jsonl"

    def leave_at_the_end(founder):
        wait_until(lambda: "the run is finished" in log.read_text(), "the learner to hear of the end")
        founder.close()

    with (
        geo_diloco.found(tmp_path / "run.toml", run_dir=tmp_path / "founder", port=0, port_mapping=False) as founder,
        geo_diloco.join(founder.invite, run_dir=log.parent, device="cpu", pace_ms=100, elector=False) as peer,
        ThreadPoolExecutor() as pool,
    ):
        leaving = pool.submit(leave_at_the_end, founder)
        model = peer.build_model()
        learner = peer.learner(model, torch.optim.SGD(model.parameters(), lr=0.0))
        for parameter in model.parameters():
            parameter.data.add_(STEP)  # an empty update would need no download
        while not learner.step(tokens=STEP_TOKENS):
            pass
        leaving.result()
        assert peer.finished
    assert "left before this peer had the final weights" in log.read_text()
