"""FSDP2 on one rank behaves like the same model without it."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch import Tensor

from geo_diloco.devices.memory import local_part
from geo_diloco.errors import ModelError
from geo_diloco.learner.checkpoint.store import load_learner, save_learner
from geo_diloco.learner.distributed.parallel import ParallelPasses, shard_model
from geo_diloco.learner.loop.builtin import training_loss
from geo_diloco.learner.port import AdoptOrder, SampleOrder
from geo_diloco.learner.step import Learner, LearnerSetup
from geo_diloco.learner.training_state import check_model_and_optimizers
from tests.support.tiny_language import tiny_language
from tests.support.training.toy import ScriptedPort, layout_of, make_manifest, make_toy, vectors_of

BATCH = torch.arange(11).repeat(2, 1)


@pytest.fixture(autouse=True)
def _one_rank(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo" if sys.platform == "linux" else "lo0")
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    yield
    dist.destroy_process_group()


class Script:
    def __init__(self, *, sharded: bool, dtype: torch.dtype = torch.float32, **setup: Any) -> None:
        self.model, self.port = make_toy().to(dtype), ScriptedPort()
        layout = layout_of(self.model)
        self.theta = vectors_of(make_toy(seed=1), layout)
        if sharded:
            from torch.distributed.fsdp import fully_shard

            for module in (self.model.embedding, self.model):
                fully_shard(module, reshard_after_forward=False)
        self.optimizer = torch.optim.AdamW(self.model.parameters(), lr=0.1)
        self.evaluate()
        check_model_and_optimizers(self.model, self.optimizer)
        setup = LearnerSetup(manifest=make_manifest(), layout=layout, theta=self.theta, save_every_s=0.0, **setup)
        self.learner = Learner(self.model, self.optimizer, self.port, setup)

    @torch.no_grad()
    def evaluate(self) -> Tensor:
        """Leaves FSDP's gathered parameters in the model."""
        return self.model(BATCH, BATCH).loss

    def step(self) -> Tensor:
        self.model(BATCH, BATCH).loss.backward()
        self.optimizer.step()
        self.optimizer.zero_grad()
        self.evaluate()
        self.learner.step(BATCH.numel())
        return self.evaluate()

    def save(self, folder: Path) -> Any:
        self.learner.save()
        save_learner(folder, *self.port.saves[-1][1:], "{}")
        return load_learner(folder)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_it_samples_and_adopts_the_same_values(dtype: torch.dtype) -> None:
    results = []
    for sharded in (False, True):
        script = Script(sharded=sharded, dtype=dtype)
        losses = [script.step()]
        script.port.orders += [SampleOrder(0, 1), AdoptOrder(1, 1, script.theta[1] * 3, None, 1.0)]
        losses += [script.step(), script.step()]
        assert len(script.port.samples) == len(script.port.adoptions) == 1
        results.append((losses, script.port.samples[0][1]))
    torch.testing.assert_close(*results)


@pytest.mark.parametrize(("before", "after"), [(True, True), (True, False), (False, True)])
def test_a_checkpoint_resumes_with_or_without_it(tmp_path: Path, before: bool, after: bool) -> None:
    first = Script(sharded=before)
    first.step()
    resumed = Script(sharded=after, checkpoint=first.save(tmp_path))
    torch.testing.assert_close([resumed.step(), resumed.step()], [first.step(), first.step()])


def test_optimizer_state_that_was_a_plain_tensor_resumes_as_one(tmp_path: Path) -> None:
    first = Script(sharded=True)
    first.step()
    parameter = first.optimizer.param_groups[0]["params"][0]
    first.optimizer.state[parameter] |= {"local": local_part(parameter).clone(), "double": parameter.detach().double()}
    resumed = Script(sharded=True, checkpoint=first.save(tmp_path))
    state = resumed.optimizer.state[resumed.optimizer.param_groups[0]["params"][0]]
    assert (type(state["local"]).__name__, type(state["double"]).__name__) == ("Tensor", "DTensor")


@pytest.mark.filterwarnings("ignore")
def test_an_output_that_hides_its_tensors_from_fsdp_is_an_error() -> None:
    model = tiny_language(4)
    shard_model(model, torch.device("cpu"))
    control = SimpleNamespace(pause_reasons=())
    learner = SimpleNamespace(model=model, control=control, wait_if_paused=bool, should_stop=bool)
    with pytest.raises(ModelError, match="--parallel ddp"):
        ParallelPasses(learner, training_loss, 0).run(torch.zeros(2, 8, dtype=torch.int64))
