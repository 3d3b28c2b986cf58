"""Train the GRPO, DPO and classifier examples alone and in a run, and score both models on unseen rows.

    python -m benchmarks.post_training grpo --learners 4 --length 2 --seeds 3
    python -m benchmarks.post_training dpo --learners 2 --churn
    python -m benchmarks.post_training classifier --learners 2

The learners are real processes on loopback, with default flags. They start to train together, and the run's model is
its export. `--length` is the work of all learners, as a multiple of the script's own. `--churn` kills and restarts a
learner, and kills the founder. The classifier sorts docstrings of Python's standard library by their package.
The arm `parallel` is one trainer with the batches of all learners, and the steps of one.
"""

from __future__ import annotations

import argparse
import ast
import json
import random
import runpy
import signal
import sys
import sysconfig
import tempfile
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch
from peft import LoraConfig, PeftModel, get_peft_model
from transformers import (
    AutoModelForCausalLM,
    AutoModelForSequenceClassification,
    AutoTokenizer,
    PrinterCallback,
    pipeline,
)

import geo_diloco
from benchmarks.fleet.jobs import write_small_model
from geo_diloco.config.manifest_toml import toml_from_manifest
from geo_diloco.demo.processes import Child, Children
from geo_diloco.monitoring.health import assess
from geo_diloco.protocol.messages import Commit
from geo_diloco.runtime.storage.chain import read_entries
from geo_diloco.runtime.wire.status import RunStatus
from geo_diloco.tape.tail import last_totals

EXAMPLES = {"grpo": "10_grpo.py", "dpo": "11_dpo.py", "classifier": "12_classifier.py"}
METRICS = {"grpo": "reward", "dpo": "rewards/accuracies", "classifier": "eval_accuracy"}
CLASSIFIER = "distilbert/distilbert-base-uncased"
PACKAGES = ("asyncio", "email", "logging", "tkinter")
UNSEEN_TEXTS = 500
LIMIT_S = 3600
CLI = (sys.executable, "-m", "geo_diloco")
LEARNER = (sys.executable, "-m", "benchmarks.post_training")
CHURN_PACE_MS = 1000
"""With quicker steps, the run would be over before a killed learner has started again."""


class Task:
    """An example with its model and data. Every process of a measurement builds the same one from `root`."""

    def __init__(self, name: str, root: Path, model: str | None) -> None:
        self.name = name
        self.root = root
        self.is_classifier = name == "classifier"
        self.model = model or (CLASSIFIER if self.is_classifier else str(root / "base"))
        self.example = runpy.run_path(str(Path(__file__).parents[1] / "examples" / EXAMPLES[name]))

    def write_files(self) -> None:
        if self.is_classifier:
            (self.root / "rows.jsonl").write_text("\n".join(map(json.dumps, docstrings()[UNSEEN_TEXTS:])))
        else:
            write_small_model(self.root / "base")

    def trainer(self, model: Any, seed: int, **changes: Any) -> Any:
        data = [str(self.root / "rows.jsonl")] if self.is_classifier else []
        options = {"output_dir": str(self.root / "trainer"), "use_cpu": True, "disable_tqdm": True, "seed": seed}
        trainer = self.example["make_trainer"](model, *data, **options, **changes)
        trainer.remove_callback(PrinterCallback)
        return trainer

    def new_model(self) -> Any:
        if self.is_classifier:
            ids = {name: number for number, name in enumerate(PACKAGES)}
            names = dict(enumerate(PACKAGES))
            return AutoModelForSequenceClassification.from_pretrained(self.model, id2label=names, label2id=ids)
        adapters = LoraConfig(r=16, lora_alpha=32, target_modules="all-linear", task_type="CAUSAL_LM")
        return get_peft_model(self._base(), adapters)

    def _base(self) -> Any:
        return AutoModelForCausalLM.from_pretrained(self.model, dtype=torch.float32)

    @torch.no_grad()
    def score(self, folder: Path) -> float:
        """Return a saved model's accuracy, its reward when sampling, or how often DPO's reward prefers the chosen."""
        if self.is_classifier:
            rows = docstrings()[:UNSEEN_TEXTS]
            answers = pipeline("text-classification", str(folder))([row["text"] for row in rows], batch_size=32)
            return sum(each["label"] == row["label"] for each, row in zip(answers, rows, strict=True)) / len(rows)
        model = PeftModel.from_pretrained(self._base(), folder).eval()
        tokenizer = AutoTokenizer.from_pretrained(self.model)
        rows = self.example["make_data"]()["test"][:]
        if self.name == "grpo":
            inputs = tokenizer(rows["prompt"], return_tensors="pt")
            sampled = model.generate(**inputs, max_new_tokens=2, do_sample=True, top_k=0)
            completions = tokenizer.batch_decode(sampled[:, inputs["input_ids"].shape[1] :], skip_special_tokens=True)
            return sum(self.example["correct"](completions, rows["answer"])) / len(completions)
        trained = preference(model, tokenizer, rows)
        with model.disable_adapter():
            return (trained > preference(model, tokenizer, rows)).float().mean().item()


def preference(model: Any, tokenizer: Any, rows: dict[str, list[str]]) -> torch.Tensor:
    """Return how much more likely each chosen text is than its rejected one, in nats."""
    totals = []
    for column in ("chosen", "rejected"):
        texts = [
            prompt + answer + tokenizer.eos_token for prompt, answer in zip(rows["prompt"], rows[column], strict=True)
        ]
        inputs = tokenizer(texts, padding=True, padding_side="right", return_tensors="pt")
        scores = model(**inputs).logits[:, :-1].log_softmax(-1).gather(2, inputs["input_ids"][:, 1:, None])
        totals.append((scores[..., 0] * inputs["attention_mask"][:, 1:]).sum(1))
    return totals[0] - totals[1]


def docstrings() -> list[dict[str, str]]:
    labels = {}
    for package in PACKAGES:
        for path in sorted(Path(sysconfig.get_path("stdlib"), package).glob("*.py")):
            for node in ast.walk(ast.parse(path.read_bytes())):
                if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) and (text := ast.get_docstring(node)):
                    labels[" ".join(text.split()[:10])] = package
    rows = [{"text": text, "label": label} for text, label in labels.items()]
    random.Random(0).shuffle(rows)
    return rows


def wait_for(condition: Callable[[], Any]) -> None:
    deadline = time.monotonic() + LIMIT_S
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError("the run did not get on; see the logs in --folder")
        time.sleep(0.5)


class Fleet:
    """The processes of one run, and every problem that its status has named."""

    def __init__(self, task: Task, options: argparse.Namespace, folder: Path, children: Children) -> None:
        self._task = task
        self._options = options
        self._folder = folder
        self._children = children
        self._invite = folder / "founder" / "invite.txt"
        self._peers: dict[str, Child] = {}
        self.problems: set[str] = set()

    def _wait_for(self, condition: Callable[[], object]) -> None:
        problem = "the run did not get on; see the logs in --folder"
        self._children.wait_until(condition, lambda: problem, limit_s=LIMIT_S, poll_s=0.5)

    def _command(self, *words: object) -> None:
        child = self._children.start("commands", *map(str, words), ends_by_itself=True)
        if child.process.wait():
            raise RuntimeError(child.output().decode())

    def _serve(self, name: str, *words: object) -> None:
        flags = "--port", "0", "--run-dir", str(self._folder / name)
        self._peers[name] = self._children.start(name, *map(str, words), *flags, ends_by_itself=True)

    def _start_learner(self, number: int) -> None:
        name = f"learner-{number}"
        own = "--folder", str(self._task.root), "--learn-in", str(self._folder / name)
        self._peers[name] = self._children.start(name, *sys.argv[1:], *own, program=LEARNER, ends_by_itself=True)

    def _progress(self) -> float:
        with suppress(geo_diloco.GeoDilocoError):
            status = geo_diloco.fetch_status(self._invite)
            self.problems |= {
                each.code for each in assess(RunStatus.parse(status)).problems if each.severity != "starting"
            }
            return 1.0 if status["finished"] else min(0.99, status["progress"])
        return 0.0

    def train(self, seed: int, epochs: float) -> dict[str, Any]:
        task = self._task
        path = self._folder / "run.toml"
        flags = ["--labels", ",".join(PACKAGES)] if task.is_classifier else ["--lora"]
        flags += [] if self._options.length == 1 else ["--epochs", self._options.length * epochs]
        self._command("init", path, "--model", task.model, "--script", "--maximize", METRICS[task.name], *flags)
        manifest = geo_diloco.load_manifest(path)
        manifest = replace(
            manifest,
            model=replace(manifest.model, seed=seed),
            data=replace(manifest.data, seed=seed),
            election=replace(manifest.election, one_machine=self._options.churn),
        )
        path.write_text(toml_from_manifest(manifest))
        self._serve("founder", "start", path)
        self._wait_for(self._invite.exists)
        if self._options.churn:
            for name in ("standby-1", "standby-2"):
                self._serve(name, "join", self._invite, "--no-train", "--announce", "127.0.0.1")
        for number in range(self._options.learners):
            self._start_learner(number)
        if self._options.churn:
            self._wait_for(lambda: self._progress() > 0.15)
            self._children.kill(self._peers["learner-0"])
            self._start_learner(0)
            self._wait_for(lambda: self._progress() > 0.5)
            self._children.kill(self._peers["founder"])
        self._wait_for(lambda: self._progress() == 1)
        last = self._folder / ("standby-1" if self._options.churn else "founder")
        self._command("export", last, "--to", self._folder / "model")
        commits = [each for each in read_entries(last / "chain.jsonl") if isinstance(each, Commit)]
        result = {
            "score": round(task.score(self._folder / "model"), 3),
            "samples": sorted(last_totals(tape).tokens for tape in self._folder.glob("learner-*/tape.jsonl")),
            "commits": len(commits),
            "terms": len({each.header.term for each in commits}),
            "sanctions": sum(each.state != "accepted" for commit in commits for each in commit.standings),
            "problems": sorted(self.problems),
        }
        self._children.end(self._peers.values(), signal.SIGTERM, limit_s=LIMIT_S)
        return result


def learn(options: argparse.Namespace) -> None:
    folder = options.learn_in
    task = Task(options.task, options.folder, options.model)
    invite = folder.parent / "founder" / "invite.txt"
    with geo_diloco.join(invite, run_dir=folder, pace_ms=CHURN_PACE_MS if options.churn else 0) as peer:
        trainer = task.trainer(peer.build_model(), seed=0)
        peer.attach_trainer(trainer)
        folder.with_suffix(".ready").touch()
        wait_for(lambda: len(list(folder.parent.glob("*.ready"))) == options.learners)
        trainer.train()


def measure(options: argparse.Namespace, root: Path) -> None:
    root.mkdir(exist_ok=True)
    task = Task(options.task, root, options.model)
    task.write_files()
    trainer = task.trainer(task.new_model(), 0)
    steps_per_epoch = len(trainer.get_train_dataloader())
    steps = trainer.args.max_steps if trainer.args.max_steps > 0 else trainer.args.num_train_epochs * steps_per_epoch
    parallel = {
        "gradient_accumulation_steps": options.learners,
        "max_steps": round(steps * options.length / options.learners),
    }
    for seed in range(options.seeds):
        folder = root / f"seed-{seed}"
        folder.mkdir()
        for arm in options.arms:
            if arm == "run":
                with Children(folder, program=CLI, settings={"keep_history": "false"}) as children:
                    result = Fleet(task, options, folder, children).train(seed, steps / steps_per_epoch)
            else:
                torch.manual_seed(seed)
                trainer = task.trainer(task.new_model(), seed, **(parallel if arm == "parallel" else {}))
                trainer.train()
                trainer.save_model(folder / arm)
                result = {"score": round(task.score(folder / arm), 3), "steps": trainer.state.global_step}
            print(f"seed {seed}, {arm}: {result}", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("task", choices=EXAMPLES)
    parser.add_argument("--learners", type=int, default=2)
    parser.add_argument("--length", type=float, default=1)
    parser.add_argument("--seeds", type=int, default=1)
    parser.add_argument("--arms", nargs="+", choices=("alone", "run", "parallel"), default=("alone", "run"))
    parser.add_argument("--model")
    parser.add_argument("--churn", action="store_true")
    parser.add_argument("--folder", type=Path, help="a new folder that keeps the runs")
    parser.add_argument("--learn-in", type=Path, help=argparse.SUPPRESS)
    options = parser.parse_args()
    torch.set_num_threads(1)
    if options.learn_in:
        learn(options)
    else:
        with tempfile.TemporaryDirectory() as scratch:
            measure(options, options.folder or Path(scratch))


if __name__ == "__main__":
    main()
