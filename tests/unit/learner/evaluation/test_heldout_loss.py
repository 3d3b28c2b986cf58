"""Held-out loss is plain cross-entropy, however the logits are sliced and wherever the weights are."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch

from geo_diloco.learner.evaluation.heldout import heldout_loss
from geo_diloco.manifest import ModelSpec
from geo_diloco.models import loss
from geo_diloco.models.builder import build_model
from geo_diloco.node.resources.weights import MappedWeights
from geo_diloco.numerics.fragments import gather, layout_from_module, named_trainable

BATCH = torch.randint(64, (3, 200), generator=torch.Generator().manual_seed(0))


def tiny(seed: int = 0, **config: Any) -> Any:
    shape = {"vocab_size": 64, "hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1, "head_dim": 8}
    rest = {"model_type": "llama", "num_attention_heads": 2, "num_key_value_heads": 2, "initializer_range": 0.5}
    return build_model(ModelSpec(config=shape | rest | config, seed=seed))


@pytest.mark.parametrize("sliced_from", [1, 1 << 22])
@pytest.mark.parametrize(
    "config",
    [
        {},
        {"model_type": "mixtral", "output_router_logits": True, "router_aux_loss_coef": 1.0},
        {"model_type": "gemma2", "final_logit_softcapping": 1.0},
    ],
)
def test_loss_is_cross_entropy(config: dict[str, Any], sliced_from: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(loss, "VOCABULARY_MIN", sliced_from)
    model = tiny(**config).eval()
    logits = model(input_ids=BATCH).logits.detach()
    expected = torch.nn.functional.cross_entropy(logits[:, :-1].flatten(0, 1), BATCH[:, 1:].flatten())
    assert heldout_loss(model, [BATCH]) == pytest.approx(float(expected), rel=1e-5)


def test_logits_are_computed_in_slices(monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in {"VOCABULARY_MIN": 1, "CPU_LOGITS_MAX": 64 * 70, "POSITIONS_MIN": 1}.items():
        monkeypatch.setattr(loss, name, value)
    positions, compute = [], loss.slice_loss
    monkeypatch.setattr(loss, "slice_loss", lambda *args: positions.append(len(args[0])) or compute(*args))
    heldout_loss(tiny(), [BATCH])
    assert max(positions) == 70


def test_a_model_with_an_unknown_rule_for_its_logits_computes_its_own_loss(monkeypatch: pytest.MonkeyPatch) -> None:
    model = tiny()
    model.lm_head.register_forward_hook(lambda _, __, logits: logits.clamp(min=0) * 9)
    expected = heldout_loss(model, [BATCH])
    monkeypatch.setattr(loss, "VOCABULARY_MIN", 1)
    assert heldout_loss(model, [BATCH]) == expected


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
