"""Held-out loss: what the run is judged by, measured the same way everywhere.

Mean nats per predicted token over fixed sequences that nobody trains on. A factory's model that isn't a causal
language model has a method `training_loss(batch)`, and may bring its own measure as `heldout_loss() -> float`; without
one nothing is measured and the chain carries no records. Every measure runs in evaluation mode.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from geo_diloco.manifest import RunManifest
from geo_diloco.numerics.parameters import persistent_buffers
from geo_diloco.training.data.tokens import heldout_batches

TOKENS_MAX = 4096
"""Tokens in one forward pass, unless a single sequence is longer."""
SAMPLE_SHAPE = (8, 128)
"""The most sequences, and tokens of each, that an audit reads."""
LOGITS_MAX = 1 << 22
"""Logits computed at once: 16 MB."""
_SLICED_TOKENS_MAX = 512
_POSITIONS_MIN = 64
"""Fewer positions in a slice would leave the output layer waiting for memory."""


@contextmanager
def evaluation_mode(model: nn.Module) -> Iterator[None]:
    """Switch to evaluation mode. Afterwards, restore each module's mode and any buffer that the body changed."""
    modes = [(module, module.training) for module in model.modules()]
    saved = {id(buffer): buffer.clone() for buffer in persistent_buffers(model).values()}
    slots = [(module, *named) for module, _ in modes for named in module.named_buffers(recurse=False)] if saved else []
    model.eval()
    try:
        yield
    finally:
        model.train(modes[0][1])
        for module, mode in modes:
            module.training = mode
        for module, name, buffer in slots:
            if id(buffer) in saved:
                setattr(module, name, buffer)
                if not torch.equal(buffer, saved[id(buffer)]):
                    buffer.data = saved[id(buffer)]


def heldout_loss(model: nn.Module, batches: Iterable[Tensor]) -> float:
    """Mean nats per predicted token over int64 [batch, sequence] batches. The model's mode is put back as it was."""
    total, count = 0.0, 0
    device = next(model.parameters()).device
    with evaluation_mode(model), torch.inference_mode():
        for batch in (part for whole in batches for part in _split(whole, TOKENS_MAX)):
            predicted = batch.shape[0] * (batch.shape[1] - 1)
            total += _prediction_loss(model, batch.to(device)) * predicted
            count += predicted
    return total / count if count else math.nan


def _split(batch: Tensor, tokens: int) -> tuple[Tensor, ...]:
    return torch.split(batch, max(1, tokens // batch.shape[1]))


def _prediction_loss(model: nn.Module, batch: Tensor) -> float:
    """Mean next-token loss, without the balancing loss of a mixture of experts."""
    find_head = getattr(model, "get_output_embeddings", None)
    if not callable(find_head):
        return float(causal_loss(model, batch))
    head, config = find_head(), getattr(model, "config", None)
    if config is not None and hasattr(config, "get_text_config"):
        config = config.get_text_config()
    options = {key: False for key in ("output_router_logits", "use_cache") if getattr(config, key, False)}
    if not isinstance(head, nn.Linear) or batch.numel() * head.out_features <= LOGITS_MAX:
        return float(model(input_ids=batch, labels=batch, **options).loss)
    total = 0.0
    for part in _split(batch, _SLICED_TOKENS_MAX):
        loss = _sliced_loss(model, head, part, options)
        total += len(part) * (float(model(input_ids=part, labels=part, **options).loss) if loss is None else loss)
    return total / len(batch)


def _sliced_loss(model: nn.Module, head: nn.Linear, batch: Tensor, options: dict[str, bool]) -> float | None:
    """Apply the output layer to a few positions at a time. None if the model changes its logits after that layer."""
    inputs: list[Tensor] = []

    def intercept(module: nn.Module, arguments: tuple[Any, ...]) -> Tensor:
        inputs.append(arguments[0])
        return inputs[-1][..., :2, :]

    with head.register_forward_pre_hook(intercept):
        probe = model(input_ids=batch[:1, :2], **options).logits
        if len(inputs) != 1 or not torch.equal(probe, head.forward(inputs.pop())):
            return None
        model(input_ids=batch, **options)
    hidden, targets = inputs[0][:, :-1].flatten(0, 1), batch[:, 1:].flatten()
    size = max(_POSITIONS_MIN, LOGITS_MAX // head.out_features)
    slices = zip(torch.split(hidden, size), torch.split(targets, size), strict=True)
    total = sum(float(nn.functional.cross_entropy(head.forward(x).float(), y, reduction="sum")) for x, y in slices)
    return total / len(targets)


def causal_loss(model: nn.Module, batch: Tensor) -> Tensor:
    """Mean next-token loss of a Hugging Face causal language model, a scalar; auxiliary losses are included."""
    loss = model(input_ids=batch, labels=batch).loss
    assert isinstance(loss, Tensor)
    return loss


def heldout_accuracy(model: nn.Module) -> float | None:
    """Share of the held-out examples that a model with a `heldout_accuracy()` of its own tells right."""
    own = getattr(model, "heldout_accuracy", None)
    if not callable(own):
        return None
    with evaluation_mode(model):
        return float(own())


def can_measure(model: nn.Module) -> bool:
    """Whether the model is a causal language model or has a held-out measure of its own."""
    return callable(getattr(model, "heldout_loss", None)) or not callable(getattr(model, "training_loss", None))


class Evaluator:
    """Measures a model against the manifest's held-out sequences. Reads them once, at the first measurement."""

    def __init__(
        self, manifest: RunManifest, *, data_dir: Path | None = None, batches: Callable[[], list[Tensor]] | None = None
    ) -> None:
        """`batches` returns the held-out batches; by default they are read from the manifest's source."""
        number = manifest.evaluation.sequences
        self._read = batches or (lambda: heldout_batches(manifest.data, number, data_dir=data_dir))
        self._batches: list[Tensor] | None = None
        self._stopped = False

    def stop(self) -> None:
        """Have the measurement that goes on end at its next batch, with None. From any thread, for good."""
        self._stopped = True

    def measure(self, model: nn.Module, *, before_pass: Callable[[], None] = lambda: None) -> float | None:
        """Held-out loss; None if this model has no measure or the loss is not finite. Raises DataError.

        `before_pass` may use the model between forward passes, if it restores the weights.
        """
        own = getattr(model, "heldout_loss", None)
        if callable(own):
            before_pass()
            with evaluation_mode(model):
                loss = float(own())
        elif not can_measure(model):
            return None
        else:
            if self._batches is None:
                self._batches = self._read()
            loss = heldout_loss(model, self._until_stopped(self._batches, before_pass))
        return loss if math.isfinite(loss) and not self._stopped else None

    def sample(self, model: nn.Module) -> float | None:
        """Like `measure`, on a small fixed part of the held-out sequences."""
        if callable(getattr(model, "heldout_loss", None)) or not can_measure(model):
            return self.measure(model)
        if self._batches is None:
            self._batches = self._read()
        count, length = SAMPLE_SHAPE
        rows = [row[:length] for batch in self._batches for row in batch]
        loss = heldout_loss(model, [torch.stack(rows[:: math.ceil(len(rows) / count)])] if rows else [])
        return loss if math.isfinite(loss) else None

    def _until_stopped(self, batches: Iterable[Tensor], before_pass: Callable[[], None]) -> Iterator[Tensor]:
        for batch in (part for whole in batches for part in _split(whole, TOKENS_MAX)):
            if self._stopped:
                return
            before_pass()
            yield batch
