"""The built-in loop's step does no needless work, and computes what the plain model does."""

from __future__ import annotations

import copy
from contextlib import nullcontext

import numpy as np
import pytest
import torch
from torch.utils._python_dispatch import TorchDispatchMode

from geo_diloco.data.chat.packing import START, TRAINED
from geo_diloco.learner.evaluation.heldout import heldout_loss
from geo_diloco.learner.loop import builtin as loop
from geo_diloco.learner.state import muon
from geo_diloco.manifest import InnerSpec, LoraSpec
from geo_diloco.models import attention, kernels
from geo_diloco.models.lora import add_adapters
from tests.support.devices import ACCELERATOR, on_device
from tests.support.families import FAMILIES, published_model
from tests.support.model_folders import tiny_model
from tests.support.packed_batches import packed
from tests.support.training.hooked_peer import HookedPeer

CPU = torch.device("cpu")
META = torch.device("meta")
SHAPES = ((4, 8), (2, 8), (2, 8))


class Calls(TorchDispatchMode):
    """Records the arguments of the operators whose name contains `part`."""

    def __init__(self, part):
        self.part = part
        self.seen = []

    def __torch_dispatch__(self, operator, types, args=(), kwargs=None):
        if self.part in operator.name():
            self.seen.append(args)
        return operator(*args, **kwargs or {})


def chats(*lengths, together=True, length=24):
    tokens = np.random.default_rng(0)
    examples = [np.array([5 | START, *tokens.integers(3, 30, each - 1) | TRAINED], np.uint32) for each in lengths]
    return packed(examples, together, length=length)


def gradients(model, batch, dtype=torch.float32):
    model.zero_grad()
    loop.accumulate_gradients(model, batch, micro_batch=0, dtype=dtype, should_stop=lambda: False)
    return torch.cat([each.grad.flatten() for each in model.parameters() if each.grad is not None])


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("family", [name for name in FAMILIES if name != "mamba2"])
def test_fast_kernels_give_the_gradients_of_the_plain_model(family):
    """The longest example exceeds the sliding window of the families that have one."""
    model = published_model(family).float().train()
    batches = [chats(14, 3, 6, 7, 9), chats(14, 3, together=False)]
    plain = [gradients(model, batch) for batch in batches]
    with kernels.fast_kernels(model):
        torch.testing.assert_close([gradients(model, batch) for batch in batches], plain, atol=1e-5, rtol=1e-3)


@pytest.mark.parametrize("recomputes", [False, True])
def test_packed_rows_compute_no_scores_between_examples(recomputes):
    model = tiny_model()
    other = copy.deepcopy(model)
    if recomputes:
        loop.enable_activation_checkpointing(model)
    with kernels.fast_kernels(model):
        for each, lengths in ((model, [4, 6, 14]), (other, [24])):
            with Calls("attention_for_cpu_backward") as calls:
                gradients(each, chats(14, 4, 6))
            assert sorted(args[0].shape[2] for args in calls.seen) == lengths


@pytest.mark.parametrize("kernel", [attention._flash, attention._memory_efficient])
def test_torch_still_takes_the_calls_of_the_gpu_kernels(kernel):
    inputs = [torch.empty(12, *shape, device=META, dtype=torch.float16, requires_grad=True) for shape in SHAPES]
    output = kernel(*inputs, attention.ExampleBounds.of([5, 7], META), 0.1)
    assert output.shape == (12, 4, 8)
    assert output.requires_grad


def leaking_kernel(query, key, value, examples, scale):
    return attention._each_example(query, key, value, attention.ExampleBounds.of([len(query)], CPU), scale)


def test_the_probe_accepts_rounding_and_refuses_a_kernel_that_mixes_examples():
    with torch.inference_mode():
        attention._check_kernel(attention._each_example, CPU, torch.bfloat16, SHAPES)
    with pytest.raises(ArithmeticError):
        attention._check_kernel(leaking_kernel, CPU, torch.bfloat16, SHAPES)


@on_device
@pytest.mark.parametrize("works", [True, False])
def test_a_card_takes_its_kernel_if_that_is_right_and_otherwise_warns(monkeypatch, request, works):
    monkeypatch.setattr(attention, "has_fused_attention", lambda *_: True)
    monkeypatch.setattr(attention, "_flash", leaking_kernel)
    monkeypatch.setattr(attention, "_memory_efficient", attention._each_example if works else leaking_kernel)
    attention.packed_kernel.cache_clear()
    request.addfinalizer(attention.packed_kernel.cache_clear)
    model = tiny_model().to(ACCELERATOR)
    loop.enable_activation_checkpointing(model)
    batch = chats(14, 4, 6).to(torch.device(ACCELERATOR))
    plain = gradients(model, batch)
    with kernels.fast_kernels(model), nullcontext() if works else pytest.warns(UserWarning, match="dense attention"):
        torch.testing.assert_close(gradients(model, batch).cpu(), plain.cpu())


@pytest.mark.parametrize("takes_groups", [True, False])
def test_grouped_heads_are_repeated_where_no_fused_kernel_takes_them(monkeypatch, takes_groups):
    monkeypatch.setattr(attention, "_takes_grouped_heads", lambda *_: takes_groups)
    model = tiny_model(num_key_value_heads=1)
    with kernels.fast_kernels(model), Calls("attention_for_cpu") as calls:
        loop.training_loss(model, torch.arange(32).view(2, 16))
    [(query, key, *_)] = calls.seen
    assert key.shape[1] == (1 if takes_groups else query.shape[1])


@pytest.mark.filterwarnings("ignore:Full backward hook")
def test_the_loop_uses_the_fast_kernels():
    peer = HookedPeer()
    peer.data = lambda: [chats(7, 4, length=11)]
    with Calls("attention_for_cpu_backward") as calls:
        loop.train(peer)
    assert {args[0].shape[2] for args in calls.seen} == {4, 7}


def test_adapters_do_not_copy_their_inputs():
    model = add_adapters(tiny_model().bfloat16(), LoraSpec(rank=2))
    counts = []
    for context in (nullcontext(), kernels.fast_kernels(model)):
        with context, loop.mixed_precision(CPU, torch.bfloat16), Calls("_to_copy") as calls:
            loop.training_loss(model, torch.arange(32).view(2, 16))
        counts.append(len(calls.seen))
    assert counts[0] - counts[1] == 2 * 7, "each of seven adapters cast to float32 and back"


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize(
    ("family", "lora"),
    [
        ("llama", LoraSpec(rank=2, token_ids=(5, 7))),
        ("qwen3_moe", LoraSpec(rank=2, token_ids=(5, 7))),
        ("qwen3", LoraSpec(rank=2, target_modules=("embed_tokens", "lm_head"))),
    ],
    ids=["tied token rows", "experts and untied token rows", "embedding"],
)
def test_every_kind_of_adapter_trains_and_evaluates_with_fast_kernels(family, lora):
    model = add_adapters(published_model(family).float(), lora)
    plain, before = gradients(model, chats(24)), heldout_loss(model, [chats(24)])
    with kernels.fast_kernels(model):
        torch.testing.assert_close(gradients(model, chats(24)), plain)
        assert torch.cosine_similarity(gradients(model, chats(24), torch.bfloat16), plain, dim=0) > 0.99
        with loop.mixed_precision(CPU, torch.bfloat16):
            assert heldout_loss(model, [chats(24)]) == pytest.approx(before, rel=0.01)
    assert all(vars(each).get("cast_input_dtype_enabled", True) for each in model.modules())


def test_experts_multiply_in_the_precision_of_the_step():
    model = published_model("qwen3_moe").float()
    exact = gradients(model, chats(24))
    with kernels.fast_kernels(model), Calls("grouped_mm") as calls:
        found = gradients(model, chats(24), torch.bfloat16)
    assert {args[1].dtype for args in calls.seen} == {torch.bfloat16}
    assert torch.cosine_similarity(found, exact, dim=0) > 0.99
    assert model.model.layers[0].mlp.experts.down_proj.dtype == torch.float32


def test_an_accelerator_sees_few_lengths():
    batches = [chats(count, together=False, length=200) for count in range(2, 200, 7)]
    assert {batch.to(META).inputs()["input_ids"].shape[1] for batch in batches} == {64, 128, 192, 200}
    assert batches[1].to(CPU).inputs()["input_ids"].shape[1] == 9


@on_device
def test_muon_iterates_in_float16_on_a_card_without_bfloat16(monkeypatch):
    monkeypatch.setattr(muon, "has_native_bfloat16", lambda device: False)
    gradient = 1e-9 * torch.randn(48, 96, generator=torch.Generator().manual_seed(0))  # below float16's range
    results = []
    for device in ("cpu", ACCELERATOR):
        weight = torch.zeros(48, 96, device=device, requires_grad=True)
        weight.grad = gradient.to(device)
        with Calls("baddbmm") as calls:
            muon.make_muon([weight], InnerSpec()).step()
        results.append(weight.detach().cpu().flatten())
    assert {args[0].dtype for args in calls.seen} == {torch.float16}
    assert torch.cosine_similarity(*results, dim=0) > 0.999


def test_transformers_still_has_the_switch_for_reference_kernels_and_its_loss_is_reported(monkeypatch):
    monkeypatch.delattr("transformers.integrations.hub_kernels.is_torchdynamo_exporting")
    with pytest.warns(UserWarning, match="GPU kernels on the CPU"):
        kernels._extend_kernel_choice.__wrapped__()
