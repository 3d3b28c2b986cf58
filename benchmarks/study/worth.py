"""Measure what a fleet is worth from scratch: one machine's time to its loss, over the fleet's time.

    python -m benchmarks.study.worth 8 8,links=home 8,parallel=1 1,budget=4 1,budget=8 sites=841 --seeds 1 2 3
    python -m benchmarks.study.worth 8,links=home,model=prose 1,budget=4,model=prose --prose FOLDER
    python -m benchmarks.study.worth                       # print the table of the stored results

An arm is a number of machines, and fields of `Arm`. Fleets run in the simulator, with the manifest that `init` writes
and the plan that the syncer chooses. One machine and data-parallel training are a plain loop. All are scored by this
module, on files that no run reads. The model `prose` trains on the `.txt` files of FOLDER, and the others on C++.
"""

from __future__ import annotations

import argparse
import json
import math
import random
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Iterable
from concurrent.futures import ProcessPoolExecutor, as_completed
from dataclasses import asdict, dataclass, fields, replace
from itertools import pairwise
from pathlib import Path
from statistics import fmean
from typing import Any, NamedTuple

import torch
from tokenizers import ByteLevelBPETokenizer
from torch import nn

from geo_diloco.data.tokens import batches_for
from geo_diloco.learner.loop.builtin import make_optimizer
from geo_diloco.manifest import DataSpec, EvalSpec, ModelSpec, RunManifest
from geo_diloco.models.builder import build_model
from geo_diloco.numerics.fragments import scatter_
from geo_diloco.planning.recipes.capacity import fit_fragments
from geo_diloco.planning.recipes.presets import demo_model_config, preset_manifest
from geo_diloco.planning.recipes.recipe import Recipe, RecipeOptions, choose_settings
from geo_diloco.planning.rules.schedule import ROUND_OVERHEAD_S
from geo_diloco.protocol.messages import PlanChange
from geo_diloco.sim.train.fleet import TrainingFleet, TrainingMachine
from geo_diloco.sim.train.run import Simulation
from geo_diloco.version import __version__

RESULTS = Path(__file__).with_name("worth.jsonl")
STEPS = 1000
PROSE_STEPS = 2250
"""Those of each machine in a fleet."""
STEP_MS = 1000
LENGTH = 128
ROWS = 2
PIECE_BYTES = 2000
SCORED_ROWS = 1024
SMALL = {"hidden_size": 64, "intermediate_size": 192}
PROSE = {"vocab_size": 4096, "hidden_size": 128, "intermediate_size": 384, "bos_token_id": 0, "eos_token_id": 0}
MODELS = {
    "small": demo_model_config() | SMALL,
    "1M": preset_manifest("dense-1M").model.config,
    "prose": demo_model_config() | PROSE,
}
REAL_PARAMETERS = 135e6
"""Links shrink with the model, so that a transfer takes as long as that of a model of this size."""
LINKS = {"datacentre": (1000, 1000, 20), "home": (20, 100, 40)}
"""The Mbit/s up and down, and the delay in milliseconds."""


@dataclass(frozen=True, kw_only=True)
class Arm:
    machines: int = 1
    sites: str = ""
    """The ranks of each learner, as digits. A rank then takes one sequence in a step."""
    links: str = "datacentre"
    syncer: int = 0
    """The Mbit/s of the syncer's link, which is scaled like the others. 0 is no limit."""
    parallel: int = 0
    """If 1, the machines train data-parallel, on a network that takes no time."""
    budget: float = 1.0
    """A factor on each machine's steps."""
    rate: float = 1.0
    """A factor on the default learning rate. Data-parallel training also takes the square root of the machines."""
    model: str = "small"

    @classmethod
    def parse(cls, text: str) -> Arm:
        kinds = {each.name: type(each.default) for each in fields(cls)}
        pairs = (each.split("=") if "=" in each else ("machines", each) for each in text.split(","))
        return cls(**{name: kinds[name](value) for name, value in pairs})

    @property
    def ranks(self) -> list[int]:
        return [int(digit) for digit in self.sites] or [1] * self.machines

    @property
    def rows(self) -> int:
        return 1 if self.sites else ROWS

    @property
    def steps(self) -> int:
        """Those of each machine."""
        return round(self.budget * (PROSE_STEPS if self.model == "prose" else STEPS))

    @property
    def tokens(self) -> int:
        return self.steps * sum(self.ranks) * self.rows * LENGTH


def header_files() -> list[Path]:
    root = Path(torch.__file__).parent / "include"
    return sorted(path for folder in ("c10", "torch") for path in (root / folder).rglob("*.h"))


def split_pieces(files: list[Path]) -> tuple[list[str], list[str]]:
    """Return pieces of nine files in ten to train on, and pieces of the other files."""
    files = list(files)
    random.Random(0).shuffle(files)
    return pieces_of(files[len(files) // 10 :]), pieces_of(files[: len(files) // 10])


def train_tokenizer(pieces: list[str], folder: Path) -> Callable[[str], Iterable[int]]:
    """Save a tokenizer for the model `prose` in the folder, and return its function from text to ids."""
    end = "<|endoftext|>"
    tokenizer = ByteLevelBPETokenizer()
    tokenizer.train_from_iterator(pieces, vocab_size=PROSE["vocab_size"], special_tokens=[end], show_progress=False)
    folder.mkdir()
    tokenizer.save(str(folder / "tokenizer.json"))
    config = {"tokenizer_class": "PreTrainedTokenizerFast", "eos_token": end}
    (folder / "tokenizer_config.json").write_text(json.dumps(config))
    return lambda text: tokenizer.encode(text).ids


def pieces_of(files: list[Path]) -> list[str]:
    text = b"".join(path.read_bytes() for path in files).decode("ascii", "ignore")
    pieces = [text[start : start + PIECE_BYTES] for start in range(0, len(text) - PIECE_BYTES, PIECE_BYTES)]
    random.Random(0).shuffle(pieces)
    return pieces


def next_token_loss(model: nn.Module, rows: torch.Tensor) -> torch.Tensor:
    logits = model(input_ids=rows).logits[:, :-1]
    return nn.functional.cross_entropy(logits.flatten(0, 1), rows[:, 1:].flatten())


@torch.no_grad()
def score(model: nn.Module, unseen: list[str], encode: Callable[[str], Iterable[int]] = str.encode) -> float:
    """Return the loss in nats per token, on sequences from all over the pieces."""
    every_row = torch.tensor(list(encode("".join(unseen)))).unfold(0, LENGTH, LENGTH)
    rows = every_row[:: max(1, len(every_row) // SCORED_ROWS)][:SCORED_ROWS]
    return round(fmean(next_token_loss(model.eval(), some).item() for some in rows.split(32)), 4)


def manifest_of(arm: Arm, seed: int, corpus: Path, tokenizer: str) -> RunManifest:
    """Return what `init` writes for the arm's tokens and step time, with a smaller step. It knows no link."""
    model = ModelSpec(config=MODELS[arm.model], seed=seed)
    parameters = sum(each.numel() for each in build_model(model).parameters())
    size = corpus.stat().st_size
    data = DataSpec(source=str(corpus), tokenizer=tokenizer, seed=seed, num_shares=max(8, arm.machines))
    base = RunManifest(model=model, data=data)
    chosen = choose_settings(base, parameters, size, on_gpu=False, wishes=RecipeOptions(tokens=10**9))
    chosen = replace(
        chosen,
        data=replace(chosen.data, batch_size=arm.rows),
        inner=replace(chosen.inner, learning_rate=arm.rate * chosen.inner.learning_rate),
        stop=replace(chosen.stop, tokens=arm.tokens),
        evaluation=EvalSpec(every_seconds=0.0, sequences=4),
    )
    recipe = Recipe(
        manifest=chosen, parameters=parameters, corpus_bytes=size, corpus_tokens=size, on_gpu=False, has_own_budget=True
    )
    return fit_fragments(recipe, math.inf, STEP_MS / 1000).adaptive_manifest()


def train_fleet(arm: Arm, manifest: RunManifest, seed: int) -> tuple[nn.Module, dict[str, Any]]:
    """The simulator charges nothing for a learner's part in a round, so that time is added here."""
    model = build_model(manifest.model)
    scale = sum(each.numel() for each in model.parameters()) / REAL_PARAMETERS
    up, down, delay_ms = LINKS[arm.links]
    machine = TrainingMachine(step_ms=STEP_MS, up_mbit=scale * up, down_mbit=scale * down, delay_ms=delay_ms)
    machines = tuple(replace(machine, batch_size=ranks * arm.rows) for ranks in arm.ranks)
    fleet = TrainingFleet(machines=machines, syncer_mbit=scale * arm.syncer)
    simulation = Simulation(manifest, fleet, seed, num_points=1)
    outcome = simulation.run()
    layout = simulation.world.layout
    for fragment, theta in enumerate(simulation.theta()):
        scatter_(theta, layout.tensors_of(model), layout, fragment)
    plan = [each.entry.plan for each in outcome.syncer.chain if isinstance(each.entry, PlanChange)][-1]
    commits = outcome.syncer.core.ledger.num_commits
    seconds = outcome.curve[-1].virtual_ms / 1000 + commits * ROUND_OVERHEAD_S
    names = ("interval_steps", "learning_rate", "mu", "is_sparse_up", "is_sparse_down")
    last = {name: getattr(plan, name) for name in names}
    return model, {"seconds": round(seconds), "commits": commits, "plan": last}


def train_plainly(arm: Arm, manifest: RunManifest) -> tuple[nn.Module, dict[str, Any]]:
    model = build_model(manifest.model, with_weights=True).train()
    inner = manifest.inner
    optimizer = make_optimizer(model, inner)
    data = replace(manifest.data, batch_size=arm.machines * arm.rows, num_shares=1)
    batches = batches_for(model, data, share=0, dealt=True)
    steps = arm.steps
    peak = inner.learning_rate * math.sqrt(arm.machines)
    for step in range(steps):
        for group in optimizer.param_groups:
            group["lr"] = peak * min(1, (step + 1) / (inner.warmup_steps + 1)) * (1 - step / steps)
        next_token_loss(model, batches.next_batch()).backward()
        nn.utils.clip_grad_norm_(model.parameters(), inner.gradient_clip)
        optimizer.step()
        optimizer.zero_grad()
    return model, {"seconds": steps * STEP_MS / 1000}


def measure(arm: Arm, seed: int, prose: Path | None = None) -> dict[str, Any]:
    torch.set_num_threads(1)
    began = time.process_time()
    is_prose = arm.model == "prose"
    pieces, unseen = split_pieces(sorted(prose.glob("*.txt")) if prose and is_prose else header_files())
    with tempfile.TemporaryDirectory() as folder:
        corpus = Path(folder) / "corpus.jsonl"
        corpus.write_text("".join(json.dumps({"text": piece}) + "\n" for piece in pieces))
        tokenizer = Path(folder) / "tokenizer"
        encode = train_tokenizer(pieces, tokenizer) if is_prose else str.encode
        manifest = manifest_of(arm, seed, corpus, str(tokenizer) if is_prose else "bytes")
        is_fleet = len(arm.ranks) > 1 and not arm.parallel
        model, figures = train_fleet(arm, manifest, seed) if is_fleet else train_plainly(arm, manifest)
    figures |= {"loss": score(model, unseen, encode), "cpu_s": round(time.process_time() - began)}
    return {"version": __version__, "arm": asdict(arm), "seed": seed, **figures}


def seconds_alone(loss: float, alone: dict[float, float]) -> float | None:
    """Interpolate one machine's time to a loss, in its logarithm. `alone` has the loss after each time."""
    for (early, high), (late, low) in pairwise(sorted(alone.items())):
        if low <= loss <= high:
            return float(early * (late / early) ** ((high - loss) / (high - low)))
    return None


class Outcome(NamedTuple):
    """The runs of one arm."""

    losses: list[float]
    """By seed."""
    seconds: float
    worth: float | None

    @property
    def loss(self) -> float:
        return fmean(self.losses)


def outcomes(path: Path) -> dict[Arm, Outcome]:
    """One machine's loss at each budget is that of its best rate, in the mean of the arm's seeds."""
    runs: dict[Arm, dict[int, dict[str, Any]]] = defaultdict(dict)
    for row in map(json.loads, path.read_text().splitlines()):
        runs[Arm(**row["arm"])][row["seed"]] = row
    found = {}
    for arm, rows in runs.items():
        alone: dict[float, float] = defaultdict(lambda: math.inf)
        for other, others in runs.items():
            if other.ranks == [1] and other.model == arm.model and others.keys() >= rows.keys():
                seconds = other.steps * STEP_MS / 1000
                alone[seconds] = min(alone[seconds], fmean(others[seed]["loss"] for seed in rows))
        losses = [rows[seed]["loss"] for seed in sorted(rows)]
        seconds = fmean(row["seconds"] for row in rows.values())
        needed = None if arm.sites or arm.machines == 1 else seconds_alone(fmean(losses), alone)
        found[arm] = Outcome(losses, seconds, None if needed is None else needed / seconds)
    return found


def table(path: Path) -> list[str]:
    lines = ["| Arm | Loss, by seed | Mean | Seconds | Times as fast |", "|---|---|--:|--:|--:|"]
    found = outcomes(path)
    for arm in sorted(found, key=lambda arm: (arm.model, arm.sites, arm.machines, arm.links, arm.budget)):
        outcome = found[arm]
        name = ",".join(f"{key}={value}" for key, value in asdict(arm).items() if value != getattr(Arm, key))
        losses = ", ".join(f"{loss:.3f}" for loss in outcome.losses)
        worth = "" if outcome.worth is None else f"{outcome.worth:.1f}"
        lines.append(f"| `{name or 'machines=1'}` | {losses} | {outcome.loss:.3f} | {outcome.seconds:,.0f} | {worth} |")
    return lines


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("arms", type=Arm.parse, nargs="*")
    parser.add_argument("--seeds", type=int, nargs="+", default=[1])
    parser.add_argument("--jobs", type=int, default=2)
    parser.add_argument("--results", type=Path, default=RESULTS)
    parser.add_argument("--prose", type=Path, metavar="FOLDER")
    options = parser.parse_args()
    if options.prose is None and any(arm.model == "prose" for arm in options.arms):
        parser.error("model=prose needs --prose FOLDER")
    with ProcessPoolExecutor(options.jobs) as pool:
        started = [pool.submit(measure, arm, seed, options.prose) for seed in options.seeds for arm in options.arms]
        for each in as_completed(started):
            with options.results.open("a") as results:
                print(json.dumps(each.result()), file=results)
    print("\n".join(table(options.results)))


if __name__ == "__main__":
    main()
