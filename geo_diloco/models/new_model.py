"""Write the config and the tokenizer of a new model of a given size."""

from __future__ import annotations

import json
import math
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from geo_diloco.data.chat.template import CHATML_TOKENS, built_in_template
from geo_diloco.data.index import FileList
from geo_diloco.data.sources import Conversation
from geo_diloco.data.survey import read_sample, text_pieces
from geo_diloco.errors import DataError
from geo_diloco.models.base_files import adapt_tokenizer_to_version_4

CONTEXT = 2048
VOCABULARY_RANGE = (2048, 65536)
SAMPLE_BYTES_PER_TOKEN = 512
"""The tokenizer is trained on this much text for each token of its vocabulary, so on at most 34 MB."""
MERGE_COUNT_MIN = 4
MLP_RATIO = 3.0
UNTIED_FROM = 2e9


def vocabulary_for(parameters: int) -> int:
    """Return a power of two for which the embeddings take about a quarter of a small model."""
    low, high = VOCABULARY_RANGE
    return min(high, max(low, 1 << round(math.log2(2.5 * math.sqrt(parameters)))))


def model_config(parameters: int, num_tokens: int, context: int) -> dict[str, Any]:
    """Return a Qwen3 config of about this size: RMSNorm, SwiGLU, rotary positions, QK-norm and grouped queries.

    The usual depth grows with the fourth root of the size, from 4 layers at 1M to 36 at 8B.
    """
    vocabulary = 128 * math.ceil(num_tokens / 128)
    head = 32 if parameters < 5e6 else 64 if parameters < 5e8 else 128
    is_tied = parameters < UNTIED_FROM
    usual_depth = 4 * (parameters / 1e6) ** 0.245
    shapes = []
    for heads in (2, 3, 4, 6, *range(8, 65, 4)):
        width = heads * head
        shared_heads = heads // 4 if heads >= 8 else heads
        in_layers = parameters - vocabulary * width * (1 if is_tied else 2)
        for depth in range(round(usual_depth / 1.3), round(usual_depth * 1.3) + 1):
            attention = 2 * width * (heads + shared_heads) * head
            step = min(256, width // 4)
            mlp = step * round((in_layers / depth - attention) / (3 * width) / step)
            if mlp >= width:
                oddness = abs(math.log(mlp / width / MLP_RATIO)) + abs(math.log(depth / usual_depth))
                shapes.append((oddness, depth, width, mlp, heads, shared_heads))
    if not shapes:
        raise DataError(
            f"a tokenizer of {num_tokens:,} tokens leaves too few of the parameters for the layers",
            remedy="raise --size, or leave out --tokenizer",
        )
    _, depth, width, mlp, heads, shared_heads = min(shapes)
    return {
        "model_type": "qwen3",
        "architectures": ["Qwen3ForCausalLM"],
        "vocab_size": vocabulary,
        "hidden_size": width,
        "intermediate_size": mlp,
        "num_hidden_layers": depth,
        "num_attention_heads": heads,
        "num_key_value_heads": shared_heads,
        "head_dim": head,
        "hidden_act": "silu",
        "rms_norm_eps": 1e-6,
        "rope_theta": 10_000.0,
        "max_position_embeddings": context,
        "tie_word_embeddings": is_tied,
    }


def train_tokenizer(sources: Sequence[FileList], size: int) -> Any:
    """Train a byte-level BPE on an equal sample of each source. It splits text as Qwen's does, and has ChatML."""
    from transformers import Qwen2Tokenizer

    tokenizer = Qwen2Tokenizer().train_new_from_iterator(
        (text for files in sources for text in _sample(files, SAMPLE_BYTES_PER_TOKEN * size // len(sources))),
        size,
        new_special_tokens=list(CHATML_TOKENS),
        min_frequency=MERGE_COUNT_MIN,
        show_progress=False,
    )
    tokenizer.chat_template = built_in_template("chatml")
    return tokenizer


def _sample(files: FileList, budget: int) -> Iterator[str]:
    """Yield short pieces, because the trainer's time grows with the square of a word's length."""
    if files.is_tokenised:
        raise DataError(
            f"{files.name}: holds token ids, from which no tokenizer can be trained",
            remedy="name the one that made them with --tokenizer",
        )
    for record in read_sample(files, 0, budget)[0]:
        if isinstance(record.content, Conversation):
            turns = (each.get("content") for each in json.loads(record.content).get("messages", ()))
            record = record._replace(content="\n".join(each for each in turns if isinstance(each, str)))
        yield from (str(piece.content) for piece in text_pieces(record))


def write_model(folder: Path, parameters: int, tokenizer: Any, context: int | None) -> dict[str, Any]:
    """Write what `--model` with `--from-scratch` reads, and return the config."""
    config = model_config(parameters, len(tokenizer), max(CONTEXT, context or 0))
    config |= {"bos_token_id": tokenizer.bos_token_id, "eos_token_id": tokenizer.eos_token_id}
    tokenizer.save_pretrained(str(folder))
    adapt_tokenizer_to_version_4(folder)
    (folder / "config.json").write_text(json.dumps(config, indent=2) + "\n", "utf-8")
    return config
