"""Load a finished model for generation, and stream its greedy answers."""

from __future__ import annotations

import json
import os
import warnings
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import Any

import torch
from safetensors import SafetensorError
from torch import Tensor

from geo_diloco.common.observability import one_line, printable
from geo_diloco.data.chat.prompting import Prompting
from geo_diloco.devices.accelerators import attention_for_any_length
from geo_diloco.devices.memory import is_out_of_memory
from geo_diloco.errors import DataError, ModelError
from geo_diloco.manifest import ModelSpec
from geo_diloco.models.base_reader import check_stored, find_tensors
from geo_diloco.models.builder import empty_base, load_frozen
from geo_diloco.models.card import GENERATION_FILE
from geo_diloco.models.completeness import check_adapter, outside_towers, plain_name, plain_tensors
from geo_diloco.models.frozen import Placement
from geo_diloco.models.hub import generation_config_file, load_pretrained, no_progress_bar, weight_files
from geo_diloco.models.initial_adapter import stored_key
from geo_diloco.models.kernels import use_reference_kernels_on_cpu
from geo_diloco.models.lora import base_name
from geo_diloco.models.wrappers import wrapper_names

_DECODING = {"skip_special_tokens": True, "clean_up_tokenization_spaces": False}
Messages = Sequence[dict[str, Any]]
_GREETING = {"role": "user", "content": "Hi"}


@dataclass(frozen=True)
class ChatModel:
    model: Any
    tokenizer: Any
    context: Callable[[], AbstractContextManager[object]] = nullcontext
    """Holds while it generates, such as one that disables an adapter."""
    prompting: Prompting = field(default_factory=Prompting)
    precision: Callable[[], AbstractContextManager[object]] = nullcontext
    """A model that is placed as a learner's base needs autocast, since its vectors may stay in float32."""

    def answer(self, messages: Messages, max_tokens: int, show: Callable[[str], object]) -> str:
        """Return the next message, and pass its parts to `show` as they come. Raises DataError or ModelError."""
        from transformers import TextStreamer

        parts: list[str] = []

        class Streamer(TextStreamer):  # type: ignore[misc]
            def on_finalized_text(self, text: str, stream_end: bool = False) -> None:
                parts.append(text)
                show(text)

        streamer = Streamer(self.tokenizer, skip_prompt=True, **_DECODING)
        prompt = self.prompt(messages)
        tokens = torch.tensor([prompt], device=self.model.device)
        self.generate(tokens, torch.ones_like(tokens), self.room(prompt, max_tokens), streamer=streamer)
        return "".join(parts)

    def prompt(self, messages: Messages, tools: Any = None) -> list[int]:
        """Return the tokens that ask for the next message. Without a chat template, the model continues the last.

        Raises DataError if these messages can't be asked, and ModelError if none can.
        """
        try:
            tokens = self._checked_tokens(messages, tools)
        except DataError:
            self._check_usable()
            raise
        if (room := self.room(tokens, 1)) < 1:
            problem = f"the conversation has {len(tokens):,} tokens, and the model takes {len(tokens) + room:,}"
            raise DataError(problem, remedy="shorten it")
        return tokens

    def room(self, prompt: Sequence[int], max_tokens: int) -> int:
        """Return the most tokens that the answer to a prompt may have."""
        limit: int | None = getattr(self.model.config.get_text_config(), "max_position_embeddings", None)
        return min(max_tokens, limit - len(prompt)) if limit else max_tokens

    def generate(self, tokens: Tensor, mask: Tensor, count: int, **options: Any) -> Any:
        """Add up to `count` tokens to each row, and return the sequences with their cache."""
        options |= greedy_options(self.model, count) | {"return_dict_in_generate": True, "cache_implementation": None}
        with (
            self.context(),
            self.precision(),
            torch.inference_mode(),
            no_progress_bar(quiet=True),
            attention_for_any_length(),
        ):
            return self.model.generate(input_ids=tokens, attention_mask=mask, **options)

    @cached_property
    def stop_tokens(self) -> frozenset[int]:
        stops = self.model.generation_config.eos_token_id
        return frozenset([stops] if isinstance(stops, int) else stops or ())

    def decode(self, tokens: list[int]) -> str:
        """Return the text before the first stop token."""
        end = next((place for place, token in enumerate(tokens) if token in self.stop_tokens), None)
        return str(self.tokenizer.decode(tokens[:end], **_DECODING))

    def written(self, answer: dict[str, Any], messages: Messages, tools: Any) -> str:
        """Return the text that the model should generate for an answer. Each template has its form of tool calls."""
        calls = [each["function"] for each in answer.get("tool_calls", ())]
        if not calls:
            return str(answer["content"])
        prompt = self.prompt(messages, tools)
        whole = self._tokens([*messages, answer], tools, is_prompt=False)
        pairs = enumerate(zip(prompt, whole, strict=False))
        start = next((place for place, (asked, given) in pairs if asked != given), len(prompt))
        text = self.decode(whole[start:])
        if all(each["name"] in text for each in calls):
            return text
        return "".join(f"<tool_call>{json.dumps(each, ensure_ascii=False)}</tool_call>" for each in calls)

    def _check_usable(self) -> None:
        try:
            self._checked_tokens([_GREETING], None)
        except DataError as error:
            remedy = "give the model its own tokenizer and chat template, or ask a fine-tune of it"
            raise ModelError(error.problem, remedy=remedy) from error

    def _checked_tokens(self, messages: Messages, tools: Any) -> list[int]:
        tokens = self._tokens(messages, tools, is_prompt=True)
        if not tokens:
            raise DataError("the message gives no token", remedy="write another")
        size = self.model.get_input_embeddings().weight.shape[0]
        if max(tokens) >= size:
            token = self.tokenizer.convert_ids_to_tokens(max(tokens))
            problem = f"the tokenizer's {token!r} is token {max(tokens):,}, but the model has only {size:,} embeddings"
            raise DataError(problem, remedy="leave it out")
        return tokens

    def _tokens(self, messages: Messages, tools: Any, *, is_prompt: bool) -> list[int]:
        text = messages[-1]["content"]
        if has_template := bool(self.tokenizer.chat_template):
            text = self._render(self._with_system(messages), tools or self.prompting.tool_list, is_prompt=is_prompt)
        text = text.encode("utf-8", "replace").decode()
        return list(self.tokenizer(text, add_special_tokens=not has_template, verbose=False)["input_ids"])

    def _render(self, messages: Messages, tools: Any, *, is_prompt: bool) -> str:
        options = {"tools": tools, "add_generation_prompt": is_prompt, **self.prompting.template_variables}
        try:
            try:
                return str(self.tokenizer.apply_chat_template(list(messages), tokenize=False, **options))
            except TypeError:  # some templates take a tool call's arguments only as JSON text
                messages = list(map(_with_arguments_as_text, messages))
                return str(self.tokenizer.apply_chat_template(messages, tokenize=False, **options))
        except Exception as error:  # a template can raise anything
            problem = f"the model's chat template fails ({printable(one_line(error))})"
            raise DataError(problem, remedy="change the messages") from error

    def _with_system(self, messages: Messages) -> Messages:
        """Add the system turn. As in training, it joins the first question if the template takes none."""
        if self.prompting.system and messages[0]["role"] != "system":
            messages = [{"role": "system", "content": self.prompting.system}, *messages]
        if [each["role"] for each in messages[:2]] != ["system", "user"] or self._takes_system:
            return messages
        content = "\n\n".join(filter(None, (messages[0]["content"], messages[1]["content"])))
        return [messages[1] | {"content": content}, *messages[2:]]

    @cached_property
    def _takes_system(self) -> bool:
        probe = [{"role": "system", "content": "Rule9"}, _GREETING, {"role": "assistant", "content": "Hello"}]
        try:
            return "Rule9" in self._render(probe, None, is_prompt=False)
        except DataError:
            return False


def _with_arguments_as_text(message: dict[str, Any]) -> dict[str, Any]:
    calls = []
    for call in message.get("tool_calls", ()):
        arguments = json.dumps(call["function"]["arguments"], ensure_ascii=False)
        calls.append(call | {"function": call["function"] | {"arguments": arguments}})
    return message | {"tool_calls": calls} if calls else message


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
        stored = plain_tensors(weight_files(spec))
        sources = find_tensors(model, stored)
        check_stored(model, stored, str(spec.pretrained), sources)
        load_frozen(model, sources, placement)
        if (settings := generation_config_file(spec)) is not None:
            model.generation_config = GenerationConfig.from_pretrained(settings.parent)
    except (SafetensorError, OSError, ValueError) as error:
        raise ModelError(
            f"{spec.pretrained} can't be loaded ({one_line(error)}); export or download it again"
        ) from error
    return model


def with_adapter(base: Any, folder: Path, rows: int, whole: Any) -> Any:
    """Load an adapter onto its base, whose embeddings grow to `rows` if the adapter added tokens.

    `whole` is the config in the base's files. Raises ModelError unless the adapter loads whole.
    """
    from peft import PeftModel
    from transformers import GenerationConfig

    try:
        with no_progress_bar(quiet=True), warnings.catch_warnings():
            warnings.filterwarnings("ignore", ".*Found (missing|unexpected) adapter keys")  # checked below
            fit_embeddings(base, rows)
            model = PeftModel.from_pretrained(base, os.fspath(folder))
            missing, unused = _load_by_plain_names(model, folder, whole)
        if (folder / GENERATION_FILE).exists():
            model.generation_config = base.generation_config = GenerationConfig.from_pretrained(folder)
    except Exception as error:  # a damaged folder can raise anything
        if is_out_of_memory(error):
            raise
        raise ModelError(f"the adapter in {folder} can't be loaded ({one_line(error)}); export it again") from error
    check_adapter(str(folder), missing, unused)
    return model.eval()


def _load_by_plain_names(model: Any, folder: Path, whole: Any) -> tuple[list[str], list[str]]:
    """Load the adapter's weights also if they were saved in a wrapper. Return the missing and the unused names."""
    from peft import get_peft_model_state_dict, load_peft_weights, set_peft_model_state_dict

    weights = {plain_name(key): each for key, each in load_peft_weights(os.fspath(folder), device="cpu").items()}
    if wrapper := wrapper_names(model, whole):
        towers = tuple(f"{name}." for name in wrapper.tower_modules)
        keys = [key for key in weights if not base_name(key).startswith(towers)]
        weights = {wrapper.in_text_model(key): weights[key] for key in keys}
    report = set_peft_model_state_dict(model, weights)
    if model.active_peft_config.is_prompt_learning:  # its tensors are not in the model's state, and peft requires them
        return [], []
    saved = get_peft_model_state_dict(model, save_embedding_layers=False)
    absent = saved.keys() - weights.keys()
    missing = [base_name(key) for key in map(stored_key, report.missing_keys) if key in absent]
    return outside_towers(model.get_base_model(), missing), report.unexpected_keys


def fit_embeddings(model: Any, rows: int) -> None:
    if len(model.get_input_embeddings().weight) < rows:
        model.resize_token_embeddings(rows, mean_resizing=False)
