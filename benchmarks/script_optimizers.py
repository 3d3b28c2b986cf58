"""Compare two learners with their script alone at twice the batch, on networks with BatchNorm.

    python -m benchmarks.script_optimizers sgd --seeds 5
    python -m benchmarks.script_optimizers resnet --seeds 5

Both scripts classify scikit-learn's digits. `sgd` is a Lightning script with SGD and OneCycleLR, and `resnet` is a
small ResNet under Trainer's defaults: AdamW and a linear schedule. The learners are real processes on loopback, slowed
to 50 ms a step. The run's score is that of its export, on 400 unseen rows.
"""

from __future__ import annotations

import argparse
import copy
import signal
import sys
import tempfile
import time
from pathlib import Path
from statistics import fmean
from typing import Any

import lightning
import torch
import transformers
from safetensors.torch import load_model
from sklearn.datasets import load_digits
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset

import geo_diloco
from geo_diloco.demo.processes import Children
from geo_diloco.node import export

MODULE = "benchmarks.script_optimizers"
BATCH = 16
EPOCHS = {"sgd": 5, "resnet": 3}
LEARNERS = 2
PACE_MS = 50
UNSEEN = 400
LIMIT_S = 600


@geo_diloco.model_factory
def convolutions() -> nn.Module:
    layers = [nn.Conv2d(1, 16, 3, padding=1), nn.BatchNorm2d(16), nn.ReLU()]
    layers += [nn.Conv2d(16, 32, 3, padding=1), nn.BatchNorm2d(32), nn.ReLU()]
    return nn.Sequential(*layers, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(32, 10))


def resnet() -> Any:
    sizes = {"embedding_size": 16, "hidden_sizes": [16, 32], "depths": [1, 1], "layer_type": "basic"}
    return transformers.ResNetForImageClassification(transformers.ResNetConfig(num_channels=1, num_labels=10, **sizes))


def digits(task: str) -> tuple[Tensor, Tensor]:
    data = load_digits()
    order = torch.randperm(len(data.target), generator=torch.Generator().manual_seed(0))
    images = torch.tensor(data.images).float()[:, None] / 5 - 1
    if task == "resnet":  # its stem shrinks an image to a quarter
        images = nn.functional.interpolate(images, scale_factor=2)
    return images[order], torch.tensor(data.target)[order]


class Classifier(lightning.LightningModule):
    def __init__(self, net: nn.Module) -> None:
        super().__init__()
        self.net = net

    def training_step(self, batch: list[Tensor]) -> Tensor:
        return nn.functional.cross_entropy(self.net(batch[0]), batch[1])

    def configure_optimizers(self) -> Any:
        optimizer = torch.optim.SGD(self.parameters(), 0.05, momentum=0.9)
        scheduler = torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.1, int(self.trainer.estimated_stepping_batches))
        return [optimizer], [{"scheduler": scheduler, "interval": "step"}]


def train(task: str, model: nn.Module, batch: int, folder: Path, seed: int, peer: Any = None) -> None:
    images, labels = (each[:-UNSEEN] for each in digits(task))
    trainer: Any
    if task == "sgd":
        trainer = lightning.Trainer(accelerator="cpu", max_epochs=EPOCHS[task], barebones=True)
    else:
        options = {"per_device_train_batch_size": batch, "num_train_epochs": EPOCHS[task], "learning_rate": 1e-3}
        quiet = {"use_cpu": True, "save_strategy": "no", "disable_tqdm": True}
        rows = [{"pixel_values": image, "labels": label} for image, label in zip(images, labels, strict=True)]
        trainer = transformers.Trainer(
            model, transformers.TrainingArguments(str(folder), seed=seed, **options, **quiet), None, rows
        )
        trainer.remove_callback(transformers.PrinterCallback)
    if peer is not None:
        peer.attach_trainer(trainer)
        folder.with_suffix(".ready").touch()
        while len(list(folder.parent.glob("*.ready"))) < LEARNERS:
            time.sleep(0.05)
    if task == "sgd":
        trainer.fit(Classifier(model), DataLoader(TensorDataset(images, labels), batch, shuffle=True))
    else:
        trainer.train()


@torch.no_grad()
def accuracy(task: str, model: nn.Module) -> float:
    images, labels = (each[-UNSEEN:] for each in digits(task))
    output = model.eval()(images)
    return 100 * (getattr(output, "logits", output).argmax(1) == labels).float().mean().item()


def run_score(task: str, model: Any, root: Path, seed: int) -> float:
    source = ["--factory", f"{MODULE}:convolutions"] if task == "sgd" else ["--model", str(root / "base")]
    if task == "resnet":
        model.save_pretrained(root / "base")
    manifest = root / "run.toml"
    with Children(root, program=(sys.executable, "-m", "geo_diloco"), settings={}) as children:
        children.start("init", "init", str(manifest), "--script", *source, ends_by_itself=True).process.wait()
        manifest.write_text(manifest.read_text().replace("[model]\n", f"[model]\nseed = {seed}\n"))
        flags = "--port", "0", "--run-dir", str(root / "founder")
        founder = children.start("founder", "start", str(manifest), *flags, ends_by_itself=True)
        children.wait_until(
            (root / "founder" / "invite.txt").exists, lambda: "the founder did not start", limit_s=LIMIT_S
        )
        program = sys.executable, "-m", MODULE
        learners = [
            children.start(name, task, "--learn-in", str(root / name), program=program, ends_by_itself=True)
            for name in (f"learner-{number}" for number in range(LEARNERS))
        ]
        for learner in learners:
            if learner.process.wait(LIMIT_S):
                raise RuntimeError(learner.output().decode())
        children.end([founder], signal.SIGTERM, limit_s=LIMIT_S)
    export(root / "founder", root / "model")
    if task == "resnet":
        return accuracy(task, type(model).from_pretrained(root / "model"))
    load_model(model, root / "model" / "model.safetensors")
    return accuracy(task, model)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("task", choices=EPOCHS)
    parser.add_argument("--seeds", type=int, default=1)
    parser.add_argument("--learn-in", type=Path, help=argparse.SUPPRESS)
    options = parser.parse_args()
    torch.set_num_threads(1)
    build = convolutions if options.task == "sgd" else resnet
    if folder := options.learn_in:
        with geo_diloco.join(
            folder.parent / "founder" / "invite.txt", run_dir=folder, pace_ms=PACE_MS, threads=1
        ) as peer:
            train(options.task, build(), BATCH, folder, 0, peer)
        return
    scores = []
    for seed in range(options.seeds):
        with tempfile.TemporaryDirectory() as scratch:
            torch.manual_seed(seed)
            model = build()
            run = run_score(options.task, copy.deepcopy(model), Path(scratch), seed)
            train(options.task, model, LEARNERS * BATCH, Path(scratch, "alone"), seed)
            scores.append((accuracy(options.task, model), run))
        print(f"seed {seed}: alone {scores[-1][0]:.1f}%, the run {run:.1f}%", flush=True)
    alone, run = map(fmean, zip(*scores, strict=True))
    print(f"mean: alone {alone:.1f}%, the run {run:.1f}%")


if __name__ == "__main__":
    main()
