"""Generate a model's answers: to the manifest's prompts, and to the held-out and general prompts of the report."""

from __future__ import annotations

import json
import time
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch
from blake3 import blake3
from numpy.typing import NDArray

from geo_diloco.common.general_prompts import GENERAL_QUESTIONS
from geo_diloco.errors import DataError
from geo_diloco.manifest import RunManifest
from geo_diloco.training.chat.batch import Batch, MaskedBatch
from geo_diloco.training.chat.encoder import ChatEncoder, Skipped
from geo_diloco.training.chat.packing import START, TOKEN, TRAINED, split_examples
from geo_diloco.training.data.corpus import run_encoder
from geo_diloco.training.data.tokenizer import Encoder
from geo_diloco.training.evaluation.cost import SLOW_S
from geo_diloco.training.evaluation.heldout import evaluation_mode
from geo_diloco.training.models.conversation import greedy_options
from geo_diloco.training.models.pretrained import context_length

NEW_TOKENS_MAX = 48
GENERAL_TOKENS = 20
"""Enough for the word that makes an answer to a general question right."""
EXAMPLES = 3
PROMPT_TOKENS_MAX = 512
TEXT_TOKENS = 24
"""A held-out text gives a prompt, and its right continuation, of this length each."""
SHOWN_CHARACTERS_MAX = 500
_MARK = "QUESTION"


class Generated(NamedTuple):
    tokens: list[int]
    has_ended: bool


class HeldoutExample(NamedTuple):
    prompt: list[int]
    answer: list[int]
    is_chat: bool


def has_report(manifest: RunManifest) -> bool:
    """Return whether a run ends with a report, which needs a pretrained model and a corpus."""
    model = manifest.model
    return model.pretrained is not None and not model.from_scratch and manifest.data.own is None


def generate_answers(model: Any, manifest: RunManifest, assets: Path) -> list[str]:
    """Continue each prompt greedily. In a chat run, a prompt is a user's message. Raises whatever the model does."""
    with _prompt_encoder(manifest, assets) as encoder:
        prompts = [_prompt_tokens(encoder, each) for each in manifest.evaluation.prompts]
        return [_text(encoder, _generate(model, manifest, [each], NEW_TOKENS_MAX)[0].tokens) for each in prompts]


def describe_heldout(manifest: RunManifest, assets: Path, batches: Sequence[Batch]) -> dict[str, Any]:
    """Return what the report says of the held-out rows: a digest, and a few prompts with their right answers."""
    rows = list(_rows(batches))
    digest = blake3(b"".join(sorted(blake3(each.tobytes()).digest() for each in rows)))
    examples = _examples(rows, has_masks=manifest.data.chat is not None)
    with _prompt_encoder(manifest, assets) as encoder:
        before, _, after = _text(encoder, _prompt_tokens(encoder, _MARK)).partition(_MARK)
        prompts = [_text(encoder, each.prompt).removeprefix(before).removesuffix(after) for each in examples]
        ending = _answer_ending(encoder)
        return {
            "rows_id": digest.hexdigest()[:16],
            "num_rows": len(rows),
            "prompts": [each[-SHOWN_CHARACTERS_MAX:] for each in prompts],
            "expected": [_text(encoder, each.answer).removesuffix(ending)[:SHOWN_CHARACTERS_MAX] for each in examples],
        }


def sample_answers(model: Any, manifest: RunManifest, assets: Path, batches: Sequence[Batch]) -> dict[str, Any]:
    """Answer the prompts of `describe_heldout` and the general ones. Raises whatever the model does.

    The work is bounded by the number and length of the prompts, and by `SLOW_S` for each of at most two batches.
    """
    examples = _examples(list(_rows(batches)), has_masks=manifest.data.chat is not None)
    longest = max((len(each.answer) for each in examples), default=0)
    count = min(NEW_TOKENS_MAX, max(GENERAL_TOKENS, longest * 3 // 2 + 2))
    asks_questions = manifest.data.chat is not None
    questions = [each.question if asks_questions else each.beginning for each in GENERAL_QUESTIONS]
    with _prompt_encoder(manifest, assets) as encoder:
        general = [_prompt_tokens(encoder, each) for each in questions]
        own = [each.prompt for each in examples]
        if max(map(len, own), default=0) <= 2 * len(general[0]):  # each step reads all weights, so share the steps
            outputs = _generate(model, manifest, own + general, count)
        else:
            outputs = _generate(model, manifest, own, count) + _generate(model, manifest, general, GENERAL_TOKENS)
        texts = [_text(encoder, each.tokens)[:SHOWN_CHARACTERS_MAX] for each in outputs]

    def ends(example: HeldoutExample, output: Generated) -> bool | None:
        has_had_room = example.is_chat and len(example.answer) * 3 // 2 <= count
        return output.has_ended if output.has_ended or has_had_room else None

    return {
        "answers": texts[: len(own)],
        "ends": list(map(ends, examples, outputs)),
        "general": dict(zip(questions, texts[len(own) :], strict=True)),
    }


def _rows(batches: Sequence[Batch]) -> Iterator[NDArray[np.uint32]]:
    """Yield each example of packed rows, or else each sequence."""
    for batch in batches:
        if isinstance(batch, MaskedBatch):
            for row in batch.rows.numpy().astype(np.uint32):
                yield from (each & ~np.uint32(START) for each in split_examples(row) if len(each))
        else:
            yield from batch.numpy().astype(np.uint32)


def _examples(rows: Sequence[NDArray[np.uint32]], *, has_masks: bool) -> list[HeldoutExample]:
    """Choose a few examples with different answers, whatever the order of the rows."""
    ordered = sorted(rows, key=lambda row: blake3(row.tobytes()).digest())
    by_answer = {tuple(each.answer): each for each in (_split(row, has_masks=has_masks) for row in ordered)}
    usable = [each for each in by_answer.values() if each.prompt and each.answer]
    return sorted(usable, key=lambda each: len(each.prompt) > PROMPT_TOKENS_MAX)[:EXAMPLES]


def _split(row: NDArray[np.uint32], *, has_masks: bool) -> HeldoutExample:
    tokens: list[int] = (row & TOKEN).tolist()
    is_trained = (row & TRAINED) != 0
    start = int(np.argmax(is_trained))
    if not has_masks or start <= 1:
        length = min(TEXT_TOKENS, len(tokens) // 2)
        return HeldoutExample(tokens[:length], tokens[length : 2 * length], is_chat=False)
    stop = start + int(np.argmin(np.append(is_trained[start:], False)))
    return HeldoutExample(tokens[:start], tokens[start : stop - 1], is_chat=True)


def _generate(model: Any, manifest: RunManifest, prompts: Sequence[list[int]], count: int) -> list[Generated]:
    """Continue the prompts greedily in one batch. Raises TimeoutError if that takes longer than `SLOW_S`."""
    limit = context_length(manifest.model) or 1 << 20
    count = min(count, limit // 2)
    width = min(limit - count, max(map(len, prompts)), max(PROMPT_TOKENS_MAX, len(prompts[0])))
    device = next(model.parameters()).device
    inputs = torch.tensor([([0] * width + each)[-width:] for each in prompts], device=device)
    mask = torch.tensor([([0] * width + [1] * len(each))[-width:] for each in prompts], device=device)
    # With bytes, the config's special tokens are ordinary ones.
    stop_tokens = None if manifest.data.tokenizer == "bytes" else model.generation_config.eos_token_id
    options = greedy_options(model, count) | {"eos_token_id": stop_tokens}
    deadline = time.thread_time() + SLOW_S  # a founder measures at low priority, and may wait long for a processor

    def check_time(*_: object, **__: object) -> bool:
        if time.thread_time() > deadline:
            raise TimeoutError(f"this machine needs more than {SLOW_S:.0f} s for them")
        return False

    with evaluation_mode(model), torch.inference_mode():
        output = model.generate(input_ids=inputs, attention_mask=mask, stopping_criteria=[check_time], **options)
    stops = set(stop_tokens) if isinstance(stop_tokens, list) else {stop_tokens}
    results = []
    for new in output[:, width:].tolist():
        end = next((place for place, token in enumerate(new) if token in stops), None)
        results.append(Generated(new[:end], has_ended=end is not None))
    return results


@contextmanager
def _prompt_encoder(manifest: RunManifest, assets: Path) -> Iterator[Encoder]:
    data = manifest.data
    if data.chat is not None:  # the first trained token then marks where the answer begins
        manifest = replace(manifest, data=replace(data, chat=replace(data.chat, train_on="assistant")))
    with closing(run_encoder(manifest, assets)) as encoder:
        yield encoder


def _text(encoder: Encoder, tokens: Sequence[int]) -> str:
    return encoder.decode(np.array(tokens, np.int64))


def _prompt_tokens(encoder: Encoder, prompt: str) -> list[int]:
    if not isinstance(encoder, ChatEncoder):
        return encoder.prompt(prompt)
    example = _exchange(encoder, prompt)
    tokens: list[int] = (example[: int(np.argmax(example & TRAINED))] & TOKEN).tolist()
    return tokens


def _answer_ending(encoder: Encoder) -> str:
    """Return the text by which the template ends the answer of a `HeldoutExample`."""
    if not isinstance(encoder, ChatEncoder):
        return ""
    answer = _split(_exchange(encoder, "Hello"), has_masks=True).answer
    return _text(encoder, answer).partition(_MARK)[2]


def _exchange(encoder: ChatEncoder, prompt: str) -> NDArray[np.uint32]:
    messages = [{"role": "user", "content": prompt}, {"role": "assistant", "content": _MARK}]
    for example in encoder.examples([json.dumps({"messages": messages}).encode()], 1 << 16, Skipped()):
        return example
    raise DataError("the chat template does not accept a conversation of one question and one answer")
