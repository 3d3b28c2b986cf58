"""The private names that scripts' integrations use still exist, and their loss would not go unnoticed."""

import sys
from types import SimpleNamespace

import pytest
import torch
import torch.distributed as dist
from torch import nn

from geo_diloco.errors import ModelError, UserError
from geo_diloco.learner.integrations.lightning import _restart_loader
from geo_diloco.learner.integrations.skips import was_skipped
from geo_diloco.learner.state.masters import _run_first
from geo_diloco.node.api.separate import _is_under_fsdp
from geo_diloco.numerics.parameters import plain_parameters


@pytest.mark.parametrize("gradient", [1.0, torch.inf])
def test_without_the_scalers_record_the_gradients_show_an_overflow(gradient):
    assert hasattr(torch.amp.GradScaler, "_found_inf_per_device")
    weight = nn.Parameter(torch.zeros(1))
    weight.grad = torch.tensor([gradient])
    assert was_skipped(torch.optim.SGD([weight]), {"grad_scaler": object()}) == (gradient == torch.inf)


def test_a_step_hook_is_put_first_or_refused():
    order = []
    optimizer = torch.optim.SGD(nn.Linear(1, 1).parameters())
    optimizer.register_step_post_hook(lambda *_: order.append("script"))
    hook = optimizer.register_step_post_hook(lambda *_: order.append("masters"))
    _run_first(optimizer, hook)
    optimizer.step()
    assert order == ["masters", "script"]
    with pytest.raises(ModelError, match="autocast"):
        _run_first(object(), hook)


def test_wrappers_add_nothing_to_the_names_of_a_repeated_module():
    from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper

    layer = checkpoint_wrapper(nn.Linear(1, 1, bias=False))
    model = torch.compile(nn.Sequential(layer, layer), backend="eager")
    assert list(plain_parameters(model)) == ["0.weight", "1.weight"]


def test_fsdp_marks_inner_modules_and_a_wrapper_needs_no_mark():
    from torch.distributed.fsdp import fully_shard
    from torch.testing._internal.distributed.fake_pg import FakeStore

    model = nn.Sequential(nn.Linear(2, 2))
    assert not _is_under_fsdp(model)
    dist.init_process_group("fake", store=FakeStore(), rank=0, world_size=2)
    try:
        fully_shard(model, mesh=dist.init_device_mesh("cpu", (2,)))
    finally:
        dist.destroy_process_group()
    del model._is_fsdp_managed_module
    assert all(map(_is_under_fsdp, model.modules()))


def test_a_lightning_without_its_fetcher_refuses_loader_workers():
    with pytest.raises(UserError, match="num_workers=0"):
        _restart_loader(SimpleNamespace(train_dataloader=SimpleNamespace(num_workers=1), fit_loop=object()))


def test_only_the_trainers_epochs_are_lifted(tmp_path):
    from transformers import Trainer, TrainingArguments

    from geo_diloco.learner.integrations.trainer import lift_epoch_limit

    trainer = Trainer(nn.Linear(1, 1), TrainingArguments(tmp_path, use_cpu=True, num_train_epochs=11))
    loader = torch.utils.data.DataLoader(range(5))
    epochs, *others = trainer.set_initial_training_values(trainer.args, loader)
    lift_epoch_limit(trainer, pytest.fail)
    assert epochs == 11
    assert trainer.set_initial_training_values(trainer.args, loader) == (sys.maxsize, *others)


def test_a_trainer_that_plans_differently_is_left_alone_with_a_warning():
    from geo_diloco.learner.integrations.trainer import lift_epoch_limit

    warnings = []
    changed = SimpleNamespace(set_initial_training_values=lambda: (1, 2))
    lift_epoch_limit(changed, warnings.append)
    lift_epoch_limit(object(), warnings.append)
    assert changed.set_initial_training_values() == (1, 2)
    assert len(warnings) == 2
