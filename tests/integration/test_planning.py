"""Real learners follow the plan of a run with adaptive settings."""

from concurrent.futures import ThreadPoolExecutor

import pytest

import geo_diloco
from geo_diloco.learner.loop.builtin import inner_step, make_optimizer
from geo_diloco.node import replay
from geo_diloco.runtime.storage.chain import read_entries
from tests.fixtures.generate import SHORT_MANIFEST

pytestmark = [pytest.mark.integration, pytest.mark.usefixtures("direct_peers")]

SETTINGS = """
inner = { schedule = "constant", warmup_steps = 0 }
adaptive = { batch_size = 2, learning_rate = 0.003, betas = [0.9, 0.95], merge = "rda" }
"""


def is_merging_both(folder):
    commits = [each for each in read_entries(folder / "chain.jsonl") if each.kind == "commit"]
    return sum(len(each.participants) == 2 for each in commits) >= 4


def train(invite, folder, adaptive):
    """Return the batch size, the learning rate and the first beta of each step."""
    steps = []
    with geo_diloco.join(invite, run_dir=folder, threads=1, pace_ms=50, elector=False, port_mapping=False) as peer:
        model = peer.build_model()
        optimizer = make_optimizer(model, peer.manifest.inner)
        learner = peer.learner(model, optimizer)
        group = optimizer.param_groups[0]
        for batch in peer.data(adaptive=adaptive):
            inner_step(optimizer, model(input_ids=batch, labels=batch).loss, gradient_clip=1.0)
            steps.append((len(batch), group["lr"], group["betas"][0]))
            learner.step(batch.numel())
            if len(steps) > 20 and is_merging_both(folder.parent / "founder"):
                return steps


@pytest.mark.slow
def test_only_a_script_that_opts_in_gets_smaller_batches_and_both_get_the_rates(tmp_path):
    (tmp_path / "run.toml").write_text(SETTINGS + SHORT_MANIFEST)
    folder = tmp_path / "founder"
    with (
        geo_diloco.found(tmp_path / "run.toml", run_dir=folder, port=0, keep_contributions=True) as founder,
        ThreadPoolExecutor() as pool,
    ):
        split, whole = pool.map(lambda each: train(founder.invite, tmp_path / str(each), each), (True, False))
    assert 1 in {size for size, _, _ in split}
    assert {size for size, _, _ in whole} == {2}
    assert whole[-1][1:] == pytest.approx((0.00396, 0.81))
    assert split[-1][1] == pytest.approx(0.00396)
    assert "plan" in {entry.kind for entry in read_entries(folder / "chain.jsonl")}
    result = replay(folder / "tape.jsonl")
    assert result.divergence is None and result.merges_redone >= 4
