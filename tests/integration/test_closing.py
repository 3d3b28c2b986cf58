"""The export contains the work that was trained.

Every step adds `STEP` to every weight, and the outer step is a plain average, so the weights count the merged steps.
"""

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from safetensors.torch import load_file

import geo_diloco
from geo_diloco.node import export
from tests.support.waiting import LIMIT_S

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
def test_every_step_of_a_short_run_is_in_the_export(tmp_path, stop):
    run = ShortRun(tmp_path, stop, num_learners=1)
    assert run.exported_steps == pytest.approx([len(run.steps)] * len(run.exported_steps), abs=0.01)
    assert run.status["tokens_total"] == len(run.steps) * STEP_TOKENS


def test_eight_learners_stop_at_a_budget_of_100_steps_and_their_work_is_in_the_export(tmp_path):
    run = ShortRun(tmp_path, f"tokens = {100 * STEP_TOKENS}", num_learners=8, interval_steps=1000)
    """Only closing rounds merge here. On a busy machine, an ordinary round misses learners and estimates their share.

    How far the learners overshoot also depends on the load, so tests/sim/protocol/test_closing.py checks that.
    """
    merged = run.status["tokens_total"] / STEP_TOKENS
    print(f"{len(run.steps)} steps trained, {merged} merged; export: {8 * min(run.exported_steps):.1f}")
    assert merged >= max(100, 0.98 * len(run.steps))
    assert 8 * min(run.exported_steps) >= 0.98 * len(run.steps)
