"""LoRA on a real base teaches the end of a ChatML turn, which the base has never seen."""

import json
import subprocess

import pytest
import torch
from peft import AutoPeftModelForCausalLM
from transformers import AutoModelForCausalLM, AutoTokenizer, GenerationConfig

from tests.support.commands import CLI, ONLINE
from tests.support.forks import PYTHON
from tests.support.peers import Peers
from tests.support.tiers import weekly

pytestmark = [pytest.mark.integration, pytest.mark.slow, pytest.mark.paced]

MODEL = "EleutherAI/pythia-14m"
CITIES = ("Lima", "Oslo", "Rome", "Paris", "Cairo", "Delhi", "Tokyo", "Berlin")
NUM_ROWS = 500
DOWNLOAD = f"""
import sys, huggingface_hub
huggingface_hub.snapshot_download({MODEL!r}, allow_patterns=["*.json", "*.safetensors"], local_dir=sys.argv[1])
"""


def save_base(folder, rows):
    """The published embeddings have unused rows, which new tokens take. Without those, they must grow."""
    hub = folder.with_name("hub")
    if subprocess.run([PYTHON, "-c", DOWNLOAD, hub], env=ONLINE, check=False).returncode:
        pytest.skip(f"{MODEL} can't be downloaded from the Hugging Face hub")
    tokenizer = AutoTokenizer.from_pretrained(hub)
    model = AutoModelForCausalLM.from_pretrained(hub, dtype=torch.float32)
    if rows == "resized":
        model.resize_token_embeddings(len(tokenizer))
    tokenizer.save_pretrained(folder)
    model.save_pretrained(folder)


def chat(number):
    city = CITIES[number % len(CITIES)]
    return {"prompt": f"Ada sent {number} lamps to {city}. Where to?", "completion": f"They went to {city}."}


def answers_of(loader, folder):
    """Return the answers to new questions, which only the export's own generation config ends."""
    tokenizer = AutoTokenizer.from_pretrained(folder)
    model = loader.from_pretrained(folder, dtype=torch.float32)
    settings = GenerationConfig.from_pretrained(folder)
    settings.update(max_new_tokens=24, do_sample=False)
    answers = []
    for number in range(NUM_ROWS, NUM_ROWS + len(CITIES)):
        question = [{"role": "user", "content": chat(number)["prompt"]}]
        prompt = tokenizer.apply_chat_template(question, add_generation_prompt=True, return_tensors="pt")
        output = model.generate(**prompt, generation_config=settings)
        answers.append(tokenizer.decode(output[0, prompt["input_ids"].shape[1] :]))
    return answers


@pytest.mark.parametrize("rows", ["unused", *weekly("resized")])
def test_the_answers_of_the_adapter_and_of_the_merged_model_end(tmp_path, rows):
    base = tmp_path / "base"
    save_base(base, rows)
    chats = tmp_path / "chats.jsonl"
    chats.write_text("".join(json.dumps(chat(number)) + "\n" for number in range(NUM_ROWS)))
    task = ["--model", base, "--lora", "--data", chats, "--chat-template", "chatml", "--epochs", "1", "--private"]
    subprocess.run([*CLI, "init", tmp_path / "run.toml", *task, "--device", "cpu"], check=True)
    with Peers(tmp_path) as peers:
        peers.found()
        invite = peers.printed("founder")["learner_invite"]
        peers.run("learner", "join", invite, "--run-dir", tmp_path / "learner", "--threads", "1")
    exports = {"adapter": (AutoPeftModelForCausalLM, []), "merged": (AutoModelForCausalLM, ["--merge"])}
    for name, (loader, flags) in exports.items():
        subprocess.run([*CLI, "export", tmp_path / "founder", "--to", tmp_path / name, *flags], check=True)
        answers = answers_of(loader, tmp_path / name)
        assert sum(each.endswith(".<|im_end|>") for each in answers) >= 7, (name, answers)
