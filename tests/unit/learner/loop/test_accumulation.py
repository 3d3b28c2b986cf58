"""Micro-batches and activation checkpointing leave the gradient unchanged."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from torch import Tensor, nn

from geo_diloco.config import PeerConfig
from geo_diloco.errors import ConfigError
from geo_diloco.learner.loop.builtin import accumulate_gradients, enable_activation_checkpointing, train, training_loss
from geo_diloco.manifest import ModelSpec
from geo_diloco.models.builder import build_model
from tests.support.training.dense_model import DENSE
from tests.support.training.one_peer import OnePeer
from tests.support.training.toy import make_toy

EXPERTS = DENSE | {"model_type": "mixtral", "num_local_experts": 4, "router_aux_loss_coef": 1.0}
BATCH = torch.randint(32, (5, 8), generator=torch.Generator().manual_seed(0))


def gradients(model: nn.Module, micro_batch: int = 0) -> dict[str, Tensor | None]:
    model.zero_grad()
    loss = accumulate_gradients(model, BATCH, micro_batch=micro_batch, dtype=torch.float32, should_stop=lambda: False)
    return {"loss": loss} | {name: parameter.grad for name, parameter in model.named_parameters()}


@pytest.mark.parametrize(("micro_batch", "sizes"), [(0, [5]), (9, [5]), (2, [2, 2, 1]), (1, [1] * 5)])
def test_micro_batches_give_the_gradient_of_the_whole_batch(micro_batch: int, sizes: list[int]) -> None:
    model = build_model(ModelSpec(config=DENSE))
    loss = model(input_ids=BATCH, labels=BATCH).loss
    loss.backward()
    whole = {"loss": loss} | {name: parameter.grad for name, parameter in model.named_parameters()}
    seen = []
    model.register_forward_hook(lambda _, __, output: seen.append(len(output.logits)))
    torch.testing.assert_close(gradients(model, micro_batch), whole, rtol=0, atol=1e-6 * (len(sizes) > 1))
    assert seen == sizes


@pytest.mark.parametrize("config", [DENSE, EXPERTS])
def test_activation_checkpointing_recomputes_the_same_gradient(config: dict[str, Any]) -> None:
    model = build_model(ModelSpec(config=config))
    plain = gradients(model)
    enable_activation_checkpointing(model)
    calls = []
    model.get_submodule("model.layers.0.self_attn").register_forward_pre_hook(lambda *_: calls.append(1))
    torch.testing.assert_close(gradients(model), plain)
    assert len(calls) == 2


def test_a_model_without_activation_checkpointing_is_refused() -> None:
    peer = OnePeer(1)
    peer.config = PeerConfig(activation_checkpointing=True)
    with pytest.raises(ConfigError, match="--activation-checkpointing: Toy"):
        train(peer)


def test_the_balancing_loss_reaches_the_router() -> None:
    on, off = (gradients(build_model(ModelSpec(config=EXPERTS | {"router_aux_loss_coef": c}))) for c in (1.0, 0.0))
    for name in ("loss", "model.layers.0.mlp.gate.weight"):
        first, second = on[name], off[name]
        assert first is not None and second is not None and (first - second).abs().max() > 1e-3


def test_training_builds_no_kv_cache() -> None:
    model = build_model(ModelSpec(config=DENSE))
    caches = []
    model.register_forward_hook(lambda _, __, output: caches.append(output.past_key_values))
    training_loss(model, BATCH)
    assert caches == [None]


def test_a_stop_between_micro_batches_discards_the_step(monkeypatch: pytest.MonkeyPatch) -> None:
    peer, model = OnePeer(5), make_toy()
    peer.config = PeerConfig(micro_batch=1)
    monkeypatch.setattr(peer, "build_model", lambda initialize: model)
    model.register_forward_hook(lambda *_: setattr(peer.port, "is_over", True))
    assert train(peer).num_tokens == 0
    assert all(parameter.grad is None for parameter in model.parameters())
    torch.testing.assert_close(model.state_dict(), make_toy().state_dict(), rtol=0, atol=0)
