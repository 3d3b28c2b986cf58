"""Generate a model's answers: to the manifest's prompts, and to the held-out and general prompts of the report."""

from __future__ import annotations

import math
import time
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import torch

from geo_diloco.common.general_prompts import GENERAL_QUESTIONS
from geo_diloco.common.scoring import form_of, is_exact, is_valid
from geo_diloco.devices.accelerators import attention_for_any_length
from geo_diloco.devices.memory import empty_caches, is_out_of_memory
from geo_diloco.learner.evaluation.cost import SLOW_S
from geo_diloco.learner.evaluation.heldout import Evaluator
from geo_diloco.learner.evaluation.rows import (
    PROMPT_TOKENS_MAX,
    SHOWN_CHARACTERS_MAX,
    AnswerSplitter,
    HeldoutExample,
    HeldoutRows,
    answer_splitter,
)
from geo_diloco.learner.evaluation.scores import RunScorer
from geo_diloco.manifest import RunManifest
from geo_diloco.models.conversation import greedy_options
from geo_diloco.models.modes import evaluation_mode
from geo_diloco.models.pretrained import context_length

NEW_TOKENS_MAX = 48
ANSWER_CHARACTERS_MAX = 2000
GENERAL_TOKENS = 20
"""Enough for the word that makes an answer to a general question right."""
FORM_ROWS = 32
FORM_TOKENS_MAX = 256
"""The most answers whose JSON or tool calls are checked, and the longest."""
BATCH_TOKENS_MAX = 8192


class Generated(NamedTuple):
    tokens: list[int]
    has_ended: bool


def has_report(manifest: RunManifest) -> bool:
    """Return whether a run ends with a report, which needs a pretrained model and a corpus."""
    model = manifest.model
    return model.pretrained is not None and not model.is_pretraining and manifest.data.own is None


def generate_answers(model: Any, manifest: RunManifest, assets: Path, deadline: float = math.inf) -> list[str]:
    """Continue each prompt greedily. In a chat run, a prompt is a user's message. Raises whatever the model does."""
    with answer_splitter(manifest, assets) as splitter:
        prompts = map(splitter.prompt, manifest.evaluation.prompts)
        outputs = [_generate(model, manifest, deadline, [each], NEW_TOKENS_MAX)[0] for each in prompts]
        return [splitter.text(each.tokens)[:ANSWER_CHARACTERS_MAX] for each in outputs]


class ReportSampler:
    """Gathers what a report needs of one model, on the rows of its evaluator. Raises whatever the model does."""

    def __init__(self, manifest: RunManifest, assets: Path, evaluator: Evaluator) -> None:
        self._manifest = manifest
        self._assets = assets
        self._evaluator = evaluator
        self._rows: HeldoutRows | None = None
        self.scorer = RunScorer(manifest, assets, evaluator)

    @property
    def rows(self) -> HeldoutRows:
        batches = self._evaluator.batches()
        if self._rows is None or self._rows.batches is not batches:
            with answer_splitter(self._manifest, self._assets) as splitter:
                self._rows = HeldoutRows(splitter, batches)
        return self._rows

    def score(self, commit: int) -> dict[str, int] | None:
        """Return the fields of `ExactScore` for the evaluator's last measurement, unless the answers are long."""
        hits = self._evaluator.hits()
        return self.rows.score(hits, commit) if len(hits) and has_report(self._manifest) else None

    def details(self, model: Any, commits: int, deadline: float) -> dict[str, Any] | None:
        """Return the fields of `MeasuredDetails` for the evaluator's last measurement, if the run has any."""
        manifest = self._manifest
        texts = generate_answers(model, manifest, self._assets, deadline) if manifest.evaluation.prompts else []
        by_source = self._evaluator.by_source
        return {"at_commit": commits, "texts": texts, "by_source": by_source} if texts or by_source else None

    def answers(self, model: Any, commits: int, deadline: float = math.inf) -> dict[str, Any]:
        """Return the fields of `SampledAnswers`.

        The work is bounded by the number and length of the prompts, and by `SLOW_S` for each of at most three batches.
        """
        manifest = self._manifest
        generate = partial(_generate, model, manifest, deadline)
        examples = self.rows.shown
        count = min(NEW_TOKENS_MAX, max([GENERAL_TOKENS, *map(_room, examples)]))
        asks_questions = manifest.data.chat is not None
        questions = [each.question if asks_questions else each.beginning for each in GENERAL_QUESTIONS]
        with answer_splitter(manifest, self._assets) as splitter:
            general = list(map(splitter.prompt, questions))
            own = [each.prompt for each in examples]
            if max(map(len, own), default=0) <= 2 * len(general[0]):  # each step reads all weights, so share the steps
                outputs = generate(own + general, count)
            else:
                outputs = generate(own, count) + generate(general, GENERAL_TOKENS)
            texts = [splitter.text(each.tokens)[:SHOWN_CHARACTERS_MAX] for each in outputs]
            checked = self._in_form(model, splitter, deadline) if commits and self.rows.form != "text" else []

        def ends(example: HeldoutExample, output: Generated) -> bool | None:
            has_had_room = example.is_chat and _room(example) <= count
            return output.has_ended if output.has_ended or has_had_room else None

        return {
            "commits": commits,
            "answers": texts[: len(own)],
            "ends": [ends(*each) for each in zip(examples, outputs[: len(own)], strict=True)],
            "general": dict(zip(questions, texts[len(own) :], strict=True)),
            "valid": [is_valid(answer, self.rows.form) for _, answer in checked],
            "right_calls": [is_exact(answer, each.expected) for each, answer in checked if each.is_call],
        }

    def _in_form(self, model: Any, splitter: AnswerSplitter, deadline: float) -> list[tuple[HeldoutExample, str]]:
        """Return the model's answers to some examples of JSON or of calls. Empty if that takes too long."""
        form = self.rows.form
        fitting = [each for each in self.rows.scored if _room(each) <= FORM_TOKENS_MAX]
        examples = [each for each in fitting if form_of(each.expected) == form][:FORM_ROWS]
        if not examples:
            return []
        count = max(map(_room, examples))
        size = max(1, BATCH_TOKENS_MAX // (count + max(len(each.prompt) for each in examples)))
        asked = sorted(examples[:size], key=lambda each: len(each.prompt), reverse=True)
        try:
            outputs = _generate(model, self._manifest, deadline, [each.prompt for each in asked], count)
        except TimeoutError:
            return []
        return [(each, splitter.text(output.tokens)) for each, output in zip(asked, outputs, strict=True)]


def _room(example: HeldoutExample) -> int:
    """Return the tokens within which an answer like the right one should end."""
    return len(example.answer) * 3 // 2 + 2


def _generate(
    model: Any, manifest: RunManifest, deadline: float, prompts: Sequence[list[int]], count: int
) -> list[Generated]:
    """Continue the prompts greedily, in as few batches as fit the device."""
    try:
        return _generate_batch(model, manifest, deadline, prompts, count)
    except (RuntimeError, MemoryError) as error:
        if len(prompts) == 1 or not is_out_of_memory(error):
            raise
    empty_caches([next(model.parameters()).device])
    middle = len(prompts) // 2
    halves = prompts[:middle], prompts[middle:]
    return [each for half in halves for each in _generate(model, manifest, deadline, half, count)]


def _generate_batch(
    model: Any, manifest: RunManifest, deadline: float, prompts: Sequence[list[int]], count: int
) -> list[Generated]:
    """Raises TimeoutError after `SLOW_S`, or when the monotonic clock reaches `deadline`."""
    limit = context_length(manifest.model) or 1 << 20
    count = min(count, limit // 2)
    width = min(limit - count, max(map(len, prompts)), max(PROMPT_TOKENS_MAX, len(prompts[0])))
    device = next(model.parameters()).device
    inputs = torch.tensor([([0] * width + each)[-width:] for each in prompts], device=device)
    mask = torch.tensor([([0] * width + [1] * len(each))[-width:] for each in prompts], device=device)
    # With bytes, the config's special tokens are ordinary ones.
    stop_tokens = None if manifest.data.tokenizer == "bytes" else model.generation_config.eos_token_id
    options = greedy_options(model, count) | {"eos_token_id": stop_tokens, "synced_gpus": False}
    # A founder measures at low priority, and may wait long for a processor. Waiting for an accelerator counts.
    clock = time.thread_time if device.type == "cpu" else time.monotonic
    began = clock()

    def check_time(*_: object, **__: object) -> bool:
        if clock() - began > SLOW_S or time.monotonic() > deadline:
            raise TimeoutError(f"this machine needs more than {SLOW_S:.0f} s for them")
        return False

    with evaluation_mode(model), torch.inference_mode(), attention_for_any_length():
        output = model.generate(input_ids=inputs, attention_mask=mask, stopping_criteria=[check_time], **options)
    stops = set(stop_tokens) if isinstance(stop_tokens, list) else {stop_tokens}
    results = []
    for new in output[:, width:].tolist():
        end = next((place for place, token in enumerate(new) if token in stops), None)
        results.append(Generated(new[:end], has_ended=end is not None))
    return results
