"""Fine-tune a chat model with the README's commands, and compare the export with TRL on one machine.

    python -m benchmarks.chat_tuning --model HuggingFaceTB/SmolLM2-135M-Instruct --folder /tmp/chat

Three quarters of the generated chats are questions with one right answer. The rest ask for a line of Python's
documentation, which no model predicts exactly, so the loss has a floor. TRL gets the same training examples, epochs,
adapters, tokens per step and optimizer settings. Both models are scored here, on chats that neither has seen.
"""

from __future__ import annotations

import argparse
import ast
import json
import math
import random
import signal
import subprocess
import sys
import sysconfig
from pathlib import Path
from typing import Any

import torch
from peft import AutoPeftModelForCausalLM
from transformers import AutoModelForCausalLM, AutoTokenizer

from benchmarks.support import trl_alone
from geo_diloco.config import load_manifest
from geo_diloco.demo.processes import Children

CLI = [sys.executable, "-m", "geo_diloco"]
LEAVE_S = 300
NAMES = "Ada Ben Cleo Dev Eva Finn Gus Hana Ivan Jo Kim Leo Mia Nora Omar Pia Raj Sam Tess Uma Vera Will Yara Zoe"
ITEMS = "lamps chairs books plates boots clocks ropes maps pens cups tents drums coats keys bells nails"
CITIES = "Oslo Lima Cairo Paris Tokyo Dublin Madrid Berlin Vienna Boston Sydney Athens Lisbon Prague Denver Delhi"
QUESTIONS = {"sender": "Who sent them?", "count": "How many?", "item": "What was sent?", "city": "Where to?"}
Chat = list[dict[str, str]]


def chat(question: str, answer: str) -> Chat:
    turns = (("system", "Be brief."), ("user", question), ("assistant", answer))
    return [{"role": role, "content": content} for role, content in turns]


def checkable_chats(count: int, chance: random.Random) -> list[Chat]:
    chats: dict[str, Chat] = {}
    while len(chats) < count:
        facts = {"sender": chance.choice(NAMES.split()), "count": chance.randrange(2, 100)}
        facts |= {"item": chance.choice(ITEMS.split()), "city": chance.choice(CITIES.split())}
        key, order = chance.choice(list(QUESTIONS)), "{sender} sent {count} {item} to {city}.".format(**facts)
        chats[order] = chat(f"{order} {QUESTIONS[key]}", f"{key}={facts[key]}")
    return list(chats.values())


def open_chats(count: int, chance: random.Random) -> list[Chat]:
    lines = {}
    for path in sorted(Path(sysconfig.get_path("stdlib")).glob("*.py")):
        for node in ast.parse(path.read_bytes()).body:
            text = ast.get_docstring(node) if isinstance(node, ast.FunctionDef | ast.ClassDef) else None
            if text and 20 < len(line := text.splitlines()[0]) < 80 and line.endswith("."):
                lines[line] = chat(f"Describe {path.stem}.{node.name}.", line)
    return chance.sample(list(lines.values()), count)


def write_chats(path: Path, count: int, tested: int, seed: int = 0) -> tuple[list[Chat], list[Chat]]:
    """Write `count` chats. Return `tested` further checkable ones, and a third as many open ones."""
    chance = random.Random(seed)
    checkable, others = (
        checkable_chats(count - count // 4 + tested, chance),
        open_chats(count // 4 + tested // 3, chance),
    )
    rows = checkable[tested:] + others[tested // 3 :]
    chance.shuffle(rows)
    path.write_text("".join(json.dumps({"messages": each}) + "\n" for each in rows))
    return checkable[:tested], others[: tested // 3]


def command(*arguments: object) -> str:
    return subprocess.run([*CLI, *map(str, arguments)], check=True, stdout=subprocess.PIPE, text=True).stdout


def train_run(manifest: Path, folder: Path, learners: int, *flags: str) -> Path:
    """Run `start`, `join` and `export`, and return the exported folder."""
    invite = folder / "founder/invite-learner.txt"

    def peer_flags(name: str) -> tuple[str, ...]:
        return "--run-dir", str(folder / name), "--threads", "1"

    with Children(folder, program=CLI, settings={"keep_history": "false"}) as children:
        start = ("start", str(manifest), "--port", "0", *peer_flags("founder"))
        founder = children.start("founder", *start, ends_by_itself=True)
        children.wait_until(invite.exists, lambda: "the founder wrote no invite", limit_s=math.inf)
        joined = [
            children.start(name, "join", str(invite), *flags, *peer_flags(name), ends_by_itself=True)
            for name in (f"learner-{number}" for number in range(learners))
        ]
        children.wait_until(
            lambda: all(each.status == 0 for each in joined), lambda: "a learner still trains", limit_s=math.inf
        )
        source = invite.read_text().strip() if founder.status is None else folder / "founder"
        command("export", source, "--to", folder / "model")
        children.end([founder], signal.SIGTERM, limit_s=LEAVE_S)
    return folder / "model"


def trl_job(path: Path) -> dict[str, Any]:
    """Return the manifest's settings for `trl_alone.train`, with the examples that the run trains on."""
    manifest = load_manifest(path)
    lora, inner, examples = manifest.model.lora, manifest.inner, []
    rows = [row for row in map(json.loads, command("preview", path, "--json").splitlines()) if row["split"] == "train"]
    for row in rows:
        starts = [place for place, position in enumerate(row["position_ids"]) if position == 0]
        for start, stop in zip(starts, [*starts[1:], None], strict=True):
            if max(row["labels"][start:stop]) >= 0:
                examples.append({key: row[key][start:stop] for key in ("input_ids", "labels")})
    arguments = {
        "per_device_train_batch_size": round(manifest.data.batch_size * len(examples) / len(rows)),
        "num_train_epochs": round(manifest.stop.tokens / (len(rows) * manifest.data.sequence_length)),
        "learning_rate": inner.learning_rate,
        "lr_scheduler_type": inner.schedule,
        "warmup_steps": inner.warmup_steps,
        "weight_decay": inner.weight_decay,
        "adam_beta2": inner.betas[1],
        "bf16": False,
    }
    adapters = {"r": lora.rank, "lora_alpha": lora.alpha}
    return {"model": manifest.model.pretrained, "arguments": arguments, "adapters": adapters, "examples": examples}


@torch.no_grad()
def score(model: Any, tokenizer: Any, checkable: list[Chat], others: list[Chat]) -> dict[str, float]:
    """Return the exact matches of greedy answers, and the loss per answer token."""
    model.eval()
    total, count, matches = [0.0, 0.0], [0, 0], 0
    for place, each in enumerate(checkable + others):
        prompt = tokenizer.apply_chat_template(each[:-1], add_generation_prompt=True)["input_ids"]
        tokens = torch.tensor(tokenizer.apply_chat_template(each)["input_ids"], device=model.device)
        logits, answer = model(tokens[None]).logits[0, len(prompt) - 1 : -1], tokens[len(prompt) :]
        is_open = place >= len(checkable)
        total[is_open] += float(torch.nn.functional.cross_entropy(logits, answer, reduction="sum"))
        count[is_open] += len(answer)
        # Greedy decoding gives the answer and stops exactly if each token up to the end of the turn is the likeliest.
        end = answer.tolist().index(tokenizer.eos_token_id) + 1
        matches += not is_open and torch.equal(logits[:end].argmax(-1), answer[:end])
    losses = {"loss": sum(total) / sum(count), "checkable": total[0] / count[0], "open": total[1] / count[1]}
    return {name: round(value, 4) for name, value in {"exact": matches / len(checkable), **losses}.items()}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct")
    parser.add_argument("--folder", type=Path, required=True, help="a new folder for the data, the run and the export")
    parser.add_argument("--chats", type=int, default=600)
    parser.add_argument("--tested", type=int, default=150, help="unseen checkable questions")
    parser.add_argument("--learners", type=int, default=2)
    parser.add_argument("--outer", type=float, nargs=2, metavar=("ETA", "MU"), help="instead of init's")
    parser.add_argument("--quantize-base", action="store_true", help="learners keep the base in 4 bits")
    parser.add_argument("--only-run", action="store_true", help="skip the base model and TRL")
    options = parser.parse_args()
    folder, path = options.folder, options.folder / "run.toml"
    folder.mkdir(parents=True)
    unseen = write_chats(folder / "chats.jsonl", options.chats, options.tested)
    command("init", path, "--model", options.model, "--lora", "--data", folder / "chats.jsonl", "--yes")
    if options.outer:
        head, _, rest = path.read_text().partition("[outer]")
        path.write_text(head + "[outer]\neta = {}\nmu = {}\n\n".format(*options.outer) + rest.partition("\n\n")[2])
    exported = train_run(path, folder, options.learners, *["--quantize-base"] * options.quantize_base)
    tokenizer = AutoTokenizer.from_pretrained(exported)
    models = {"run": lambda: AutoPeftModelForCausalLM.from_pretrained(exported, dtype=torch.float32)}
    if not options.only_run:
        models["base"] = lambda: AutoModelForCausalLM.from_pretrained(options.model, dtype=torch.float32)
        models["trl"] = lambda: trl_alone.train(trl_job(path), tokenizer, folder / "trl")
    for name, load in models.items():
        print(json.dumps({"model": name, **score(load(), tokenizer, *unseen)}), flush=True)


if __name__ == "__main__":
    main()
