"""The estimate of a GPU's memory under FSDP and `--compile`."""

from __future__ import annotations

import gc
import itertools

import pytest
import torch
import torch.distributed as dist
from torch.profiler import ProfilerActivity, profile
from torch.testing._internal.distributed.fake_pg import FakeStore

from geo_diloco.config import PeerConfig
from geo_diloco.learner.distributed.parallel import shard_model
from geo_diloco.learner.loop import builtin as loop
from geo_diloco.manifest import DataSpec, InnerSpec, ModelSpec, RunManifest
from geo_diloco.models import loss
from geo_diloco.models.builder import build_model, run_layout
from geo_diloco.models.compiling import CompiledModel
from geo_diloco.models.kernels import fast_kernels
from geo_diloco.node.resources import estimates, fitting
from geo_diloco.node.resources.training_memory import ModelMemory, Workload
from tests.support.families import REAL_SIZES
from tests.support.tiers import weekly

pytestmark = pytest.mark.slow
H100_BYTES = 83_900_000_000
SHAPE = {"vocab_size": 4096, "hidden_size": 128, "intermediate_size": 448, "num_hidden_layers": 12}
SHAPE |= {"num_attention_heads": 4, "num_key_value_heads": 4, "head_dim": 32}


def plan_for_8b(monkeypatch, **flags):
    """Return the micro-batch and whether activations are recomputed, on two nodes of eight H100s."""
    monkeypatch.setattr(estimates, "launched_ranks", lambda **_: 16)
    monkeypatch.setenv("LOCAL_WORLD_SIZE", "8")
    monkeypatch.setattr(fitting, "has_fused_attention", lambda *_: True)
    manifest = RunManifest(
        model=ModelSpec(config=REAL_SIZES["Llama-3.1-8B"]),
        data=DataSpec(sequence_length=4096, batch_size=16),
        inner=InnerSpec(optimizer="muon"),
    )
    config = PeerConfig(parallel="fsdp", dtype="bfloat16", **flags)
    plan = fitting.choose_plan(manifest, run_layout(manifest), config, torch.device("cuda", 0), H100_BYTES)
    print(plan)
    assert plan.work.shards == 8
    return plan.work.micro_batch, plan.work.checkpointing


def test_compiling_lets_8b_take_two_sequences_without_checkpointing(monkeypatch):
    assert plan_for_8b(monkeypatch) == (1, False)
    assert plan_for_8b(monkeypatch, compile=True) == (2, False)
    assert plan_for_8b(monkeypatch, compile=True, micro_batch=2) == (2, False)


def estimate(length, **options):
    manifest = RunManifest(
        model=ModelSpec(config=SHAPE | {"model_type": "llama"}), data=DataSpec(sequence_length=length)
    )
    work = Workload(rows=4, micro_batch=4, is_half=True, on_cpu=False, **options)
    return ModelMemory(manifest, run_layout(manifest)).training_bytes(work)


def test_a_layer_that_does_not_compile_whole_gets_no_discount(monkeypatch):
    from transformers.models.llama.modeling_llama import LlamaMLP

    monkeypatch.setattr(LlamaMLP, "forward", torch.compiler.disable(LlamaMLP.forward))
    assert estimate(257, compiled=True) == estimate(257)


def test_the_estimate_leaves_no_graphs_that_count_against_the_real_layers():
    from torch._dynamo.eval_frame import _debug_get_cache_entry_list
    from transformers.models.llama.modeling_llama import LlamaDecoderLayer

    assert estimate(258, compiled=True) < estimate(258)
    assert not _debug_get_cache_entry_list(LlamaDecoderLayer.forward)


@pytest.fixture
def eight_ranks():
    """FSDP allocates as it does on eight ranks, and its collectives do nothing."""
    dist.init_process_group("fake", store=FakeStore(), rank=0, world_size=8)
    yield
    dist.destroy_process_group()
    torch.compiler.reset()


def allocated_peak(model, batch, micro_batch):
    """Return the most that the CPU's allocator adds during a step's passes."""

    def step():
        with fast_kernels(model):
            options = {"micro_batch": micro_batch, "dtype": torch.bfloat16, "should_stop": lambda: False}
            loop.accumulate_gradients(model, batch, **options)
        model.zero_grad()

    step()
    gc.collect()
    with profile(activities=[ProfilerActivity.CPU], profile_memory=True) as recording:
        step()
    events = sorted(recording.profiler.kineto_results.events(), key=lambda each: each.start_ns())
    return max(itertools.accumulate(each.nbytes() for each in events if each.name() == "[memory]"))


@pytest.mark.usefixtures("eight_ranks")
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize(
    "case", ["llama fsdp", *weekly("llama fsdp compile", "llama compile", "qwen3 fsdp compile", "gemma2 fsdp compile")]
)
def test_the_estimate_covers_the_peak_of_fsdp_and_inductor(monkeypatch, case):
    family, *options = case.split()
    monkeypatch.setattr(loss, "CPU_LOGITS_MAX", 1 << 18)  # in proportion to the model
    monkeypatch.setattr(loss, "DEVICE_LOGITS_MAX", 1 << 18)
    manifest = RunManifest(model=ModelSpec(config=SHAPE | {"model_type": family}), data=DataSpec(sequence_length=128))
    model = build_model(manifest.model)
    is_sharded = "fsdp" in options
    if is_sharded:
        shard_model(model, torch.device("cpu"), torch.bfloat16)
    placement = {"on_cpu": False, "ranks": 8 if is_sharded else 1, "is_sharded": is_sharded}
    work = Workload(rows=8, micro_batch=4, is_half=True, compiled="compile" in options, **placement)
    memory = ModelMemory(manifest, run_layout(manifest))
    needed = memory.training_bytes(work)
    if work.compiled:
        CompiledModel(model, halves_states=True)
    peak = memory.state_bytes(work) + allocated_peak(model, torch.randint(4096, (8, 128)), work.micro_batch)
    print(f"{case}: estimate / peak: {needed / peak:.3f}")
    assert 0.98 <= needed / peak <= 1.2
