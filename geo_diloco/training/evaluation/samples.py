"""Generate a model's answers to the manifest's evaluation prompts."""

from __future__ import annotations

import json
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import torch

from geo_diloco.errors import DataError
from geo_diloco.manifest import RunManifest
from geo_diloco.training.chat.encoder import ChatEncoder, Skipped
from geo_diloco.training.chat.packing import TOKEN, TRAINED
from geo_diloco.training.data.corpus import run_encoder
from geo_diloco.training.evaluation.heldout import evaluation_mode
from geo_diloco.training.models.pretrained import context_length

NEW_TOKENS_MAX = 48


def generate_answers(model: Any, manifest: RunManifest, assets: Path) -> list[str]:
    """Continue each prompt greedily. In a chat run, a prompt is a user's message. Raises whatever the model does."""
    data, limit = manifest.data, context_length(manifest.model) or 1 << 20
    if data.chat is not None:  # the first trained token then marks where the answer begins
        manifest = replace(manifest, data=replace(data, chat=replace(data.chat, train_on="assistant")))
    answers = []
    with closing(run_encoder(manifest, assets)) as encoder, evaluation_mode(model), torch.inference_mode():
        for prompt in manifest.evaluation.prompts:
            is_chat = isinstance(encoder, ChatEncoder)
            tokens = _chat_prompt(encoder, prompt) if isinstance(encoder, ChatEncoder) else encoder.prompt(prompt)
            count = min(NEW_TOKENS_MAX, limit // 2)
            inputs = torch.tensor([tokens[-(limit - count) :]], device=next(model.parameters()).device)
            options: dict[str, Any] = {"do_sample": False, "num_beams": 1, "num_return_sequences": 1, "use_cache": True}
            if data.tokenizer == "bytes":  # the config's special tokens are ordinary bytes here
                options["eos_token_id"] = None
            output = model.generate(
                input_ids=inputs,
                attention_mask=torch.ones_like(inputs),
                max_new_tokens=count,
                pad_token_id=0,
                **options,
            )
            new = output[0, inputs.shape[1] :].tolist()
            has_ended = is_chat and len(new) < count
            answers.append(encoder.decode(np.array(new[: len(new) - has_ended], np.int64)))
    return answers


def _chat_prompt(encoder: ChatEncoder, prompt: str) -> list[int]:
    messages = [{"role": "user", "content": prompt}, {"role": "assistant", "content": "Yes"}]
    for example in encoder.examples([json.dumps({"messages": messages}).encode()], 1 << 16, Skipped()):
        tokens: list[int] = (example[: int(np.argmax(example & TRAINED))] & TOKEN).tolist()
        return tokens
    raise DataError("the chat template does not accept a conversation of one question and one answer")
