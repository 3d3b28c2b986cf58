"""Loss scaling, compact LoRA bases and compilation."""

from __future__ import annotations

import pytest
import torch
from torch.distributed.fsdp import FSDPModule

from geo_diloco.config import PeerConfig
from geo_diloco.errors import ConfigError
from geo_diloco.learner.distributed.parallel import check_fsdp_support
from geo_diloco.learner.loop.builtin import train, training_loss
from geo_diloco.learner.loop.loss_scaling import LoopPrecision
from geo_diloco.manifest import DataSpec, LoraSpec, ModelSpec, RunManifest
from geo_diloco.models import kernels
from geo_diloco.models.builder import build_model
from geo_diloco.models.frozen import Placement
from geo_diloco.models.lora import quantize_base_
from geo_diloco.models.pretrained import prepare_model
from geo_diloco.numerics.fragments import named_trainable
from tests.support.families import published_model
from tests.support.model_folders import save_folder, tiny_model
from tests.support.training.hooked_peer import HookedPeer

TOKENS = torch.arange(32).view(2, 16)


def lora_gradients(manifest, assets, placement):
    """Return the gradients of the adapters, the bytes of the base, and the largest saved tensor that is no weight."""
    model, saved = build_model(manifest.model, assets=assets, placement=placement), []
    own = {each.untyped_storage().data_ptr() for each in model.parameters()}
    with torch.autograd.graph.saved_tensors_hooks(lambda each: saved.append(each) or each, lambda each: each):
        training_loss(model, TOKENS[:1, :4]).backward()
    gradients = torch.cat([each.grad.flatten() for each in named_trainable(model).values()])
    largest = max(each.numel() for each in saved if each.untyped_storage().data_ptr() not in own)
    return gradients, sum(each.nbytes for each in model.parameters() if not each.requires_grad), largest


def test_a_compact_base_gives_the_float32_gradient_and_is_never_saved_expanded(tmp_path):
    save_folder(tmp_path / "published", tiny_model(hidden_size=64, intermediate_size=1024).bfloat16())
    spec = ModelSpec(pretrained=str(tmp_path / "published"), lora=LoraSpec(rank=2))
    manifest, founders = prepare_model(
        RunManifest(model=spec, data=DataSpec(tokenizer=spec.pretrained)), tmp_path, print
    )
    assert {each.dtype for each in founders.parameters() if each.dim() > 1 and not each.requires_grad} == {
        torch.bfloat16
    }
    whole, half, small = (
        lora_gradients(manifest, tmp_path, each) for each in (None, Placement(), Placement(quantize=True))
    )
    torch.testing.assert_close(half[0], whole[0])
    assert 0.9 < torch.cosine_similarity(small[0], whole[0], dim=0) < 0.9999
    assert half[1] < 0.51 * whole[1] and small[1] < 0.21 * whole[1]
    assert half[2] == small[2] == whole[2] == 4 * 1024


def test_fused_experts_stay_in_their_stored_precision(tmp_path):
    published_model("qwen3_moe").save_pretrained(tmp_path / "published")
    spec = ModelSpec(pretrained=str(tmp_path / "published"), lora=LoraSpec(rank=2, target_modules=("q_proj",)))
    manifest, model = prepare_model(RunManifest(model=spec), tmp_path, print)
    torch.testing.assert_close(model(TOKENS).logits, build_model(manifest.model, assets=tmp_path)(TOKENS).logits)
    assert {each.dtype for each in model.parameters() if each.dim() == 3} == {torch.bfloat16}


@pytest.mark.filterwarnings("ignore:Full backward hook")
def test_float16_scales_the_loss_and_unscales_the_gradients():
    plain, scaled, seen = HookedPeer(), HookedPeer(), []
    scaled.dtype = torch.float16
    scaled._backward = lambda module, inputs, outputs: seen.append(outputs[0].abs().max())
    assert train(plain).num_steps == train(scaled).num_steps == 1
    assert seen[0] > 1
    torch.testing.assert_close(scaled.gradients, plain.gradients, rtol=0.05, atol=1e-3)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore::UserWarning")
def test_compiled_layers_give_the_same_gradients_and_a_failure_is_explained(monkeypatch):
    plain, compiled = HookedPeer(), HookedPeer()
    compiled.config = PeerConfig(compile=True, activation_checkpointing=True)
    torch.compiler.reset()  # all models of transformers share the compiled function, and so its limit of graphs
    torch._dynamo.utils.counters.clear()
    assert train(plain).num_steps == train(compiled).num_steps == 1
    torch.testing.assert_close(compiled.gradients, plain.gradients)
    assert torch._dynamo.utils.counters["stats"]["unique_graphs"] == 2, "one for all layers, and the last norm's"

    torch.compiler.reset()
    monkeypatch.setattr("torch._inductor.compile_fx.compile_fx", lambda *args, **kwargs: 1 / 0)
    with pytest.raises(ConfigError, match="--compile failed"):
        train(compiled)


class ScaledPeer(HookedPeer):
    """Trains in float16, with the weights of one module multiplied by `factor`."""

    def __init__(self, name, factor):
        super().__init__()
        self.dtype = torch.float16
        self.name = name
        self.factor = factor
        self.warnings = []

    def learner(self, model, optimizer):
        learner = super().learner(model, optimizer)
        learner.warn = lambda kind, text: self.warnings.append(kind)
        for each in model.get_submodule(self.name).parameters():
            each.data *= self.factor
        self.weight = model.get_input_embeddings().weight
        self.before = self.weight.detach().clone()
        return learner


@pytest.mark.filterwarnings("ignore:Full backward hook")
@pytest.mark.parametrize(
    ("name", "factor", "warnings"), [("model.norm", 100, []), ("model.layers.0.mlp", 1e4, ["precision"])]
)
def test_a_skipped_step_is_repeated_until_it_changes_the_weights(name, factor, warnings):
    peer = ScaledPeer(name, factor)
    assert train(peer).num_steps == 1
    assert len(peer.sizes) > 1
    assert peer.weight.isfinite().all() and not torch.equal(peer.weight, peer.before)
    assert peer.warnings == warnings


@pytest.mark.parametrize("quantize", [False, True])
def test_a_loaded_base_can_go_to_four_bits_and_leave_float16(tmp_path, quantize):
    save_folder(tmp_path / "published", tiny_model(hidden_size=64, attention_bias=True).half())
    spec = ModelSpec(pretrained=str(tmp_path / "published"), lora=LoraSpec(rank=2))
    manifest, _ = prepare_model(RunManifest(model=spec, data=DataSpec(tokenizer=spec.pretrained)), tmp_path, print)
    model = build_model(manifest.model, assets=tmp_path, placement=Placement(dtype=torch.float16))
    if quantize:
        quantize_base_(model, torch.float16)
    precision = LoopPrecision(torch.device("cpu"), torch.float16)
    precision.scale(torch.ones(()))
    precision.use_float32(model)
    expected = build_model(manifest.model, assets=tmp_path, placement=Placement(quantize=quantize))
    with kernels.fast_kernels(model):
        torch.testing.assert_close(model(TOKENS).logits, expected(TOKENS).logits)


@pytest.mark.filterwarnings("ignore:Full backward hook")
def test_four_bits_follow_checkpointing_when_memory_runs_out(monkeypatch):
    quantized = []

    def allocate(size):
        if not quantized:
            raise torch.OutOfMemoryError

    peer = HookedPeer(allocate)
    peer._refit = lambda: not quantized
    peer._placement = Placement(quantize=True)
    monkeypatch.setattr("geo_diloco.learner.loop.builtin.quantize_base_", lambda *_: quantized.append(list(peer.sizes)))
    assert train(peer).num_steps == 1
    assert quantized == [[4, 2, 1, 1]]


def test_fsdp_names_the_torch_that_it_needs(monkeypatch):
    monkeypatch.delattr(FSDPModule, "set_reduce_scatter_unused_params", raising=False)
    with pytest.raises(ConfigError, match=r"needs torch 2\.13.*--parallel ddp"):
        check_fsdp_support()
