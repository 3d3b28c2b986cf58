"""Loading models when the hub, the device or a library fails, or when a private name changes."""

from __future__ import annotations

import sys
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import torch
from huggingface_hub.errors import GatedRepoError
from transformers import LlamaConfig, PreTrainedModel

from geo_diloco.errors import ConfigError, ModelError
from geo_diloco.manifest import ModelSpec
from geo_diloco.models import activations, builder, export, frozen, hub
from geo_diloco.planning.recipes.capacity import ServerPlan


def test_an_unreachable_hub_is_not_taken_for_missing_weights():
    spec = ModelSpec(pretrained="owner/uncached")  # the tests run with HF_HUB_OFFLINE
    assert hub.generation_config_file(spec) is None
    with pytest.raises(ModelError, match="the hub can't be reached"):
        hub.weight_files(spec)


@pytest.mark.parametrize(("name", "seconds"), [("public", 0), ("gated", 1)])
def test_a_gated_base_comes_over_the_servers_links(monkeypatch, name, seconds):
    ask = Mock(side_effect=GatedRepoError("log in", response=Mock(headers={})) if name == "gated" else None)
    monkeypatch.setattr("huggingface_hub.get_hf_file_metadata", ask)
    manifest = Mock(model=ModelSpec(pretrained=f"owner/{name}", revision="a" * 40))
    recipe = Mock(manifest=manifest, parameters=0, base_bytes=10**6, learners=1)
    assert ServerPlan.joining_seconds(Mock(recipe=recipe, servers=1, link_mbit=8)) == seconds
    assert ask.call_args.kwargs["token"] is False


@pytest.mark.parametrize(
    ("error", "raised", "text"),
    [(RuntimeError, ConfigError, "--no-quantize-base"), (torch.OutOfMemoryError, torch.OutOfMemoryError, "failed")],
)
def test_a_failure_of_bitsandbytes_has_its_own_remedy(monkeypatch, error, raised, text):
    monkeypatch.setattr(frozen, "_bitsandbytes", Mock(side_effect=error("failed")))
    layer = torch.nn.Linear(8, 8)
    with pytest.raises(raised, match=text):
        frozen.place_(layer, "up.weight", layer.weight, layer.weight.data, frozen.Placement(quantize=True))


def test_private_fake_tensors(monkeypatch):
    assert activations._fake_tensor_mode() is not None
    monkeypatch.setitem(sys.modules, "torch._subclasses.fake_tensor", None)
    with pytest.warns(UserWarning, match="estimates are rough"):
        assert activations.count_activations(ModelSpec(config={}), activations.PassKind(1, False, False, True)) is None


def test_private_kernel_settings():
    config = LlamaConfig(attn_implementation="owner/kernel", experts_implementation="owner/kernel")
    assert "owner/kernel" in vars(config).values()
    hub._forget_kernels(config)
    assert "owner/kernel" not in vars(config).values()
    with pytest.raises(ModelError, match="download code"):
        hub._forget_kernels(SimpleNamespace())


@pytest.mark.filterwarnings("error")
def test_private_list_of_float32_modules():
    assert not export._float32_modules(PreTrainedModel)
    assert not export._float32_modules(torch.nn.Identity())
    with pytest.warns(UserWarning, match="--dtype float32"):
        export._float32_modules(SimpleNamespace(base_model_prefix="model"))


def test_private_constructor():
    assert hasattr(PreTrainedModel, "_from_config")
    assert builder._construct(lambda width: torch.nn.LayerNorm(width).half(), 2).weight.dtype == torch.float32
