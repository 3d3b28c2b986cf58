"""Measure a step's tokens and loss from the model's forward passes."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.hooks import RemovableHandle

from geo_diloco.errors import UserError

TokenCount = int | Callable[[], int] | None
"""This rank's tokens per optimizer step, a function that returns them, or None to count the model's inputs."""


class StepMeter:
    """Accumulates over the forward passes that have gradients enabled. Never waits for the device."""

    def __init__(self, tokens: TokenCount, *, counts_rows: bool = False) -> None:
        if not (tokens is None or callable(tokens) or (isinstance(tokens, int) and tokens > 0)):
            raise UserError(f"tokens= takes a positive integer or a function that returns one, not {tokens!r:.60}")
        self._given = tokens
        self._counts_rows = counts_rows
        self._tokens = 0
        self._loss_sum: Tensor | float = 0.0
        self._loss_tokens = 0

    def watch(self, model: nn.Module) -> list[RemovableHandle]:
        """Start measuring. With an explicit token count the model gets no hook."""
        if self._given is not None:
            return []
        return [model.register_forward_hook(torch.compiler.disable(self._after_forward), with_kwargs=True)]  # type: ignore[no-untyped-call]

    def take(self) -> tuple[int, Tensor | float | None]:
        """Return the tokens and mean loss since the previous call."""
        if self._given is not None:
            return self._given() if callable(self._given) else self._given, None
        if not self._tokens:
            raise UserError(
                "cannot count this step's tokens, because the model was not called with a tensor since the previous "
                "optimizer step; pass tokens= with this rank's tokens per step"
            )
        result = self._tokens, self._loss_sum / self._loss_tokens if self._loss_tokens else None
        self.discard()
        return result

    def discard(self) -> None:
        """Forget the passes since the previous step."""
        self._tokens = 0
        self._loss_sum = 0.0
        self._loss_tokens = 0

    def _after_forward(self, model: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any], output: Any) -> None:
        if not torch.is_grad_enabled():
            return
        tokens = count_tokens(args, kwargs, counts_rows=self._counts_rows)
        self._tokens += tokens
        loss = output.get("loss") if isinstance(output, Mapping) else getattr(output, "loss", None)
        is_mean = kwargs.get("num_items_in_batch") is None  # otherwise transformers divides by that number
        if is_mean and isinstance(loss, Tensor) and loss.numel() == 1:
            self._loss_sum = self._loss_sum + loss.detach().float().reshape(()) * tokens
            self._loss_tokens += tokens


def count_tokens(args: tuple[Any, ...], kwargs: Mapping[str, Any], *, counts_rows: bool = False) -> int:
    """Count `input_ids`, or else the first tensor: its elements if it holds token ids, otherwise its rows."""
    if isinstance(embeddings := kwargs.get("inputs_embeds"), Tensor):
        return len(embeddings) if counts_rows else embeddings.shape[:-1].numel()
    for value in (kwargs.get("input_ids"), *args, *kwargs.values()):
        if isinstance(value, Tensor) and value.dim() > 0:
            has_ids = value.dtype in (torch.int32, torch.int64)
            return value.numel() if has_ids and not counts_rows else len(value)
        if isinstance(value, Mapping) and (tokens := count_tokens((), value, counts_rows=counts_rows)):
            return tokens
    return 0
