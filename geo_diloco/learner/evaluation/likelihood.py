"""Answer multiple-choice questions by the likelihood of each choice, as `lm_eval` does without examples."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from itertools import islice
from typing import Any, NamedTuple

import numpy as np
import torch
from torch.nn.functional import cross_entropy
from torch.nn.utils.rnn import pad_sequence

from geo_diloco.data.multiple_choice import ChoiceQuestion
from geo_diloco.data.tokenizer import Encoder
from geo_diloco.devices.accelerators import attention_for_any_length
from geo_diloco.errors import ModelError
from geo_diloco.learner.evaluation.heldout import TOKENS_MAX
from geo_diloco.models.loss import DEVICE_LOGITS_MAX
from geo_diloco.models.modes import evaluation_mode

CONTEXT_DEFAULT = 2048
"""The tokens that a model reads, if its config does not say."""
WINDOW_QUESTIONS = 256
"""The questions whose choices are sorted by length, and share passes."""


class Chosen(NamedTuple):
    """The places of the choices that a model prefers."""

    likeliest: int
    likeliest_per_character: int


class _Continuation(NamedTuple):
    tokens: list[int]
    """Of the prompt and the choice."""
    num_scored: int


def choose(
    model: Any, encoder: Encoder, questions: Sequence[ChoiceQuestion], before_pass: Callable[[], None] = lambda: None
) -> Iterator[Chosen]:
    """Yield the model's answer to each question. Raises ModelError if its likelihoods are not numbers."""
    config = model.config.get_text_config()
    limit = getattr(config, "max_position_embeddings", None) or CONTEXT_DEFAULT
    pass_tokens = min(TOKENS_MAX, DEVICE_LOGITS_MAX // config.vocab_size)
    for start in range(0, len(questions), WINDOW_QUESTIONS):
        window = questions[start : start + WINDOW_QUESTIONS]
        rows = [row for question in window for row in _continuations(encoder, question, limit)]
        likelihoods = np.empty(len(rows))
        waiting = sorted(range(len(rows)), key=lambda place: -len(rows[place].tokens))
        while waiting:
            before_pass()
            places = waiting[: max(1, pass_tokens // len(rows[waiting[0]].tokens))]
            likelihoods[places] = _log_likelihoods(model, [rows[place] for place in places])
            del waiting[: len(places)]
        if np.isnan(likelihoods).any():
            raise ModelError("the model's likelihoods are not numbers; it has diverged, or it overflows on this device")
        remaining = iter(likelihoods)
        for question in window:
            own = np.array(list(islice(remaining, len(question.choices))))
            yield Chosen(int(own.argmax()), int((own / list(map(len, question.choices))).argmax()))


def count_right(questions: Sequence[ChoiceQuestion], answers: Sequence[Chosen]) -> dict[str, int]:
    """Return the right answers by `lm_eval`'s names for accuracy and length-normalised accuracy."""
    pairs = [(question.answer, answers[place]) for place, question in enumerate(questions)]
    return {
        "acc": sum(right == chosen.likeliest for right, chosen in pairs),
        "acc_norm": sum(right == chosen.likeliest_per_character for right, chosen in pairs),
    }


def _continuations(encoder: Encoder, question: ChoiceQuestion, limit: int) -> Iterator[_Continuation]:
    """Space that ends the prompt belongs to the choice. A row that is too long loses its beginning."""
    prompt = encoder.prompt(question.prompt.rstrip())
    for choice in question.choices:
        scored = encoder.prompt(f"{question.prompt} {choice}")[len(prompt) :]
        tokens = [*prompt, *scored][-(limit + 1) :]
        yield _Continuation(tokens, min(len(scored), len(tokens) - 1))


def _log_likelihoods(model: Any, rows: Sequence[_Continuation]) -> list[float]:
    """The padding follows the tokens, so a causal model needs no mask."""
    tokens = pad_sequence([torch.tensor(each.tokens) for each in rows], batch_first=True)
    tokens = tokens.to(next(model.parameters()).device)
    sums = []
    with evaluation_mode(model), torch.no_grad(), attention_for_any_length():
        logits = model(input_ids=tokens[:, :-1], use_cache=False).logits
        for place, row in enumerate(rows):
            end = len(row.tokens)
            start = end - row.num_scored
            scored = logits[place, start - 1 : end - 1].float()
            sums.append(-cross_entropy(scored, tokens[place, start:end], reduction="sum"))
    return torch.stack(sums).tolist()
