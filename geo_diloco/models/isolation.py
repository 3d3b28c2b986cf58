"""Find out whether a model keeps the examples of a packed sequence apart."""

from __future__ import annotations

import inspect
import re
from typing import Any

import torch
from torch import nn

from geo_diloco.models.modes import evaluation_mode

_PACKED_MASK = re.compile(r"""mask\w*\([^()]*position_ids=position_ids|["']position_ids["']: """)


def may_isolate(skeleton: nn.Module) -> bool:
    """Guess from a model without weights: it must build its mask from position ids, and have no recurrent layers."""
    model: Any = getattr(skeleton, "get_base_model", lambda: skeleton)()
    if is_recurrent(model):
        return False
    for module in model.modules():
        try:
            source = inspect.getsource(type(module).forward) if hasattr(module, "config") else ""
        except (OSError, TypeError):
            return False
        if "create_causal_mask" in source:
            return bool(_PACKED_MASK.search(source)) and not getattr(model.config, "alibi", False)
    return False


def is_recurrent(model: nn.Module) -> bool:
    return getattr(model, "_is_stateful", False) or any(isinstance(each, nn.Conv1d) for each in model.modules())


def disable_cache(model: nn.Module) -> None:
    """With a key-value cache, which is on by default, transformers lets packed examples attend to each other."""
    for module in model.modules():
        if getattr(config := vars(module).get("config"), "use_cache", False):
            config.use_cache = False  # type: ignore[union-attr]


def isolates(model: Any) -> bool:
    """Test that a packed example has the same logits as it has alone, whatever example precedes it."""
    second, places = torch.tensor([[9, 14, 6, 11]]), torch.tensor([[0, 1, 2, 3, 0, 1, 2, 3]])
    try:
        with torch.no_grad(), evaluation_mode(model):
            alone = model(input_ids=second, use_cache=False).logits
            one, other = (
                model(input_ids=torch.cat([first, second], dim=1), position_ids=places, use_cache=False).logits[:, 4:]
                for first in (torch.tensor([[5, 12, 7, 13]]), torch.tensor([[15, 8, 10, 5]]))
            )
    except Exception:  # a model that takes no position ids can raise anything
        return False
    scale = float(alone.abs().max())
    return float((one - other).abs().max()) <= 1e-5 * scale and float((one - alone).abs().max()) <= 1e-3 * scale
