"""Make a corpus from the source files that are installed beside torch, and folders of models to train on it."""

from __future__ import annotations

import hashlib
import json
import random
import shutil
import sysconfig
from collections.abc import Sequence
from itertools import batched
from pathlib import Path
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from tokenizers import Tokenizer, decoders, models, pre_tokenizers, trainers
from transformers import AutoConfig, AutoModelForCausalLM

SHAPE_KEYS = (
    "hidden_size",
    "intermediate_size",
    "num_hidden_layers",
    "num_attention_heads",
    "num_key_value_heads",
    "vocab_size",
    "max_position_embeddings",
)
TOKENIZER_SIZE = 8192
TEMPLATE = (
    "{% for m in messages %}<|{{ m.role }}|>{{ m.content }}<|end|>{% endfor %}"
    "{% if add_generation_prompt %}<|assistant|>{% endif %}"
)


def _config(model_type: str, *shape: int, **others: Any) -> dict[str, Any]:
    tokens = {"tie_word_embeddings": True, "bos_token_id": 0, "eos_token_id": 0}
    return {"model_type": model_type, **dict(zip(SHAPE_KEYS, shape, strict=True)), **tokens, **others}


MODELS = {
    "tiny": _config("llama", 64, 128, 2, 2, 1, TOKENIZER_SIZE, 64),  # for a rehearsal on a CPU
    "7M": _config("llama", 256, 768, 6, 4, 4, TOKENIZER_SIZE, 512),
    "135M": _config("llama", 576, 1536, 30, 9, 3, 49152, 8192),  # as SmolLM2-135M
    "1.2B": _config("llama", 2048, 8192, 16, 32, 8, 128256, 2048),  # as Llama 3.2 1B
    "gemma": _config("gemma3_text", 640, 2048, 18, 4, 1, 65536, 2048, head_dim=256, sliding_window=512),
    "experts": _config(
        "qwen3_moe", 512, 1536, 12, 8, 4, 49152, 2048, num_experts=16, num_experts_per_tok=2, moe_intermediate_size=512
    ),
}


def make_inputs(folder: Path, megabytes: float) -> None:
    """Write corpus/*.bin, unseen.npy from other files, chats.jsonl and models/NAME."""
    texts = _documents(megabytes * 1e6)
    tokenizer = _train_tokenizer(texts[:800])
    held = max(1, len(texts) // 40)
    (folder / "corpus").mkdir(parents=True, exist_ok=True)
    np.save(folder / "unseen.npy", _encode(tokenizer, texts[-held:]))
    for index, part in enumerate(batched(texts[:-held], 4000)):  # noqa: B911 - the last file may be smaller
        _encode(tokenizer, part).tofile(folder / "corpus" / f"part-{index:02}.bin")
    _write_chats(folder / "chats.jsonl", texts[:6000])
    settings = {"tokenizer_class": "PreTrainedTokenizerFast", "eos_token": "<|end|>", "pad_token": "<|end|>"}
    for name, config in MODELS.items():
        model = folder / "models" / name
        model.mkdir(parents=True, exist_ok=True)
        tokenizer.save(str(model / "tokenizer.json"))
        (model / "tokenizer_config.json").write_text(json.dumps(settings | {"chat_template": TEMPLATE}))
        (model / "config.json").write_text(json.dumps(config))


def make_base(folder: Path, name: str, device: str) -> None:
    """Save a model with random weights as models/NAME-base. The speed of a fine-tune does not depend on them."""
    base = shutil.copytree(folder / "models" / name, folder / "models" / f"{name}-base", dirs_exist_ok=True)
    with torch.device(device):
        model = AutoModelForCausalLM.from_config(AutoConfig.from_pretrained(base), dtype=torch.bfloat16)
    model.save_pretrained(base)


def unseen_rows(length: int, device: str) -> torch.Tensor:
    """Return the rows by which every model is scored."""
    tokens = torch.from_numpy(np.load("unseen.npy").astype("int64"))
    rows = tokens[: len(tokens) // length * length].view(-1, length)
    count = 32 if device == "cpu" else 2048
    rows = rows[:: max(1, len(rows) // count)][:count]
    return rows[: len(rows) // 32 * 32].to(device)


def _documents(size: float) -> list[str]:
    root = Path(sysconfig.get_path("purelib"))
    paths = sorted(path for path in root.rglob("*") if path.suffix in (".py", ".h", ".hpp", ".cuh"))
    random.Random(0).shuffle(paths)
    texts: dict[bytes, str] = {}
    for path in paths:
        if size > 0 and path.parent.name != "ops" and 2_000 < path.stat().st_size < 150_000:  # `ops` is generated
            text = path.read_text(errors="ignore")
            if texts.setdefault(hashlib.sha1(text[1000:].encode()).digest(), text) is text:
                size -= len(text)
    return list(texts.values())


def _train_tokenizer(texts: Sequence[str]) -> Tokenizer:
    tokenizer = Tokenizer(models.BPE())
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = decoders.ByteLevel()
    trainer = trainers.BpeTrainer(
        vocab_size=TOKENIZER_SIZE,
        special_tokens=["<|end|>", "<|user|>", "<|assistant|>"],
        initial_alphabet=pre_tokenizers.ByteLevel.alphabet(),
        show_progress=False,
    )
    tokenizer.train_from_iterator(texts, trainer)
    return tokenizer


def _encode(tokenizer: Tokenizer, texts: Sequence[str]) -> NDArray[np.uint16]:
    return np.concatenate([np.array([*each.ids, 0], np.uint16) for each in tokenizer.encode_batch_fast(list(texts))])


def _write_chats(path: Path, texts: Sequence[str]) -> None:
    draw = random.Random(1)
    with path.open("w") as file:
        for text in texts:
            cut = draw.randint(200, 600)
            end = draw.randint(700, 2000)
            turns = [{"role": "user", "content": text[:cut]}, {"role": "assistant", "content": text[cut:end]}]
            print(json.dumps({"messages": turns}), file=file)
