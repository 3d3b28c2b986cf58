"""How `chat` and `evaluate` load models of published shapes onto cards of common sizes."""

import pytest
import torch

from geo_diloco.manifest import ModelSpec
from geo_diloco.node.resources import estimates, fitting

QWEN_3 = {"model_type": "qwen3", "vocab_size": 151936, "num_key_value_heads": 8, "head_dim": 128}
SIZES = ("hidden_size", "intermediate_size", "num_hidden_layers", "num_attention_heads")


def plan_for(config, monkeypatch, card_gb, dtype=torch.bfloat16):
    monkeypatch.setattr(fitting, "pick_dtype", lambda *_: dtype)
    monkeypatch.setattr(fitting, "uses_main_memory", lambda device: False)
    monkeypatch.setattr(fitting, "free_memory", lambda device: card_gb * 10**9)
    monkeypatch.setattr(estimates, "available_memory", lambda: 12 * 10**9)
    return fitting.fit_generation(ModelSpec(config=config | {"dtype": "bfloat16"}), torch.device("cuda"))


@pytest.mark.parametrize(
    ("sizes", "card_gb"), [((4096, 12288, 36, 32), 8), ((5120, 17408, 40, 40), 16), ((5120, 25600, 64, 64), 24)]
)
def test_a_model_that_fits_in_four_bits_is_not_streamed(sizes, card_gb, monkeypatch):
    placement = plan_for(QWEN_3 | dict(zip(SIZES, sizes, strict=True)), monkeypatch, card_gb).placement
    assert placement.quantize
    assert placement.streaming is None


def test_a_model_does_not_pass_through_a_small_main_memory_whole(monkeypatch):
    plan = plan_for({"model_type": "gemma2"}, monkeypatch, 15, torch.float32)
    assert plan.is_compact
    assert not plan.placement.quantize
