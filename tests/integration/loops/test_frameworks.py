"""Accelerate, FSDP2 and Trainer loops in real runs."""

from __future__ import annotations

import re
import runpy
import signal
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
from accelerate import Accelerator
from accelerate.state import AcceleratorState, GradientState
from transformers import Trainer, TrainerCallback, TrainingArguments

import geo_diloco
from geo_diloco.errors import UserError
from geo_diloco.manifest import StopSpec
from geo_diloco.node.api.founder import Founder
from tests.support.node.busy_learner import invite as invite
from tests.support.torchrun import Torchrun, run_ranks
from tests.support.waiting import LIMIT_S
from tests.support.without_dht import without_dht as without_dht

pytestmark = [pytest.mark.integration, pytest.mark.timeout(900)]


@pytest.fixture(autouse=True)
def _reset_accelerate() -> Iterator[None]:
    yield
    AcceleratorState._reset_state(reset_partial_state=True)
    GradientState._reset_state()


@pytest.fixture
def founder(repository: Path, tmp_path: Path) -> Iterator[Founder]:
    dense = geo_diloco.load_manifest(repository / "examples" / "dense.toml")
    short = replace(
        dense,
        model=replace(dense.model, config={**dense.model.config, "num_hidden_layers": 1}),
        inner=replace(dense.inner, warmup_steps=4),
        sync=replace(dense.sync, interval_steps=8, num_fragments=2),
        evaluation=replace(dense.evaluation, every_seconds=0, sequences=8),
        stop=StopSpec(commits=4),
    )
    with geo_diloco.found(short, run_dir=tmp_path / "founder") as made:
        yield made


def check_example(founder: Founder, output: str, tokens_per_step: int) -> None:
    ((steps, tokens),) = re.findall(r"done after (\d+) steps, (\d+) tokens", output)
    assert int(tokens) == int(steps) * tokens_per_step
    assert founder.wait_finished(timeout_s=LIMIT_S)
    heldout = founder.status()["heldout"]
    assert heldout[-1][1] < 0.95 * heldout[0][1]


@pytest.mark.slow
@pytest.mark.parametrize("name", ["05_accelerate.py", "07_trainer.py"])
@pytest.mark.paced
def test_example(name: str, repository: Path, founder: Founder, capsys: pytest.CaptureFixture[str]) -> None:
    runpy.run_path(str(repository / "examples" / name))["main"](founder.invite)
    check_example(founder, capsys.readouterr().out, 512)


@pytest.mark.parametrize(
    ("name", "tokens_per_step"),
    [
        pytest.param("06_fsdp2.py", 512, marks=pytest.mark.slow),
        pytest.param("05_accelerate.py", 1024, marks=pytest.mark.slow),
        pytest.param("07_trainer.py", 1024, marks=pytest.mark.slow),
    ],
)
@pytest.mark.paced
def test_example_on_two_ranks(name: str, tokens_per_step: int, repository: Path, founder: Founder) -> None:
    with Torchrun(repository / "examples" / name, founder.invite, env={"CUDA_VISIBLE_DEVICES": ""}) as job:
        assert job.wait() == 0
        check_example(founder, job.output, tokens_per_step)


@pytest.mark.slow
@pytest.mark.paced
def test_fsdp2_example_on_one_rank(repository: Path, founder: Founder) -> None:
    example = repository / "examples" / "06_fsdp2.py"
    with Torchrun(example, founder.invite, ranks=1, env={"CUDA_VISIBLE_DEVICES": ""}) as job:
        assert job.wait() == 0
        check_example(founder, job.output, 512)


def test_ctrl_c_ends_an_endless_loop_and_saves_its_scheduler(invite: str, tmp_path: Path) -> None:
    batch = torch.arange(16).reshape(2, 8)
    for start in (0, 3):
        with geo_diloco.join(invite, run_dir=tmp_path / "learner") as peer:
            model = peer.build_model()
            optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
            scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
            learner = peer.attach(model, optimizer)
            learner.register_scheduler(scheduler)
            assert (learner.num_steps, optimizer.param_groups[0]["lr"]) == (start, 0.01 * 0.5**start)
            while True:
                model(batch, labels=batch).loss.backward()
                if learner.num_steps == start + 2:
                    signal.raise_signal(signal.SIGINT)
                optimizer.step()
                scheduler.step()
    assert learner.num_tokens == 6 * 16


class Interrupt(TrainerCallback):
    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        if state.global_step == 3:
            signal.raise_signal(signal.SIGINT)


def make_trainer(peer: geo_diloco.Peer, *callbacks: TrainerCallback, **options: Any) -> Trainer:
    options |= {"per_device_train_batch_size": 1, "gradient_accumulation_steps": 2, "logging_steps": 1}
    arguments = TrainingArguments(str(peer.run_dir / "out"), use_cpu=True, max_steps=5, learning_rate=0.005, **options)
    return Trainer(peer.build_model(), arguments, train_dataset=peer.dataset(), callbacks=list(callbacks))


def interrupt_and_resume_trainer(invite: str, tmp_path: Path, own_checkpoint: bool) -> None:
    logs = []
    for start, end in [(0, 3), (3, 5), (5, 5)]:
        with geo_diloco.join(invite, run_dir=tmp_path / "learner") as peer:
            with pytest.raises(UserError, match="auto_find_batch_size"):
                make_trainer(peer, peer.trainer_callback(), auto_find_batch_size=True).train()
            callback, length = peer.trainer_callback(), peer.manifest.data.sequence_length * peer.world_size
            trainer = make_trainer(peer, callback, Interrupt(), save_steps=3)
            trainer.train(resume_from_checkpoint=own_checkpoint and start > 0)
            logs += [each for each in trainer.state.log_history if "loss" in each][start - end :]
        assert (callback.learner.num_steps, callback.learner.num_tokens) == (end, end * 2 * length)
    assert [each["learning_rate"] for each in logs] == pytest.approx([0.005, 0.004, 0.003, 0.002, 0.001])
    assert f"{logs[0]['loss']:.9f}"[:5] in (tmp_path / "learner" / "tape.jsonl").read_text()


@pytest.mark.slow
@pytest.mark.parametrize("own_checkpoint", [False, True])
def test_a_trainer_resumes_its_schedule_after_ctrl_c(invite: str, tmp_path: Path, own_checkpoint: bool) -> None:
    interrupt_and_resume_trainer(invite, tmp_path, own_checkpoint)


def interrupt_both_frameworks(invite: str, folder: str) -> None:
    with geo_diloco.join(invite, run_dir=Path(folder) / "accelerate", device="cpu") as peer:
        accelerator, model = Accelerator(gradient_accumulation_steps=1000, cpu=True), peer.build_model()
        optimizer, loader = torch.optim.AdamW(model.parameters()), torch.utils.data.DataLoader(peer.dataset())
        model, optimizer, loader = accelerator.prepare(model, optimizer, loader)
        learner, is_signalled = peer.attach(model, optimizer), False
        while True:
            for batch in loader:
                with accelerator.accumulate(model):
                    accelerator.backward(model(**batch).loss)
                    optimizer.step()
                if not is_signalled:
                    is_signalled = True
                    signal.raise_signal(signal.SIGINT)
    assert learner.num_steps == 1
    interrupt_and_resume_trainer(invite, Path(folder), own_checkpoint=False)


@pytest.mark.slow
def test_ctrl_c_on_two_ranks(invite: str, tmp_path: Path) -> None:
    run_ranks(interrupt_both_frameworks, invite, tmp_path)
