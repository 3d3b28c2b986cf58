"""A streamed base computes what a resident one does, and holds two layers at most."""

import weakref
from dataclasses import replace
from unittest.mock import Mock

import pytest
import torch
from safetensors.torch import load_file
from transformers import AutoModelForCausalLM

from geo_diloco.devices import streams
from geo_diloco.devices.memory import is_placeholder
from geo_diloco.errors import ModelError, ResourceError
from geo_diloco.learner.loop import builtin as loop
from geo_diloco.learner.loop.loss_scaling import LoopPrecision
from geo_diloco.manifest import DataSpec, LoraSpec, ModelSpec, RunManifest
from geo_diloco.models import base_weights, frozen, merging, streaming
from geo_diloco.models.builder import build_model, build_skeleton, empty_base, initial_trainable
from geo_diloco.models.export import write_model
from geo_diloco.models.frozen import Placement, Streaming
from geo_diloco.models.kernels import fast_kernels
from geo_diloco.models.pretrained import prepare_model
from geo_diloco.models.streaming import BaseStreamer, is_held, is_streamed, release_layers
from geo_diloco.node.resources import estimates
from geo_diloco.node.resources.fitting import RESERVE_BYTES
from geo_diloco.numerics.fragments import named_trainable
from geo_diloco.tools.answers.models import ChatOpener
from tests.support.devices import ACCELERATOR, DEVICES, on_device
from tests.support.families import FAMILIES, REAL_SIZES, published_model, save_published
from tests.support.model_folders import save_folder, tiny_model

TOKENS = torch.arange(48).view(4, 12)
LORA = LoraSpec(rank=2, token_ids=(5, 6))
OWN_DATA = DataSpec(own="script")


def found(folder, model, lora=LORA):
    save_published(model, folder / "published")
    spec = ModelSpec(pretrained=str(folder / "published"), lora=lora)
    return prepare_model(RunManifest(model=spec, data=OWN_DATA), folder, lambda text: None)[0].model


def deep_llama(*, tied=False):
    return tiny_model(hidden_size=64, num_hidden_layers=4, vocab_size=1100, tie_word_embeddings=tied).bfloat16()


def load(spec, folder, placement):
    """Return a model that recomputes its activations, and whose adapters all have an effect."""
    model = build_model(spec, assets=folder, placement=placement)
    generator = torch.Generator().manual_seed(0)
    for parameter in named_trainable(model).values():
        parameter.data = 0.1 * torch.randn(parameter.shape, generator=generator)
    loop.enable_activation_checkpointing(model)
    return model.to(placement.device)


def gradients(model, placement):
    batch = TOKENS.to(placement.device)
    with fast_kernels(model):
        loop.accumulate_gradients(model, batch, micro_batch=2, dtype=placement.dtype, should_stop=lambda: False)
    result = torch.cat([each.grad.flatten().cpu() for each in named_trainable(model).values()])
    model.zero_grad()
    assert result.isfinite().all() and result.any()
    return result


def streamed(placement, folder):
    return replace(placement, streaming=Streaming(folder))


@pytest.fixture
def spoiled_buffers(monkeypatch):
    """Overwrite each pinned buffer once its copy has ended, and each device tensor once nothing refers to it."""
    take = streams.BufferPool.take
    begin = streaming._LayerStream._begin
    freed = []

    def spoil(values):
        freed.append(values.fill_(255).numel())

    def begin_watched(stream, index):
        fetch = begin(stream, index)
        for storage in (each.untyped_storage() for each in fetch.targets):
            if allocation := getattr(storage, "allocation", None):  # the simulated device's
                weakref.finalize(allocation, spoil, torch.empty(0, dtype=torch.uint8).set_(allocation.host))
        return fetch

    monkeypatch.setattr(streams, "UPLOAD_BUFFER_BYTES", 4096)
    monkeypatch.setattr(streams.BufferPool, "take", lambda pool, size: take(pool, size).fill_(torch.nan))
    monkeypatch.setattr(streaming._LayerStream, "_begin", begin_watched)
    return freed


@pytest.mark.parametrize("device", DEVICES)
@pytest.mark.parametrize("tied", [False, True])
@pytest.mark.parametrize("quantize", [False, True])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_streamed_and_resident_training_give_the_same_gradients(
    tmp_path, spoiled_buffers, device, tied, quantize, dtype
):
    spec = found(tmp_path, deep_llama(tied=tied))
    placement = Placement(torch.device(device), dtype, quantize)
    expected = gradients(load(spec, tmp_path, placement), placement)
    model = load(spec, tmp_path, streamed(placement, tmp_path))
    assert torch.equal(gradients(model, placement), expected)
    with torch.inference_mode(), fast_kernels(model), loop.mixed_precision(placement.device, dtype):
        model(TOKENS.to(device))
    assert torch.equal(gradients(model, placement), expected), "after an evaluation"
    assert bool(spoiled_buffers) == (device == "simulated")


@pytest.mark.parametrize("family", ["gemma3", "gemma4", "qwen3_5", "mistral3", "qwen3_moe", "gpt_oss", "mamba2"])
def test_each_family_streams_from_its_published_files(tmp_path, monkeypatch, family):
    spec = found(tmp_path, published_model(family))
    expected = gradients(load(spec, tmp_path, Placement()), Placement())
    for form in (Streaming(tmp_path), Streaming(prefetches=False)):
        assert torch.equal(gradients(load(spec, tmp_path, Placement(streaming=form)), Placement()), expected)

    monkeypatch.setattr(base_weights, "LARGE_BASE_BYTES", 0)
    monkeypatch.setattr("geo_diloco.models.pretrained.load_pretrained", None)
    asked = RunManifest(model=ModelSpec(pretrained=spec.pretrained, lora=LORA), data=OWN_DATA)
    manifest, founders = prepare_model(asked, tmp_path / "large", lambda text: None)
    assert manifest.model == spec
    assert torch.equal(gradients(load(spec, tmp_path / "large", Placement()), Placement()), expected)
    release_layers(founders)
    layers = founders.get_base_model().get_decoder().layers if family != "mamba2" else founders.backbone.layers
    assert not any(is_held(each) for each in layers.parameters() if each.dim() > 1 and not each.requires_grad)


@pytest.mark.parametrize("device", DEVICES)
def test_layers_are_prefetched_in_both_passes_and_two_exist_at_most(tmp_path, monkeypatch, device):
    placement = Placement(torch.device(device))
    model = load(found(tmp_path, deep_llama()), tmp_path, streamed(placement, tmp_path))
    gradients(model, placement)  # the first loss also probes the model
    release_layers(model)
    begin, finish = streaming._LayerStream._begin, streaming._LayerStream._finish
    begun, alive, counts = [], weakref.WeakSet(), []

    def finish_watched(stream, fetch):
        tensors = finish(stream, fetch)
        alive.add(tensors[-1].untyped_storage())
        return tensors

    def begin_watched(stream, index):
        begun.append(index)
        counts.append(len(alive) + 1)
        return begin(stream, index)

    monkeypatch.setattr(streaming._LayerStream, "_begin", begin_watched)
    monkeypatch.setattr(streaming._LayerStream, "_finish", finish_watched)
    gradients(model, placement)
    assert begun == [0, 1, 2, 3, 2, 1, 0, 1, 2, 3, 2, 1, 0, 1], "no fetch is wasted"
    assert max(counts) == 2
    release_layers(model)
    assert not alive


@pytest.mark.parametrize("device", DEVICES)
@pytest.mark.parametrize("quantize", [False, True])
def test_a_loaded_base_can_begin_to_stream_and_leave_float16(tmp_path, device, quantize):
    spec = found(tmp_path, deep_llama().half())
    placement = Placement(torch.device(device), quantize=quantize)
    half = replace(placement, dtype=torch.float16)
    model = load(spec, tmp_path, half)
    expected = gradients(model, half)
    BaseStreamer(model, streamed(half, tmp_path)).evict_all()
    assert is_placeholder(model.get_base_model().model.layers[2].mlp.up_proj.weight)
    assert torch.equal(gradients(model, half), expected)
    precision = LoopPrecision(placement.device, torch.float16)
    precision.scale(torch.ones((), device=device))
    precision.use_float32(model)
    torch.testing.assert_close(gradients(model, placement), gradients(load(spec, tmp_path, placement), placement))


@on_device
def test_a_missing_wait_for_an_upload_would_be_noticed(tmp_path, monkeypatch):
    placement = Placement(torch.device(ACCELERATOR), streaming=Streaming(prefetches=False))  # a prefetch waits too
    model = load(found(tmp_path, deep_llama()), tmp_path, placement)
    assert model(TOKENS.to(ACCELERATOR)).logits.isfinite().all()
    monkeypatch.setattr(streams.Uploader, "wait_for", lambda *_: None)
    assert ACCELERATOR != "simulated" or not model(TOKENS.to(ACCELERATOR)).logits.isfinite().all()


def test_a_matrix_that_is_expanded_in_slices_gives_the_same_gradients(tmp_path, monkeypatch):
    spec = found(tmp_path, deep_llama())
    expected = gradients(load(spec, tmp_path, Placement()), Placement())
    monkeypatch.setattr(frozen, "EXPANDED_MAX", 700)
    torch.testing.assert_close(gradients(load(spec, tmp_path, streamed(Placement(), tmp_path)), Placement()), expected)


@pytest.mark.parametrize("family", FAMILIES)
def test_an_empty_base_has_the_buffers_that_its_constructor_computes(family):
    spec = ModelSpec(config=FAMILIES[family] | {"model_type": family})
    torch.testing.assert_close(dict(empty_base(spec).named_buffers()), dict(build_model(spec).named_buffers()))


def test_the_base_of_a_70b_model_takes_no_memory_before_it_is_loaded():
    spec = ModelSpec(config=REAL_SIZES["Llama-3.3-70B"], lora=LoraSpec(rank=1, target_modules=("k_proj",)))
    model = build_skeleton(spec, allocate=True)
    assert sum(each.untyped_storage().nbytes() for each in model.parameters()) < 4_000_000


def test_faults_of_a_streamed_base_are_explained(tmp_path):
    spec = found(tmp_path, deep_llama())
    with pytest.raises(ResourceError, match=r"can't be written to .*absent.*--run-dir"):
        load(spec, tmp_path, streamed(Placement(quantize=True), tmp_path / "absent"))
    model = load(spec, tmp_path, streamed(Placement(), tmp_path))
    with pytest.raises(ModelError, match="export --merge"):
        model.merge_and_unload()
    (tmp_path / "base").rename(tmp_path / "moved")
    with pytest.raises(ResourceError, match="files can't be read"):
        model(TOKENS)


@pytest.mark.parametrize("targets", [(), ("q_proj",)])
def test_a_merge_passes_fused_experts_through_slices(tmp_path, monkeypatch, targets):
    monkeypatch.setattr(merging, "_SLICE_ELEMENTS", 100)
    spec = found(tmp_path, published_model("qwen3_moe"), LoraSpec(rank=2, target_modules=targets))
    trained = load(spec, tmp_path, Placement()).eval()
    empty = initial_trainable(spec, assets=tmp_path)
    empty.load_state_dict(named_trainable(trained), strict=False)
    write_model(empty, RunManifest(model=spec), tmp_path / "merged", assets=tmp_path, merge=True)
    assert stored_keys(tmp_path / "merged") == stored_keys(tmp_path / "published")
    merged = AutoModelForCausalLM.from_pretrained(tmp_path / "merged")
    torch.testing.assert_close(merged(TOKENS).logits, trained(TOKENS).logits)


def stored_keys(folder):
    return load_file(folder / "model.safetensors").keys()


def test_chat_streams_a_model_that_does_not_fit(tmp_path, monkeypatch):
    save_folder(tmp_path / "model", deep_llama())
    log = Mock()

    def answer():
        model = ChatOpener("cpu", tmp_path, log).find(str(tmp_path / "model"), with_base=False).load()["model"]
        tokens = model.model.generate(TOKENS[1:2], max_new_tokens=5, do_sample=False, pad_token_id=0)
        return tokens.tolist(), is_streamed(model.model)

    expected, was_streamed = answer()
    monkeypatch.setattr(estimates, "available_memory", lambda: RESERVE_BYTES + 120_000)
    assert not was_streamed
    assert answer() == (expected, True)
    assert "each token reads its layers" in log.note.call_args.args[1]
    monkeypatch.setattr(estimates, "available_memory", lambda: RESERVE_BYTES)
    with pytest.raises(ResourceError, match="needs about"):
        answer()
