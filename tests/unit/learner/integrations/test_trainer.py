"""The callback counts the steps that a real `Trainer` takes."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import MagicMock, Mock

import pytest
import torch
from transformers import TrainerState, TrainingArguments

from geo_diloco.errors import UserError
from geo_diloco.learner.integrations.trainer import ScriptRunCallback
from geo_diloco.learner.step import Learner, LearnerSetup
from tests.support.training.toy import ScriptedPort, Toy, layout_of, make_manifest, vectors_of


class Overflowing(Toy):
    def forward(self, input_ids: torch.Tensor, labels: torch.Tensor) -> dict[str, torch.Tensor]:
        self.calls += 1
        return {"loss": super().forward(input_ids, labels).loss * (1.0 if self.calls % 2 == 0 else torch.inf)}


@pytest.mark.slow
@pytest.mark.parametrize("fused", [False, True])
def test_steps_that_the_scaler_skips_are_not_counted(tmp_path: Path, fused: bool) -> None:
    from transformers import Trainer, TrainingArguments

    from geo_diloco.learner.integrations.trainer import LearnerCallback

    def make_learner(model: Toy, optimizers: Any, **options: Any) -> Learner:
        layout = layout_of(model)
        setup = LearnerSetup(manifest=make_manifest(), layout=layout, theta=vectors_of(model, layout), **options)
        return Learner(model, optimizers, ScriptedPort(), setup)

    model, callback = Overflowing(), LearnerCallback(make_learner)
    optimizer = torch.optim.AdamW(model.parameters(), fused=fused)
    arguments = TrainingArguments(
        tmp_path, max_steps=6, per_device_train_batch_size=1, use_cpu=True, save_strategy="no"
    )
    rows = [{"input_ids": torch.arange(5), "labels": torch.arange(5)}] * 6
    trainer = Trainer(model, arguments, train_dataset=rows, optimizers=(optimizer, None), callbacks=[callback])
    trainer.accelerator.scaler = torch.amp.GradScaler("cpu")  # `fp16=True` needs an accelerator
    trainer.train()
    assert callback.learner.num_steps == optimizer.state[model.linear.weight]["step"] == 3
    assert callback.learner.num_tokens == 3 * 5


@pytest.mark.parametrize(("gpus", "reserved", "warns"), [(2, 0, True), (1, 1, True), (1, 0, False)])
def test_a_trainer_that_takes_other_gpus_gets_a_remedy(gpus, reserved, warns):
    from geo_diloco.learner.integrations.trainer import LearnerCallback

    learner = MagicMock(num_steps=0, should_stop=lambda: False)
    callback = LearnerCallback(lambda *_, **__: learner, 1, torch.device("cuda", reserved))
    arguments = SimpleNamespace(n_gpu=gpus, device=torch.device("cuda:0"), gradient_accumulation_steps=1)
    parts = dict.fromkeys(["train_dataloader", "model", "optimizer", "lr_scheduler"])
    callback.on_train_begin(arguments, SimpleNamespace(max_steps=1), None, **parts)
    assert (f"CUDA_VISIBLE_DEVICES={reserved}" in str(learner.warn.call_args)) == warns


def test_a_script_that_asks_for_its_best_model_is_refused_before_it_gets_the_last(tmp_path):
    args = TrainingArguments(tmp_path, load_best_model_at_end=True, eval_strategy="steps", use_cpu=True)
    optimizer = torch.optim.SGD(torch.nn.Linear(1, 1).parameters())
    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1.0)
    with pytest.raises(UserError, match=r"load_best_model_at_end.*--snapshot best"):
        ScriptRunCallback(Mock()).on_train_begin(args, TrainerState(max_steps=9), None, lr_scheduler=scheduler)
