"""Measure held-out loss: the mean nats per predicted token over fixed sequences that nobody trains on.

A factory's model that is not a causal language model defines `training_loss(batch)`. It may also define
`heldout_loss()` or `heldout_metrics()`; otherwise nothing is measured and the chain records no losses. All measurements
run in evaluation mode.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn

from geo_diloco.data.chat.batch import Batch, MaskedBatch, loss_weight, split_batch
from geo_diloco.data.chat.packing import PADDING, START, TOKEN, TRAINED, pack, split_examples
from geo_diloco.data.tokens import heldout_batches
from geo_diloco.errors import ModelError
from geo_diloco.manifest import RunManifest
from geo_diloco.models.loss import CPU_LOGITS_MAX, next_token_loss
from geo_diloco.models.modes import evaluation_mode

TOKENS_MAX = 4096
"""The most tokens in one forward pass, unless a single sequence is longer."""
METRICS_MAX = 16
SAMPLE_SHAPE = (8, 128)
"""The most sequences that an audit reads, and the most tokens of each."""
_LARGE_MODEL_TOKENS_MAX = 512
"""On the CPU, a model with a large vocabulary takes fewer tokens in a pass, which bounds the syncer's memory."""


def heldout_loss(model: nn.Module, batches: Iterable[Batch], hits: list[Tensor] | None = None) -> float:
    """Mean nats per predicted token over int64 [batch, sequence] or masked batches. Restores the model's mode.

    `hits` is as for `next_token_loss`, and gets nothing of plain batches.
    """
    total, count = 0.0, 0
    device = next(model.parameters()).device
    with evaluation_mode(model), torch.inference_mode():
        for batch in (part for whole in batches for part in _split(whole, TOKENS_MAX)):
            predicted = _num_labels(batch)
            wanted_hits = hits if isinstance(batch, MaskedBatch) else None
            total += _prediction_loss(model, batch.to(device), wanted_hits) * predicted
            count += predicted
    return total / count if count else math.nan


def _num_labels(batch: Batch) -> int:
    return loss_weight(batch) if isinstance(batch, MaskedBatch) else batch.shape[0] * (batch.shape[1] - 1)


def _label_density(batch: Batch) -> float:
    """Return the fraction of a batch's positions that have a label.

    Padding in packed rows is excluded, because packed training rows have far less of it than a small held-out batch.
    """
    padding = int((batch.rows & PADDING).count_nonzero()) if isinstance(batch, MaskedBatch) and batch.is_packed else 0
    return _num_labels(batch) / max(1, batch.numel() - padding)


def _split(batch: Batch, tokens: int) -> list[Batch]:
    return split_batch(batch, max(1, tokens // batch.shape[1]))


def _prediction_loss(model: nn.Module, batch: Batch, hits: list[Tensor] | None) -> float:
    """Mean next-token loss, without the balancing loss of a mixture of experts."""
    config = getattr(model, "config", None) if hasattr(model, "get_output_embeddings") else None
    if config is not None and hasattr(config, "get_text_config"):
        config = config.get_text_config()
    options = {key: False for key in ("output_router_logits", "use_cache") if getattr(config, key, False)}
    if batch.device.type != "cpu" or getattr(config, "vocab_size", 0) * batch.numel() <= CPU_LOGITS_MAX:
        return float(next_token_loss(model, batch, options, hits))
    parts = _split(batch, _LARGE_MODEL_TOKENS_MAX)
    total = sum(loss_weight(part) * float(next_token_loss(model, part, options, hits)) for part in parts)
    return total / loss_weight(batch)


def heldout_accuracy(model: nn.Module) -> float | None:
    """Return the result of the model's `heldout_accuracy()` method, or None if it has no such method."""
    own = getattr(model, "heldout_accuracy", None)
    if not callable(own):
        return None
    with evaluation_mode(model):
        return float(own())


def can_measure(model: nn.Module) -> bool:
    """Whether the model is a causal language model or has a held-out measure of its own."""
    return _measures_itself(model) or not callable(getattr(model, "training_loss", None))


def _measures_itself(model: nn.Module) -> bool:
    return any(callable(getattr(model, name, None)) for name in ("heldout_loss", "heldout_metrics"))


def own_measures(model: Any) -> dict[str, float]:
    """Return a model's `heldout_metrics()`, and its `heldout_loss()` and `heldout_accuracy()`, in one dict."""
    with evaluation_mode(model):
        found = dict(model.heldout_metrics()) if callable(getattr(model, "heldout_metrics", None)) else {}
        for name in ("loss", "accuracy"):
            if callable(method := getattr(model, f"heldout_{name}", None)):
                found[name] = method()
    if "loss" not in found:
        raise ModelError('heldout_metrics() must return a "loss" too, unless the model has heldout_loss()')
    return {str(name)[:64]: float(value) for name, value in found.items()}


def audit_batch(batches: Sequence[Batch]) -> Batch:
    """Return a batch of at most `SAMPLE_SHAPE` from evenly spaced rows. Chat examples are cut around their first
    answer.
    """
    count, length = SAMPLE_SHAPE
    if not isinstance(batches[0], MaskedBatch):
        rows = [row[:length] for batch in batches if isinstance(batch, Tensor) for row in batch]
        return torch.stack(rows[:: math.ceil(len(rows) / count)])
    packed = (row for batch in batches if isinstance(batch, MaskedBatch) for row in batch.rows.numpy())
    examples, parts = [example for row in packed for example in split_examples(row.astype(np.uint32))], []
    for example in examples[:: math.ceil(len(examples) / count)]:
        start = max(0, min(int(np.argmax(example & TRAINED)) - length // 2, len(example) - length))
        parts.append(part := example[start : start + length])
        part[0] = part[0] & TOKEN | START
    return MaskedBatch(torch.from_numpy(pack(parts, length, pad=0, together=False).astype(np.int64)), is_packed=False)


class Evaluator:
    """Measures a model against the manifest's held-out sequences. Reads them once, at the first measurement."""

    def __init__(self, manifest: RunManifest, *, batches: Callable[[], Sequence[Batch]] | None = None) -> None:
        """`batches` returns the held-out batches, one per source of a mixture. It defaults to the manifest's data."""
        number = manifest.evaluation.sequences
        self._read = batches or (lambda: heldout_batches(manifest.data, number))
        self._batches: Sequence[Batch] = ()
        self._is_stale = True
        self._weights = manifest.data.weights() if manifest.data.mix else ()
        self._stopped, self._has_corpus = False, manifest.data.own is None
        self.metrics: dict[str, float] = {}
        """The model's own named measures at the last measurement."""
        self.by_source: tuple[float | None, ...] = ()
        """The last measurement of a mixture, by source. None for a source without held-out data."""
        self._hits: list[Tensor] = []
        self._pass_tokens = TOKENS_MAX

    def halve_passes(self) -> bool:
        """Give later passes half of the tokens. Return False if each already has a single sequence."""
        parts = (part for whole in self.batches() for part in _split(whole, self._pass_tokens))
        largest = max((part.numel() for part in parts if len(part) > 1), default=0)
        if largest:
            self._pass_tokens = largest // 2
        return largest > 0

    def hits(self) -> NDArray[np.bool_]:
        """Return for each trained token of the last measurement of chats whether it was the likeliest."""
        return np.concatenate([np.empty(0, np.bool_), *(each.cpu().numpy() for each in self._hits)])

    def can_measure(self, model: nn.Module) -> bool:
        return can_measure(model) and (self._has_corpus or _measures_itself(model))

    def read_again(self) -> None:
        """Reload the held-out batches at the next measurement. Thread-safe."""
        self._is_stale = True

    def batches(self) -> Sequence[Batch]:
        if self._is_stale:
            self._batches, self._is_stale = self._read(), False
        return self._batches

    def stop(self) -> None:
        """Make the current and all later measurements return None before their next batch. Thread-safe."""
        self._stopped = True

    def measure(self, model: nn.Module, *, before_pass: Callable[[], None] = lambda: None) -> float | None:
        """Return the held-out loss, or None if the model can't be measured or the loss is not finite.

        `before_pass` may use the model between forward passes, if it restores the weights. Raises DataError.
        """
        self._hits = []
        if _measures_itself(model):
            before_pass()
            loss = (found := own_measures(model)).pop("loss")
            self.metrics = {name: value for name, value in list(found.items())[:METRICS_MAX] if math.isfinite(value)}
        elif not self.can_measure(model):
            return None
        elif self._weights:
            loss = self._mixture_loss(model, self.batches(), before_pass)
        else:
            loss = heldout_loss(model, self._until_stopped(self.batches(), before_pass), self._hits)
        return loss if math.isfinite(loss) and not self._stopped else None

    def _mixture_loss(self, model: nn.Module, batches: Sequence[Batch], before_pass: Callable[[], None]) -> float:
        """Return the mean loss over a mixture's sources, each weighted by its share of the labels in training."""
        losses = [heldout_loss(model, self._until_stopped([each], before_pass), self._hits) for each in batches]
        self.by_source = tuple(loss if math.isfinite(loss) else None for loss in losses)
        weights = self.weights()
        return sum(weight * loss for weight, loss in zip(weights, losses, strict=True) if weight) / sum(weights)

    def weights(self) -> list[float]:
        """Return how much the mean loss of each of the `batches` counts."""
        batches = self.batches()
        if not self._weights:
            return [_num_labels(each) for each in batches]
        weights = [share * _label_density(each) for share, each in zip(self._weights, batches, strict=True)]
        # It may be that only sources that are left out have held-out data.
        return weights if any(weights) else [_label_density(each) for each in batches]

    def sample(self, model: nn.Module) -> float | None:
        """Like `measure`, on a small fixed part of the held-out sequences."""
        if _measures_itself(model):
            return loss if math.isfinite(loss := own_measures(model)["loss"]) else None
        if not self.can_measure(model):
            return None
        batches = self.batches()
        loss = heldout_loss(model, _split(audit_batch(batches), self._pass_tokens) if any(map(len, batches)) else [])
        return loss if math.isfinite(loss) else None

    def _until_stopped(self, batches: Iterable[Batch], before_pass: Callable[[], None]) -> Iterator[Batch]:
        for batch in (part for whole in batches for part in _split(whole, self._pass_tokens)):
            if self._stopped:
                return
            before_pass()
            yield batch
