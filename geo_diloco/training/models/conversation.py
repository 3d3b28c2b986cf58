"""Load a finished model for generation, and stream its greedy answers."""

from __future__ import annotations

import os
import warnings
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from safetensors import SafetensorError

from geo_diloco.errors import DataError, ModelError
from geo_diloco.manifest import ModelSpec
from geo_diloco.training.lifecycle.memory import is_out_of_memory
from geo_diloco.training.models.base_reader import find_tensors
from geo_diloco.training.models.builder import empty_base, load_frozen
from geo_diloco.training.models.card import GENERATION_FILE
from geo_diloco.training.models.frozen import Placement
from geo_diloco.training.models.hub import (
    generation_config_file,
    load_pretrained,
    no_progress_bar,
    one_line,
    weight_files,
)
from geo_diloco.training.models.kernels import use_reference_kernels_on_cpu
from geo_diloco.training.models.tensor_files import tensors_in_files

Messages = Sequence[dict[str, str]]


@dataclass(frozen=True)
class ChatModel:
    model: Any
    tokenizer: Any
    context: Callable[[], AbstractContextManager[object]] = nullcontext
    """Holds while it generates, such as one that disables an adapter."""

    def answer(self, messages: Messages, max_tokens: int, show: Callable[[str], object]) -> str:
        """Return the next message, and pass its parts to `show` as they come. Raises DataError or ModelError."""
        from transformers import TextStreamer

        parts: list[str] = []

        class Streamer(TextStreamer):  # type: ignore[misc]
            def on_finalized_text(self, text: str, stream_end: bool = False) -> None:
                parts.append(text)
                show(text)

        streamer = Streamer(self.tokenizer, skip_prompt=True, skip_special_tokens=True)
        self._generate(self._prompt(messages), max_tokens, streamer)
        return "".join(parts)

    def _prompt(self, messages: Messages) -> list[int]:
        """Without a chat template, the model continues the last message."""
        if not self.tokenizer.chat_template:
            return list(self.tokenizer(messages[-1]["content"])["input_ids"])
        try:
            return list(self.tokenizer.apply_chat_template(list(messages), add_generation_prompt=True)["input_ids"])
        except Exception as error:  # a template can raise anything
            raise ModelError(f"the model's chat template fails ({one_line(error)}); export the model again") from error

    def _generate(self, prompt: list[int], max_tokens: int, streamer: Any) -> None:
        length = len(prompt)
        limit = getattr(self.model.config.get_text_config(), "max_position_embeddings", None) or length + max_tokens
        if length >= limit:
            raise DataError(f"the conversation has {length:,} tokens, and the model takes {limit:,}; shorten it")
        inputs = torch.tensor([prompt], device=self.model.device)
        options = greedy_options(self.model, min(max_tokens, limit - length))
        with self.context(), torch.inference_mode(), no_progress_bar(quiet=True):
            self.model.generate(input_ids=inputs, attention_mask=torch.ones_like(inputs), streamer=streamer, **options)


def greedy_options(model: Any, max_tokens: int) -> dict[str, Any]:
    """Return the arguments of `generate` for greedy answers, also from a model that is set up for training."""
    options: dict[str, Any] = {"do_sample": False, "num_beams": 1, "num_return_sequences": 1, "use_cache": True}
    if getattr(model.config.get_text_config(), "output_router_logits", False):  # the balancing loss fails with a cache
        options["output_router_logits"] = False
    return options | {"pad_token_id": 0, "max_new_tokens": max_tokens}


def load_placed(spec: ModelSpec, placement: Placement, *, is_compact: bool) -> Any:
    """Load a pretrained model. If `is_compact`, it is read from its files as a learner's base is."""
    model = _load_compact(spec, placement) if is_compact else load_pretrained(spec, placement.dtype)
    model.to(placement.device)
    use_reference_kernels_on_cpu(model)
    return model.eval()


def _load_compact(spec: ModelSpec, placement: Placement) -> Any:
    from transformers import GenerationConfig

    model: Any = empty_base(spec).requires_grad_(False)
    try:
        load_frozen(model, find_tensors(model, tensors_in_files(weight_files(spec))), placement)
        if (settings := generation_config_file(spec)) is not None:
            model.generation_config = GenerationConfig.from_pretrained(settings.parent)
    except (SafetensorError, OSError, ValueError) as error:
        raise ModelError(
            f"{spec.pretrained} can't be loaded ({one_line(error)}); export or download it again"
        ) from error
    return model


def with_adapter(base: Any, folder: Path, rows: int) -> Any:
    """Load an adapter onto its base, whose embeddings grow to `rows` if the adapter added tokens."""
    from peft import PeftModel
    from transformers import GenerationConfig

    try:
        with no_progress_bar(quiet=True), warnings.catch_warnings():
            warnings.filterwarnings("ignore", "Found unexpected adapter keys: .*language_model")  # see wrappers.py
            fit_embeddings(base, rows)
            model = PeftModel.from_pretrained(base, os.fspath(folder))
        if (folder / GENERATION_FILE).exists():
            model.generation_config = base.generation_config = GenerationConfig.from_pretrained(folder)
    except Exception as error:  # a damaged folder can raise anything
        if is_out_of_memory(error):
            raise
        raise ModelError(f"the adapter in {folder} can't be loaded ({one_line(error)}); export it again") from error
    return model.eval()


def fit_embeddings(model: Any, rows: int) -> None:
    if len(model.get_input_embeddings().weight) < rows:
        model.resize_token_embeddings(rows, mean_resizing=False)
