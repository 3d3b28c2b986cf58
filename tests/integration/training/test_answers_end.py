"""LoRA on a real base teaches the end of a ChatML turn, which the base has never seen."""

import json
import subprocess
import sys

import pytest
import torch

from tests.support.commands import CLI, ONLINE
from tests.support.peers import Peers
from tests.support.tiers import weekly

pytestmark = [pytest.mark.integration, pytest.mark.slow]

MODEL = "EleutherAI/pythia-14m"
CITIES = ("Lima", "Oslo", "Rome", "Paris", "Cairo", "Delhi", "Tokyo", "Berlin")
SAVE_BASE = f"""
import sys, torch, transformers

tokenizer = transformers.AutoTokenizer.from_pretrained({MODEL!r})
model = transformers.AutoModelForCausalLM.from_pretrained({MODEL!r}, dtype=torch.float32)
if sys.argv[2] == "resized":
    model.resize_token_embeddings(len(tokenizer))
tokenizer.save_pretrained(sys.argv[1])
model.save_pretrained(sys.argv[1])
"""


def count_ended(model, folder):
    from transformers import AutoTokenizer, GenerationConfig

    tokenizer, ended = AutoTokenizer.from_pretrained(folder), 0
    model.generation_config = GenerationConfig.from_pretrained(folder)
    for city in CITIES:
        question = [{"role": "user", "content": f"Ada sent 777 lamps to {city}. Where to?"}]
        prompt = tokenizer.apply_chat_template(question, add_generation_prompt=True, return_tensors="pt")
        output = model.generate(**prompt, max_new_tokens=24, do_sample=False)[0, prompt["input_ids"].shape[1] :]
        ended += tokenizer.decode(output).endswith(".<|im_end|>")
    return ended


@pytest.mark.parametrize("rows", ["unused", *weekly("resized")])
def test_the_answers_of_the_adapter_and_of_the_merged_model_end(tmp_path, rows):
    from peft import AutoPeftModelForCausalLM
    from transformers import AutoModelForCausalLM

    base, chats, manifest, folder = (tmp_path / name for name in ("base", "chats.jsonl", "run.toml", "founder"))
    if subprocess.run([sys.executable, "-c", SAVE_BASE, base, rows], env=ONLINE, check=False).returncode:
        pytest.skip(f"{MODEL} can't be downloaded from the Hugging Face hub")
    pairs = (
        (f"Ada sent {n} lamps to {CITIES[n % 8]}. Where to?", f"They went to {CITIES[n % 8]}.") for n in range(500)
    )
    chats.write_text("".join(json.dumps({"prompt": each[0], "completion": each[1]}) + "\n" for each in pairs))
    task = ["--model", base, "--lora", "--data", chats, "--chat-template", "chatml", "--epochs", "1", "--private"]
    subprocess.run([*CLI, "init", manifest, *task, "--device", "cpu"], check=True)
    with Peers(tmp_path) as peers:
        peers.found()
        invite = peers.printed("founder")["learner_invite"]
        peers.run("learner", "join", invite, "--run-dir", tmp_path / "learner", "--threads", "1")
        subprocess.run([*CLI, "export", invite, "--to", tmp_path / "merged", "--merge"], check=True)
    subprocess.run([*CLI, "export", folder, "--to", tmp_path / "adapter"], check=True)
    for name, loader in (("adapter", AutoPeftModelForCausalLM), ("merged", AutoModelForCausalLM)):
        ended = count_ended(loader.from_pretrained(tmp_path / name, dtype=torch.float32), tmp_path / name)
        print(f"{rows} rows, {name}: {ended} of {len(CITIES)} answers end")
        assert ended >= 7
