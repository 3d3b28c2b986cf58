"""Compute peft's trainable token rows without a copy of the embedding matrix. Importing this imports peft."""

from __future__ import annotations

from typing import Any

import torch
from peft.tuners.trainable_tokens import TrainableTokensLayer
from torch import Tensor, nn

from geo_diloco.devices.streams import constant_on


class TokenRowsLayer(TrainableTokensLayer):  # type: ignore[misc]
    """Calls the frozen layer, which may be stored in half precision, and replaces the results of the trained rows.

    peft's own forward pass builds the whole matrix and its gradient in each step.
    """

    def forward_adapters(self, x: Tensor, active_adapters: Any, *args: Any, **kwargs: Any) -> Tensor:
        output: Tensor = self.base_layer(x, *args, **kwargs)
        adapter = next((name for name in active_adapters if name in self.token_indices), None)
        if self.disable_adapters or self.merged or adapter is None:
            return output
        rows = self.trainable_tokens_delta[adapter]
        ids = constant_on(x.device, self.token_indices[adapter])  # in ascending order
        if isinstance(self.base_layer, nn.Embedding):
            places = torch.searchsorted(ids, x.contiguous()).clamp_max(len(ids) - 1)
            scale = self._get_embed_scale()
            own = nn.functional.embedding(places, rows if scale is None else rows * scale.to(rows.dtype))
            return torch.where((ids[places] == x)[..., None], own.to(output.dtype), output)
        bias: Any = self.base_layer.bias
        logits = nn.functional.linear(x.to(rows.dtype), rows, None if bias is None else bias[ids].to(rows.dtype))
        return output.index_copy(-1, ids, logits.to(output.dtype))
