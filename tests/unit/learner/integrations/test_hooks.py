"""Step hooks count what a loop trains on and end it between two steps."""

from __future__ import annotations

import copy
import itertools
from functools import partial
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from torch.distributed.checkpoint.state_dict import get_optimizer_state_dict
from torch.utils.data import DataLoader

from geo_diloco.errors import ModelError, UserError
from geo_diloco.learner.integrations.dataset import PeerDataset
from geo_diloco.learner.integrations.hooks import StepHooks, TrainingFinished, unwrap_optimizers
from geo_diloco.learner.integrations.meter import StepMeter, TokenCount, count_tokens
from geo_diloco.learner.integrations.skips import SKIPS_MAX
from geo_diloco.learner.port import FinishOrder
from tests.support.training.learners import toy_learner
from tests.support.training.toy import ScriptedPort

BATCH = torch.arange(10).reshape(2, 5)


class Loop:
    def __init__(self, optimizer: Any = torch.optim.AdamW, tokens: TokenCount = None) -> None:
        self.port = ScriptedPort()
        self.learner = toy_learner(self.port, lambda parameters: unwrap_optimizers(optimizer(parameters)))
        self.model, self.optimizer = self.learner.model, self.learner.optimizer
        self.hooks = StepHooks(self.learner, self.learner.optimizers, StepMeter(tokens))

    def backward(self, batch: torch.Tensor = BATCH) -> float:
        loss = self.model(batch, labels=batch).loss
        loss.backward()
        return loss.item()

    def step(self) -> None:
        self.backward()
        self.optimizer.step()

    @property
    def counts(self) -> tuple[int, int]:
        return self.learner.num_steps, self.learner.num_tokens


def test_micro_batches_add_up_and_evaluation_is_not_counted() -> None:
    loop = Loop()
    mean = (2 * loop.backward() + loop.backward(BATCH[:1])) / 3
    with torch.no_grad():
        loop.model(BATCH, BATCH)
        copy.deepcopy(loop.model)(BATCH, BATCH)
    loop.optimizer.step()
    assert loop.port.steps[0][:3] == (1, 15, pytest.approx(mean))


class TakesScaler(torch.optim.Optimizer):
    """Is given the scaler itself, like Apex's fused optimizers."""

    _step_supports_amp_scaling = True

    def __init__(self, parameters: Any) -> None:
        super().__init__(parameters, {"lr": 0.1})

    def step(self, closure: Any = None, grad_scaler: Any = None) -> None:
        grad_scaler._check_inf_per_device(self)


@pytest.mark.filterwarnings("ignore:GradScaler is going to stop passing itself")
@pytest.mark.parametrize(
    "optimizer",
    [torch.optim.AdamW, partial(torch.optim.AdamW, fused=True), partial(torch.optim.SGD, fused=True), TakesScaler],
)
def test_a_skipped_step_and_its_tokens_are_not_counted(optimizer: Any) -> None:
    loop, scaler = Loop(optimizer), torch.amp.GradScaler("cpu")
    for factor, counts in [(torch.inf, (0, 0)), (1.0, (1, 10)), (torch.nan, (1, 10)), (1.0, (2, 20))]:
        loop.optimizer.zero_grad()
        scaler.scale(loop.model(BATCH, BATCH).loss * factor).backward()
        scaler.step(loop.optimizer)
        scaler.update()
        assert loop.counts == counts


def test_a_loop_that_always_overflows_is_told_to_leave_float16() -> None:
    loop = Loop()
    scaler = torch.amp.GradScaler("cpu")
    with pytest.raises(ModelError, match="float32"):
        for _ in range(SKIPS_MAX):
            scaler.scale(loop.model(BATCH, BATCH).loss * torch.inf).backward()
            scaler.step(loop.optimizer)
            scaler.update()


@pytest.mark.parametrize("fused", [False, True])
def test_a_loop_whose_steps_are_all_skipped_still_ends_with_the_run(fused: bool) -> None:
    loop = Loop(partial(torch.optim.AdamW, fused=fused))
    scaler = torch.amp.GradScaler("cpu")
    loop.port.is_over = True
    scaler.scale(loop.model(BATCH, BATCH).loss * torch.inf).backward()
    scaler.step(loop.optimizer)
    with pytest.raises(TrainingFinished):
        loop.backward()
    assert loop.counts == (0, 0)


def test_the_last_optimizer_of_a_container_ends_the_step() -> None:
    loop = Loop(lambda parameters: SimpleNamespace(optimizers=[torch.optim.SGD([p]) for p in parameters]))
    loop.backward()
    for optimizer in loop.learner.optimizers:
        assert loop.counts == (0, 0)
        optimizer.step()
    assert loop.counts == (1, 10)


def test_a_subclass_reports_once_after_its_whole_step_even_after_an_error() -> None:
    class Custom(torch.optim.SGD):
        def step(self, closure: Any = None) -> None:
            super().step(closure)
            assert loop.counts == (0, 0)

    torch.optim.SGD([torch.zeros(1)])  # makes the base class run hooks too
    loop = Loop(Custom, tokens=lambda: 7)
    with pytest.raises(ZeroDivisionError):
        loop.optimizer.step(lambda: 1 / 0)
    loop.step()
    assert loop.counts == (1, 7)


def test_allocating_optimizer_state_is_not_a_step_but_warming_up_from_zero_is() -> None:
    loop = Loop()
    torch.optim.lr_scheduler.LambdaLR(loop.optimizer, lambda step: step / 10)
    get_optimizer_state_dict(loop.model, loop.optimizer)
    assert loop.optimizer.state and loop.counts == (0, 0)
    loop.optimizer.state.clear()
    loop.step()
    assert loop.counts == (1, 10)


@pytest.mark.parametrize("tokens", [None, 10])
def test_the_iteration_after_the_last_changes_no_weight(tokens: TokenCount) -> None:
    loop = Loop(tokens=tokens)
    loop.port.orders.append(FinishOrder("done"))
    loop.step()
    weights = copy.deepcopy(loop.model.state_dict())
    with torch.no_grad():
        loop.model(BATCH, BATCH)
    with pytest.raises(TrainingFinished):
        loop.step()
    torch.testing.assert_close(loop.model.state_dict(), weights, rtol=0, atol=0)
    loop.hooks.remove()
    loop.step()
    assert loop.counts == (1, 10)


def test_data_ends_with_the_run_and_another_epoch_is_unwound() -> None:
    loop = Loop()
    loop.port.orders.append(FinishOrder("done"))
    assert len([loop.step() for _ in loop.hooks.limit(itertools.repeat(BATCH))]) == 1
    with pytest.raises(TrainingFinished):
        next(loop.hooks.limit(itertools.repeat(BATCH)))


@pytest.mark.slow
@pytest.mark.parametrize("tokens", [None, 10])
def test_a_compiled_model_is_counted_without_recompiling(tokens: TokenCount) -> None:
    loop = Loop(tokens=tokens)
    loop.model.compile(backend="eager", fullgraph=tokens is not None)
    loop.step()
    with torch.compiler.set_stance("fail_on_recompile"):
        loop.step()
        loop.step()
    assert loop.counts == (3, 30)


def test_token_counts() -> None:
    assert count_tokens((), {"pixel_values": torch.zeros(2, 3), "input_ids": BATCH}) == 10
    assert count_tokens(({"input_ids": BATCH},), {}) == 10
    assert count_tokens((), {"inputs_embeds": torch.zeros(2, 5, 4)}) == 10
    assert count_tokens((torch.zeros(3, 8, 8, dtype=torch.uint8),), {}) == 3
    with pytest.raises(UserError, match="pass tokens="):
        Loop().optimizer.step()
    with pytest.raises(UserError, match="positive integer"):
        StepMeter(0)


def test_the_dataset_continues_inside_a_batch() -> None:
    batches = iter([BATCH, BATCH + 10])
    dataset = PeerDataset(lambda: batches)
    rows = [next(iter(dataset)), *dataset]
    assert torch.cat([row["input_ids"] for row in rows]).tolist() == list(range(20))
    with pytest.raises(TrainingFinished):
        list(dataset)


@pytest.mark.filterwarnings("ignore")
def test_the_dataset_refuses_workers_that_are_not_forked() -> None:
    loader = DataLoader(PeerDataset(lambda: iter([BATCH])), num_workers=1, multiprocessing_context="spawn")
    with pytest.raises(UserError, match="num_workers=0"):
        iter(loader)


@pytest.mark.filterwarnings("ignore")
def test_the_dataset_refuses_workers_and_other_ranks() -> None:
    batches = iter(DataLoader(PeerDataset(lambda: iter([BATCH])), num_workers=1, multiprocessing_context="fork"))
    with pytest.raises(UserError, match="num_workers=0"):
        next(batches)
    assert list(batches) == []  # reading to the end stops the worker
    with pytest.raises(UserError, match="dispatch_batches"):
        list(PeerDataset(None))
