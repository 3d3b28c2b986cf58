"""Score a run's model beside its held-out loss: in bits per byte, and on the owner's multiple-choice questions."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from functools import cached_property
from pathlib import Path
from typing import Any

from geo_diloco.data.chat.batch import IGNORED, Batch, model_inputs
from geo_diloco.data.multiple_choice import ChoiceQuestion, question_assets, read_questions
from geo_diloco.data.tokenizer import Encoder, load_encoder
from geo_diloco.learner.evaluation.heldout import Evaluator
from geo_diloco.learner.evaluation.likelihood import choose, count_right
from geo_diloco.manifest import RunManifest
from geo_diloco.models.pretrained import BYTE_VOCABULARY_MAX
from geo_diloco.models.vocabulary import vocabulary_of

BITS_PER_BYTE = "bits_per_byte"


def score_names(manifest: RunManifest) -> list[str]:
    accuracies = [f"{name}/{kind}" for name in question_assets(manifest) for kind in ("acc", "acc_norm")]
    return [BITS_PER_BYTE] * _has_known_bytes(manifest) + accuracies


def _has_known_bytes(manifest: RunManifest) -> bool:
    """Whether the held-out loss is that of a text. Token files without their tokenizer stand for unknown bytes."""
    data = manifest.data
    if manifest.model.factory is not None or data.own is not None or data.chat is not None:
        return False
    return data.tokenizer != "bytes" or (vocabulary_of(manifest.model) or 0) <= BYTE_VOCABULARY_MAX


class RunScorer:
    """Gives the values of `score_names`. Raises whatever the model does."""

    def __init__(self, manifest: RunManifest, assets: Path, evaluator: Evaluator) -> None:
        self._manifest = manifest
        self._assets = assets
        self._evaluator = evaluator
        self._counted: Sequence[Batch] = ()
        self._token_bytes = 0.0

    @cached_property
    def _encoder(self) -> Encoder:
        return load_encoder(self._manifest.data, self._assets, vocabulary_of(self._manifest.model))

    @cached_property
    def _questions(self) -> dict[str, list[ChoiceQuestion]]:
        return {name: read_questions(self._assets / path) for name, path in question_assets(self._manifest).items()}

    def bits_per_byte(self, loss: float) -> dict[str, float]:
        """Convert the evaluator's loss. Empty if the run has no such score."""
        if not _has_known_bytes(self._manifest):
            return {}
        batches = self._evaluator.batches()
        if batches is not self._counted:
            pairs = [(weight, batches[place]) for place, weight in enumerate(self._evaluator.weights()) if weight]
            total = sum(weight * self._bytes_per_label(batch) for weight, batch in pairs)
            self._token_bytes = total / sum(weight for weight, _ in pairs)
            self._counted = batches
        return {BITS_PER_BYTE: loss / math.log(2) / self._token_bytes} if self._token_bytes else {}

    def _bytes_per_label(self, batch: Batch) -> float:
        rows = [row[row != IGNORED].numpy() for row in model_inputs(batch)["labels"][:, 1:]]
        return sum(map(self._encoder.count_bytes, rows)) / sum(map(len, rows))

    def accuracies(self, model: Any, before_pass: Callable[[], None] = lambda: None) -> dict[str, float]:
        scores: dict[str, float] = {}
        for name, questions in self._questions.items():
            counts = count_right(questions, list(choose(model, self._encoder, questions, before_pass)))
            scores |= {f"{name}/{kind}": right / len(questions) for kind, right in counts.items()}
        return scores
