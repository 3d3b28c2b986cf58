"""Trainers of transformers, TRL and Lightning in runs from `init --script`."""

import json
import random
import runpy
import signal

import pytest
import torch
from torch.utils.data import DataLoader
from transformers import AutoModelForCausalLM, Trainer, TrainingArguments

import geo_diloco
from geo_diloco.errors import UserError
from geo_diloco.learner.step import Learner
from geo_diloco.monitoring.health import assess
from geo_diloco.runtime.storage.chain import read_entries
from geo_diloco.runtime.wire.status import RunStatus
from tests.support.script_runs import command, script_run
from tests.support.torchrun import run_ranks

pytestmark = [pytest.mark.integration, pytest.mark.usefixtures("direct_peers")]

ROWS = [{"input_ids": [row, 5, 6], "labels": [row, 5, 6]} for row in range(78)]
"""A row's first token is its number."""


def record_rows(model, on_batch=lambda seen: None):
    seen = []

    def record(module, args, kwargs):
        seen.extend(kwargs["input_ids"][:, 0].tolist())
        on_batch(seen)

    model.register_forward_pre_hook(record, with_kwargs=True)
    return seen


def plain_trainer(root, **options):
    settings = {"num_train_epochs": 1, "per_device_train_batch_size": 4, "logging_steps": 1, "learning_rate": 1e-3}
    arguments = TrainingArguments(
        f"{root}/out", use_cpu=True, save_strategy="no", disable_tqdm=True, **settings | options
    )
    return Trainer(AutoModelForCausalLM.from_pretrained(f"{root}/base"), arguments, train_dataset=ROWS)


def initial_model_after(root):
    command("init", root / "next.toml", "--force", "--script", "--from", root / "founder")
    return geo_diloco.load_manifest(root / "next.toml").model.pretrained


def rates(trainer):
    return [each["learning_rate"] for each in trainer.state.log_history if "learning_rate" in each]


@pytest.mark.parametrize(("flags", "epochs"), [((), 1), (("--epochs", 2), 2)])
def test_one_learner_trains_each_row_at_the_scripts_own_rates(tmp_path, flags, epochs):
    with script_run(tmp_path, *flags) as invite:
        trainer = plain_trainer(tmp_path)
        seen = record_rows(trainer.model)
        geo_diloco.join(invite).attach_trainer(trainer)
        trainer.train()
        assert geo_diloco.fetch_status(invite)["finished"]
    assert sorted(seen) == sorted([*range(len(ROWS))] * epochs)
    assert rates(trainer) == pytest.approx([1e-3 * (1 - step // epochs / 20) for step in range(20 * epochs)])


def test_a_second_learner_continues_the_rows_and_the_schedule_of_one_that_left(tmp_path):
    with script_run(tmp_path) as invite:
        first = plain_trainer(tmp_path)
        peer = geo_diloco.join(invite, run_dir=tmp_path / "first")
        before = record_rows(first.model, lambda seen: len(seen) == 40 and peer.request_stop("test"))
        peer.attach_trainer(first)
        first.train()
        halfway = initial_model_after(tmp_path)
        second = plain_trainer(tmp_path)
        after = record_rows(second.model)
        geo_diloco.join(invite, run_dir=tmp_path / "second").attach_trainer(second)
        second.train()
        assert geo_diloco.fetch_status(invite)["finished"]
    assert halfway != initial_model_after(tmp_path) == initial_model_after(tmp_path)
    read_ahead = 4
    epoch = (before + after)[: len(ROWS) - read_ahead]
    assert len(set(epoch)) == len(ROWS) - read_ahead
    assert rates(second)[0] < 0.6e-3


def train_rank(root, invite):
    trainer = plain_trainer(root, per_device_train_batch_size=3)
    seen = record_rows(trainer.model)
    geo_diloco.join(invite).attach_trainer(trainer)
    trainer.train()
    with open(f"{root}/rows-{trainer.args.process_index}", "w") as file:
        json.dump(seen, file)


def test_the_ranks_of_a_learner_divide_its_rows(tmp_path):
    with script_run(tmp_path) as invite:
        run_ranks(train_rank, tmp_path, invite)
    seen = [row for path in tmp_path.glob("rows-*") for row in json.loads(path.read_text())]
    assert sorted(seen) == list(range(len(ROWS)))


def test_an_own_loop_reads_its_rows_until_the_run_ends(tmp_path):
    with script_run(tmp_path, "--epochs", 1) as invite, geo_diloco.join(invite) as peer:
        model = peer.build_model()
        optimizer = torch.optim.AdamW(model.parameters())
        with pytest.raises(UserError, match="only learners get data"):
            peer.sampler(ROWS)
        peer.attach(model, optimizer)
        seen = record_rows(model)
        rows = torch.tensor([row["input_ids"] for row in ROWS])
        loader = DataLoader(rows, batch_size=6, sampler=peer.sampler(rows))
        while True:
            for batch in loader:
                model(input_ids=batch, labels=batch).loss.backward()
                optimizer.step()
    assert sorted(seen) == list(range(len(ROWS)))


def test_a_merge_is_adopted_only_before_new_completions_are_sampled(tmp_path, repository, monkeypatch):
    events = []
    step = Learner.step
    monkeypatch.setattr(Learner, "step", lambda self, work, loss: events.append(work) or step(self, work, loss))
    make_trainer = runpy.run_path(str(repository / "examples/10_grpo.py"))["make_trainer"]
    with script_run(tmp_path, "--lora") as invite, geo_diloco.join(invite) as peer:
        reuse = {"steps_per_generation": 2, "num_iterations": 2, "per_device_train_batch_size": 8, "beta": 0.1}
        trainer = make_trainer(peer.build_model(), output_dir=str(tmp_path), use_cpu=True, max_steps=12, **reuse)
        trainer.train_dataset = trainer.train_dataset.select(range(100))
        trainer.reward_funcs[0] = lambda completions, **_: (
            events.append("sample") or [float(len(c)) for c in completions]
        )
        peer.attach_trainer(trainer)
        trainer.train()
    prompts = 2
    assert events == ["sample", prompts] * 3


@pytest.mark.paced
def test_a_collapsed_reward_is_reported_and_its_remedy_works(tmp_path):
    chance = random.Random(0)
    with script_run(tmp_path, "--maximize", "reward") as invite, geo_diloco.join(invite, pace_ms=20) as peer:
        model = peer.build_model()
        learner = peer.learner(model, torch.optim.AdamW(model.parameters()))

        def train(reward, records):
            """Report noisy rewards until the run has recorded so many more. Return its problems."""
            seen = set()
            while len(seen) <= records:
                for _ in range(8):
                    learner.report_metrics({"reward": sum(chance.random() < reward for _ in range(32)) / 32})
                    learner.step(8)
                chain = read_entries(tmp_path / "founder" / "chain.jsonl")
                seen.add(sum(entry.kind == "record" for entry in chain))
            return [each.code for each in assess(RunStatus.parse(geo_diloco.fetch_status(invite))).problems]

        assert "loss_rising" not in train(0.8, 14)
        assert "loss_rising" in train(0.05, 6)
        assert "reward" in command("snapshots", tmp_path / "founder")
        command("rollback", tmp_path / "founder", "--yes")
        assert "loss_rising" not in train(0.8, 2)


@pytest.mark.filterwarnings("ignore")  # Lightning's advice on workers and loggers
@pytest.mark.parametrize("workers", [0, 1])
def test_lightning_stops_properly_resumes_and_ends_with_the_run(tmp_path, workers):
    import lightning

    class Module(lightning.LightningModule):
        has_ended = False

        def __init__(self):
            super().__init__()
            self.net = AutoModelForCausalLM.from_pretrained(tmp_path / "base").train()

        def training_step(self, batch):
            loss = self.net(input_ids=batch, labels=batch).loss
            self.log("surprise", loss)
            return loss

        def configure_optimizers(self):
            optimizer = torch.optim.AdamW(self.parameters())
            scheduler = torch.optim.lr_scheduler.OneCycleLR(optimizer, 1e-3, self.trainer.estimated_stepping_batches)
            return [optimizer], [{"scheduler": scheduler, "interval": "step"}]

        def on_train_end(self):
            self.has_ended = True

    def fit(on_batch):
        module = Module()
        seen = record_rows(module.net, on_batch)
        trainer = lightning.Trainer(
            accelerator="cpu", min_epochs=1, max_epochs=1, logger=False, enable_checkpointing=False
        )
        geo_diloco.join(invite).attach_trainer(trainer)
        trainer.fit(module, DataLoader(torch.tensor([row["input_ids"] for row in ROWS]), 6, num_workers=workers))
        assert module.has_ended
        return seen

    with script_run(tmp_path, "--epochs", 2, "--minimize", "surprise") as invite:
        before = fit(lambda seen: len(seen) == 24 and signal.raise_signal(signal.SIGTERM))
        after = fit(lambda seen: None)
        assert geo_diloco.fetch_status(invite)["finished"]
        assert "surprise" in command("status", invite)
    assert len(before) == 24
    assert len(set(before + after[:36])) == 60
    assert len(before + after) == 2 * len(ROWS)


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("fused", [False, True])
def test_lightning_makes_up_for_the_steps_that_the_scaler_skips(tmp_path, fused):
    import lightning

    class Overflowing(lightning.LightningModule):
        def training_step(self, batch, index):
            return self.net(input_ids=batch, labels=batch).loss * (torch.inf if index % 2 == 0 else 1.0)

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters(), fused=fused)

    precision = lightning.pytorch.plugins.MixedPrecision("16-mixed", "cpu", torch.amp.GradScaler("cpu"))
    trainer = lightning.Trainer(accelerator="cpu", max_epochs=1, plugins=precision, barebones=True)
    with script_run(tmp_path) as invite, geo_diloco.join(invite) as peer:
        module = Overflowing()
        module.net = peer.build_model()
        peer.attach_trainer(trainer)
        trainer.fit(module, DataLoader(torch.tensor([row["input_ids"] for row in ROWS]), 6))
    assert {int(state["step"]) for state in trainer.optimizers[0].state.values()} == {len(ROWS) // 6}
