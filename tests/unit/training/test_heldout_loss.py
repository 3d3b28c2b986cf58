"""Held-out loss is plain cross-entropy, however the logits are sliced and wherever the weights are."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch

from geo_diloco.manifest import ModelSpec
from geo_diloco.node.host.weights import MappedWeights
from geo_diloco.numerics.fragments import gather, layout_from_module, named_trainable
from geo_diloco.training import evaluate
from geo_diloco.training.evaluate import heldout_loss
from geo_diloco.training.models.builder import build_model

BATCH = torch.randint(64, (3, 200), generator=torch.Generator().manual_seed(0))


def tiny(seed: int = 0, **config: Any) -> Any:
    shape = {"vocab_size": 64, "hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1, "head_dim": 8}
    rest = {"model_type": "llama", "num_attention_heads": 2, "num_key_value_heads": 2, "initializer_range": 0.5}
    return build_model(ModelSpec(config=shape | rest | config, seed=seed))


@pytest.mark.parametrize("logits_max", [1, 1 << 22])
@pytest.mark.parametrize(
    "config",
    [
        {},
        {"model_type": "mixtral", "output_router_logits": True, "router_aux_loss_coef": 1.0},
        {"model_type": "gemma2", "final_logit_softcapping": 1.0},
    ],
)
def test_loss_is_cross_entropy(config: dict[str, Any], logits_max: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(evaluate, "LOGITS_MAX", logits_max)
    model = tiny(**config).eval()
    logits = model(input_ids=BATCH).logits.detach()
    expected = torch.nn.functional.cross_entropy(logits[:, :-1].flatten(0, 1), BATCH[:, 1:].flatten())
    assert heldout_loss(model, [BATCH]) == pytest.approx(float(expected), rel=1e-5)


def test_logits_are_computed_in_slices(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(evaluate, "LOGITS_MAX", 64 * 70)
    model, positions = tiny(), []
    forward = model.lm_head.forward
    model.lm_head.forward = lambda x: positions.append(x.shape[:-1].numel()) or forward(x)
    heldout_loss(model, [BATCH])
    assert max(positions) == 70


@pytest.mark.parametrize("split_above", [0, 300])
def test_mapped_weights_give_the_same_loss(tmp_path: Path, split_above: int) -> None:
    model = tiny(tie_word_embeddings=True)
    layout = layout_from_module(model, num_fragments=3, split_above=split_above)
    assert any(spec.rows for spec in layout.tensors) == bool(split_above)
    mapped = MappedWeights(model, layout, tmp_path)
    for seed in (1, 2):
        source = tiny(seed, tie_word_embeddings=True)
        for p in range(3):
            mapped.load(p, gather(named_trainable(source), layout, p))
        mapped.release()
        assert heldout_loss(model, [BATCH]) == pytest.approx(heldout_loss(source, [BATCH]), rel=1e-6)
    mapped.close()
    assert not list(tmp_path.iterdir())
