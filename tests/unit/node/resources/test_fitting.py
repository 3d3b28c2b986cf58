"""The settings that `join` chooses for a device, and the estimates behind them."""

from __future__ import annotations

import gc
import weakref
from concurrent.futures import Future
from dataclasses import replace
from functools import cache
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import torch
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from geo_diloco.cli import plan_text
from geo_diloco.common.observability import EventLog, size_text
from geo_diloco.config import PeerConfig
from geo_diloco.devices.accelerators import device_module
from geo_diloco.errors import ConfigError, ResourceError
from geo_diloco.learner.loop import builtin as loop
from geo_diloco.learner.loop import host_masters
from geo_diloco.manifest import Asset, DataSpec, InnerSpec, LoraSpec, ModelSpec, RunManifest, StopSpec, SyncSpec
from geo_diloco.models import activations, loss, streaming
from geo_diloco.models.builder import base_layout, build_model, build_skeleton, run_layout
from geo_diloco.models.frozen import Placement, Streaming, expand_on_use, place_
from geo_diloco.models.kernels import fast_kernels
from geo_diloco.models.lora import base_name
from geo_diloco.models.pretrained import prepare_model
from geo_diloco.node.control import volunteer
from geo_diloco.node.machine import hardware
from geo_diloco.node.resources import estimates as resources
from geo_diloco.node.resources import fitting
from geo_diloco.node.resources.fitting import choose_plan, fit_learner
from geo_diloco.node.resources.preflight import check_assets, checked_layout
from geo_diloco.node.resources.training_memory import HEAP_OVERHEAD, ModelMemory, Workload
from geo_diloco.planning.recipes.recipe import choose_settings
from geo_diloco.tools.doctor import capacity
from geo_diloco.tools.doctor.report import passed
from tests.support.devices import ACCELERATOR, on_device
from tests.support.families import REAL_SIZES
from tests.support.training.shapes_only import ShapesOnly

GPU, GB = torch.device("cuda", 0), 10**9
CONTEXT_BYTES = 500_000_000
"""What the driver and a CUDA context take of a card."""


@pytest.fixture
def card(monkeypatch):
    """Stands for a card with `card.free` bytes."""
    monkeypatch.setattr(hardware, "has_native_bfloat16", lambda device: device == GPU and card.has_bfloat16)
    monkeypatch.setattr(fitting, "pick_device", lambda wanted: GPU)
    monkeypatch.setattr(fitting, "free_memory", lambda device: card.free)
    card = type("Card", (), {"free": 80 * GB, "has_bfloat16": True})
    return card


@cache
def recipe(name, lora=False, layers=None):
    """Return the manifest that `init --device cuda` writes for a large corpus, and its layout."""
    config = REAL_SIZES[name] | ({"num_hidden_layers": layers} if layers else {})
    spec = ModelSpec(config=config, pretrained="owner/name", lora=LoraSpec() if lora else None)
    manifest = choose_settings(RunManifest(model=spec), sum(base_layout(spec).num_elements), 10**10, on_gpu=True)
    return manifest, run_layout(manifest)


def chosen(run, **flags):
    return tuple(fit_learner(*run, PeerConfig(**flags)).settings().values())


def test_fsdp_shards_over_as_few_nodes_as_hold_the_model(card, monkeypatch):
    monkeypatch.setattr(resources, "launched_ranks", lambda **_: 8)
    monkeypatch.setenv("LOCAL_WORLD_SIZE", "2")
    run = recipe("Llama-3.2-1B", lora=True, layers=4)
    assert fit_learner(*run, PeerConfig(parallel="ddp")).work.replicas == 1
    assert "4 copies of the model, each on 2 rank(s)" in str(fit_learner(*run, PeerConfig(parallel="fsdp")))
    shards = []
    with pytest.raises(ResourceError):
        for card.free in range(8 * GB, 0, -GB // 10):
            shards.append(fit_learner(*run, PeerConfig(parallel="fsdp")).work.shards)
    assert shards == sorted(shards)
    assert set(shards) == {2, 4, 8}


def test_the_micro_batch_shrinks_first_then_activations_are_recomputed_then_the_base_is_quantized_and_streamed(card):
    run, seen = recipe("Llama-3.2-1B", lora=True, layers=4), []
    streamed = []
    with pytest.raises(
        ResourceError,
        match=r"--micro-batch 1 --activation-checkpointing --quantize-base and a streamed base.*a device with",
    ):
        for card.free in range(8 * GB, 0, -GB // 10):
            seen.append(chosen(run))
            streamed.append(fit_learner(*run, PeerConfig()).work.streamed)
    assert streamed == sorted(streamed) and streamed[-1]
    assert seen[0] == ("bfloat16", 8, False, False) and seen[-1] == ("bfloat16", 1, True, True)
    plain = [(checkpointing, -size) for _, size, checkpointing, quantized in seen if not quantized]
    assert plain == sorted(plain) and {(False, -4), (False, -1), (True, -1)} <= set(plain)
    assert [each[3] for each in seen] == sorted(each[3] for each in seen)


def test_flags_override_each_choice_and_a_refusal_names_flags_that_work(card):
    run = recipe("Llama-3.2-1B", lora=True, layers=4)
    flags = {"dtype": "float32", "micro_batch": 3, "activation_checkpointing": True, "quantize_base": True}
    assert chosen(run, **flags) == tuple(flags.values())
    card.free = 3 * GB
    with pytest.raises(ResourceError, match=f"it fits with {fit_learner(*run, PeerConfig()).flags()},"):
        chosen(run, micro_batch=0, activation_checkpointing=False)
    assert chosen(run, micro_batch=0, activation_checkpointing=False, resource_check=False)[1:3] == (8, False)


def test_a_run_that_cannot_fit_names_what_would(card, monkeypatch):
    run, card.free = recipe("Llama-3.2-1B", layers=4), 8 * GB
    monkeypatch.setattr(resources, "available_memory", lambda: 6 * GB)
    with pytest.raises(
        ResourceError, match=r"use a device with over (9|10)\.\d+ GB free, use --parallel fsdp on \d ranks.*--lora"
    ):
        chosen(run)
    with pytest.raises(ConfigError, match="trains all weights"):
        chosen(run, quantize_base=True)


def test_four_bits_are_not_chosen_without_bitsandbytes(card, monkeypatch):
    run = recipe("Llama-3.2-1B", lora=True, layers=4)
    card.free = choose_plan(*run, PeerConfig(), GPU, 0).needed_bytes + fitting.RESERVE_BYTES
    assert fit_learner(*run, PeerConfig()).work.quantized
    monkeypatch.setattr("geo_diloco.models.frozen.find_spec", lambda name: None)
    assert not fit_learner(*run, PeerConfig(resource_check=False)).work.quantized
    with pytest.raises(ResourceError, match="pip install bitsandbytes"):
        chosen(run)


def test_a_base_that_would_take_all_free_memory_is_quantized(card):
    run = recipe("Llama-3.2-1B", lora=True, layers=4)
    least = Workload(rows=8, micro_batch=1, is_half=True, checkpointing=True, on_cpu=False)
    card.free = ModelMemory(*run).training_bytes(least) + 4 * GB // 10
    plan = fit_learner(*run, PeerConfig())
    assert plan.work.quantized
    assert plan.needed_bytes + GB // 2 <= card.free


@pytest.mark.parametrize(
    ("lora", "flags", "forms"),
    [
        (True, {}, [(True, False), (True, True)]),
        (True, {"quantize_base": False}, [(False, True)]),
        (True, {"activation_checkpointing": False}, [(True, False)]),
        (False, {}, []),
    ],
)
def test_four_bits_and_streaming_follow_allocation_failures_unless_ruled_out(card, lora, flags, forms):
    run = recipe("Llama-3.2-1B", lora=lora, layers=4)
    work = Workload(rows=1, micro_batch=1)
    seen = []
    card.free = 0
    while plan := fitting.smaller_plan(*run, PeerConfig(**flags), work):
        work = plan.work
        seen.append((work.quantized, work.streamed))
    assert seen == forms


def test_a_plan_says_where_the_layers_come_from_and_what_that_costs(card, monkeypatch):
    run = recipe("Llama-3.1-8B", lora=True)
    card.free = 4 * GB
    monkeypatch.setattr(resources, "available_memory", lambda: 16 * GB)
    plan = fit_learner(*run, PeerConfig())
    assert str(plan).endswith("(3.93 GB) are streamed from main memory, which should cost little time")
    assert plan.work.micro_batch >= plan.stream.hiding_rows == 1
    assert plan.scratch_bytes >= plan.stream.streamed_bytes
    monkeypatch.setattr(resources, "available_memory", lambda: 3 * GB)
    plan = fit_learner(*run, PeerConfig(micro_batch=1))
    assert str(plan).endswith("from disk, since main memory is too small, which should cost a factor of 2.7 in speed")
    assert plan.stream.hiding_rows == 3


@pytest.mark.slow
def test_a_small_server_can_own_a_70b_run(monkeypatch, tmp_path):
    manifest, layout = recipe("Llama-3.3-70B", lora=True)
    monkeypatch.setattr(resources, "is_on_ram_disk", lambda folder: False)
    monkeypatch.setattr(resources, "disk_space", lambda folder: 200 * GB)
    manifest = replace(manifest, assets=(Asset(name="base/model.safetensors", digest="0" * 64, size=141 * GB),))
    for gigabytes, can_run in ((4, True), (2, False)):
        config = PeerConfig(max_memory=gigabytes * GB)
        assert check_assets(manifest, config) == layout
        resources.check_resources(manifest, layout, "syncer", config, tmp_path)
        assert resources.can_run_model(manifest, layout, config) == can_run
    with pytest.raises(ResourceError, match="base/ is too large"):
        check_assets(replace(manifest, assets=(replace(manifest.assets[0], size=1000 * GB),)), config)


def test_a_card_without_fused_attention_needs_room_for_the_scores(card, monkeypatch):
    run = recipe("Llama-3.2-1B", lora=True, layers=4)
    fused = fit_learner(*run, PeerConfig(micro_batch=1))
    monkeypatch.setattr(fitting, "has_fused_attention", lambda *_: False)
    scores = 4 * 32 * run[0].data.sequence_length ** 2
    assert fit_learner(*run, PeerConfig(micro_batch=1)).needed_bytes >= fused.needed_bytes + 4 * scores


def test_pinned_buffers_count_at_their_rounded_size(monkeypatch):
    run = recipe("Llama-3.2-1B", layers=4)
    monkeypatch.setattr(resources, "accelerator_type", lambda: "cuda")
    unpinned = resources.host_bytes(*run, "learner", PeerConfig(device="cpu"))
    assert resources.host_bytes(*run, "learner", PeerConfig()) > unpinned


def test_unified_memory_is_one_pool(card, monkeypatch):
    run = recipe("Llama-3.2-1B", layers=4)
    copies = resources.host_bytes(*run, "learner", PeerConfig())
    monkeypatch.setattr(fitting, "pick_device", lambda wanted: torch.device("mps"))
    monkeypatch.setattr(resources, "available_memory", lambda: copies + 20 * GB)
    assert fit_learner(*run, PeerConfig()).free_bytes == 20 * GB - fitting.RESERVE_BYTES
    with pytest.raises(ResourceError, match="pass a --max-memory above"):
        chosen(run, max_memory=copies + 2 * GB)
    card.free = 8 * GB
    with pytest.raises(ResourceError, match=r"use a device with over \S+ GB free, ask the owner"):
        chosen(run)


def test_a_script_shares_unified_memory_with_the_host_copies(monkeypatch):
    run = recipe("Llama-3.2-1B", layers=4)
    copies = resources.host_bytes(*run, "learner", PeerConfig())
    parameter = Mock(device=torch.device("mps"), nbytes=GB, numel=lambda: GB // 4, element_size=lambda: 4)
    monkeypatch.setattr(resources, "local_part", lambda tensor: tensor)
    monkeypatch.setattr(resources, "free_memory", lambda device: 80 * GB)
    monkeypatch.setattr(resources, "available_memory", lambda: copies + GB // 2)
    with pytest.raises(ResourceError, match="memory on mps for its gradients"):
        resources.check_script(*run, PeerConfig(), Mock(parameters=lambda: iter([parameter])))


def test_precision_follows_the_device(card):
    gemma = ModelSpec(config={"model_type": "gemma3_text"})
    assert hardware.pick_dtype("auto", torch.device("cpu")) == torch.float32
    assert hardware.pick_dtype("auto", GPU) == hardware.pick_dtype("auto", GPU, gemma) == torch.bfloat16
    card.has_bfloat16 = False
    assert (hardware.pick_dtype("auto", GPU), hardware.pick_dtype("auto", GPU, gemma)) == (torch.float16, torch.float32)


def test_a_lora_base_need_not_fit_the_host_in_float32(monkeypatch):
    manifest, layout = recipe("Llama-3.2-1B", lora=True, layers=4)
    monkeypatch.setattr("geo_diloco.node.resources.preflight.available_memory", lambda: 3 * GB // 2)
    assert checked_layout(manifest, PeerConfig()) == layout
    with pytest.raises(ResourceError):
        checked_layout(manifest, PeerConfig(), compact=False)


def test_a_volunteer_is_warned_when_a_pause_cannot_free_the_gpu(card, tmp_path):
    run, config = recipe("Llama-3.2-1B", layers=4), PeerConfig(max_memory=6 * GB)
    resources.check_limits(*run, "learner", config)
    work = fit_learner(*run, config).work
    assert "a pause will not free" in resources.pause_warning(*run, config, work)
    assert resources.pause_warning(*run, PeerConfig(max_memory=60 * GB), work) is None


@pytest.mark.parametrize(
    ("ranks", "steps", "batches"), [(16, 10**6, 16), (16, 0, 16), (8, 1200, 4), (8, 100, 1), (16, 100, 2), (64, 0, 32)]
)
def test_a_site_takes_a_batch_for_each_gpu_if_the_run_is_long_enough(ranks, steps, batches):
    data = DataSpec(sequence_length=1024, batch_size=8)
    manifest = RunManifest(data=data, sync=SyncSpec(interval_steps=25), stop=StopSpec(tokens=steps * 8192))
    assert resources.batches_per_step(manifest, ranks, scaled=True) == batches
    assert resources.batches_per_step(manifest, ranks, scaled=False) == -(-ranks // 8)


class LiveBytes(TorchDispatchMode):
    """Tracks the peak size of the storages that exist at once."""

    def __init__(self, tensors):
        super().__init__()
        self.storages, self.now, self.peak = weakref.WeakSet(), 0, 0
        self._add(tensors)

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        result = func(*args, **kwargs or {})
        self._add([result] if isinstance(result, torch.Tensor) else tree_leaves(result))
        return result

    def _add(self, values):
        for storage in (each.untyped_storage() for each in values if isinstance(each, torch.Tensor)):
            if storage not in self.storages:
                self.storages.add(storage)
                self.now += storage.nbytes()
                weakref.finalize(storage, self._free, storage.nbytes())
        self.peak = max(self.peak, self.now)

    def _free(self, size):
        self.now -= size


def at_once(function, *arguments):
    future = Future()
    future.set_result(function(*arguments))
    return future


@pytest.fixture
def fake_streams(monkeypatch):
    """Make a fetch allocate its layer in the calling thread, where it is counted, and leave embeddings to the host."""

    def spill(tensor):
        shape, dtype = tensor.shape, tensor.dtype
        make = lambda: torch.empty(shape, dtype=dtype)  # noqa: E731
        return SimpleNamespace(on_meta=make, map=make)

    monkeypatch.setattr(streaming, "ThreadPoolExecutor", lambda *_, **__: SimpleNamespace(submit=at_once))
    monkeypatch.setattr(streaming, "SpillFile", lambda folder: SimpleNamespace(add=spill))
    monkeypatch.setattr(streaming, "_CPU", None)
    for name in ("read_ahead", "_look_up_on_host"):
        monkeypatch.setattr(streaming, name, lambda _: None)


def fake_peak(manifest, work):
    """Run two micro-batches and the optimizer's state through the real loop code, without computing."""
    model = build_skeleton(manifest.model)
    head, placement = model.get_output_embeddings(), Placement(dtype=torch.bfloat16, quantize=work.quantized)
    loss._rules[model] = {(True, (("use_cache", False),)): loss._OutputRule(1.0, None, 0.0)}  # the probe needs values
    with ShapesOnly():
        fakes = {each: torch.nn.Parameter(torch.empty(each.shape), each.requires_grad) for each in model.parameters()}
        for prefix, module in model.named_modules():
            module._buffers.update({name: torch.empty(each.shape) for name, each in module._buffers.items()})
            for name, each in list(module.named_parameters(recurse=False)):
                fake = module._parameters[name] = fakes[each]
                if not fake.requires_grad:
                    own = replace(placement, quantize=False) if module is head else placement
                    place_(module, base_name(f"{prefix}.{name}"), fake, fake.detach(), own)
        expand_on_use(model, torch.bfloat16)
        if work.streamed:
            streaming.BaseStreamer(model, replace(placement, streaming=Streaming("unused"))).evict_all()
        if work.checkpointing:
            loop.enable_activation_checkpointing(model)
        moments = [torch.empty(2, *each.shape) for each in model.parameters() if each.requires_grad]
        batch = torch.zeros((min(work.rows, 2 * work.micro_batch), manifest.data.sequence_length), dtype=torch.int64)
        with fast_kernels(model), LiveBytes([*model.parameters(), *moments]) as live:
            options = {"micro_batch": work.micro_batch, "dtype": torch.bfloat16, "should_stop": lambda: False}
            loop.accumulate_gradients(model, batch, **options)
    return live.peak


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:The given buffer is not writable")
@pytest.mark.parametrize(
    ("name", "lora", "gigabytes", "quantized"),
    [
        ("SmolLM2-135M", False, 6, False),
        ("Qwen3-0.6B", False, 16, False),
        ("Llama-3.2-1B", False, 24, False),
        ("Llama-3.2-3B", True, 12, False),
        ("Llama-3.1-8B", True, 24, False),
        ("Llama-3.1-8B", True, 12, True),
        ("Llama-3.1-8B", True, 4, True),
        ("Qwen3-32B", True, 8, True),
        ("Llama-3.3-70B", True, 12, True),
    ],
)
def test_real_sizes_fit_ordinary_cards_without_flags(card, fake_streams, monkeypatch, name, lora, gigabytes, quantized):
    manifest, layout = recipe(name, lora)
    card.free = gigabytes * GB - CONTEXT_BYTES
    plan = fit_learner(manifest, layout, PeerConfig())
    monkeypatch.setattr(loss, "CPU_LOGITS_MAX", loss.DEVICE_LOGITS_MAX)
    for family in ("llama", "qwen3"):  # transformers needs values to see that it can do without a mask
        monkeypatch.setattr(f"transformers.models.{family}.modeling_{family}.create_causal_mask", lambda **_: None)
    peak = fake_peak(manifest, plan.work)
    print(f"{name} on {gigabytes} GB: {plan}; counted {peak / GB:.2f} GB")
    host = resources.LIBRARY_BYTES + resources.host_bytes(manifest, layout, "learner", PeerConfig())
    print(f"main memory: {host / GB:.2f} GB")
    assert plan.work.quantized == quantized and peak + GB // 2 <= card.free
    assert 0.95 <= plan.needed_bytes / peak <= 1.25


@cache
def billion(optimizer):
    """Return a public run from scratch of 1.03 billion parameters, whose served corpus has 400 billion tokens."""
    sizes = {"vocab_size": 32000, "intermediate_size": 5632, "num_hidden_layers": 22, "num_key_value_heads": 4}
    manifest = RunManifest(
        model=ModelSpec(config=REAL_SIZES["Llama-3.2-1B"] | sizes),
        data=DataSpec(sequence_length=2048, batch_size=16),
        inner=InnerSpec(optimizer=optimizer),
        sync=SyncSpec(interval_steps=96, num_fragments=24),
        assets=(Asset(name="data/index.json.zst", digest="0" * 64, size=69_000_000),),
    )
    return manifest, run_layout(manifest)


@pytest.fixture
def gaming_pc(card, monkeypatch, tmp_path):
    """Return a function that gives the settings of `--volunteer` on a card of 8 GB, with 25 GB of free disk."""

    def settings(memory_gb=32):
        monkeypatch.setattr(volunteer, "total_memory", lambda: memory_gb * GB)
        monkeypatch.setattr(resources, "available_memory", lambda: (memory_gb - 5) * GB)
        return volunteer.apply_volunteer(PeerConfig(volunteer=True), tmp_path, EventLog(), has_card=True)

    card.free = 8 * GB - CONTEXT_BYTES - GB  # for the desktop
    monkeypatch.setattr(resources, "accelerator_type", lambda: "cuda")
    monkeypatch.setattr(volunteer, "lower_priority", lambda: True)
    for module in (volunteer, resources):
        monkeypatch.setattr(module, "disk_space", lambda folder: 25 * GB)
    return settings


def fake_host_masters_peak(manifest, work):
    """Like `fake_peak`, with the optimizer's step. What exists after a first step, except the model, is the host's."""
    model = build_skeleton(manifest.model)
    loss._rules[model] = {(True, (("use_cache", False),)): loss._OutputRule(1.0, None, 0.0)}
    matrices = host_masters.hidden_matrices(model)
    with ShapesOnly():
        fakes = {each: torch.nn.Parameter(torch.empty(each.shape)) for each in model.parameters()}
        for module in model.modules():
            module._buffers.update({name: torch.empty(each.shape) for name, each in module._buffers.items()})
            module._parameters.update({name: fakes[each] for name, each in module.named_parameters(recurse=False)})
        with pytest.MonkeyPatch.context() as patch:  # all fake tensors have one address, and so look tied
            for module in (host_masters, loop):
                patch.setattr(module, "hidden_matrices", lambda _: [fakes[each] for each in matrices])
            masters = host_masters.leave_masters_on_host(model, torch.device("cpu"), torch.bfloat16)
            optimizer = host_masters.HostOptimizer(loop.make_optimizer(model, manifest.inner), masters)
        if work.checkpointing:
            loop.enable_activation_checkpointing(model)
        batch = torch.zeros((2 * work.micro_batch, manifest.data.sequence_length), dtype=torch.int64)

        def step():
            options = {"micro_batch": work.micro_batch, "dtype": torch.bfloat16, "should_stop": lambda: False}
            with fast_kernels(model):
                loop.accumulate_gradients(model, batch, **options)
            optimizer.step()

        step()
        state = [each for values in optimizer.state.values() for each in values.values()]
        buffers = [buffer for buffer, _ in optimizer.gradients._buffers._free]
        host = LiveBytes([*masters.values(), *(each.grad for each in masters.values()), *state, *buffers])
        live = LiveBytes(list(model.parameters()))
        live.storages |= host.storages
        with live:
            step()
        return live.peak, host.now


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:The given buffer is not writable")
@pytest.mark.parametrize("optimizer", ["muon", "adamw"])
def test_a_billion_parameters_train_on_a_gaming_pc(card, gaming_pc, monkeypatch, tmp_path, optimizer):
    manifest, layout = run = billion(optimizer)
    config = gaming_pc()
    plan = fit_learner(*run, config)
    checkpoints = resources.fit_checkpoints(*run, config, tmp_path)
    resources.check_resources(*run, "learner", config, tmp_path, checkpoints=checkpoints)
    monkeypatch.setattr(loss, "CPU_LOGITS_MAX", loss.DEVICE_LOGITS_MAX)
    monkeypatch.setattr("transformers.models.llama.modeling_llama.create_causal_mask", lambda **_: None)
    monkeypatch.setattr("geo_diloco.learner.state.muon.has_native_bfloat16", lambda device: True)
    monkeypatch.setattr(host_masters, "ThreadPoolExecutor", lambda *_, **__: SimpleNamespace(submit=at_once))
    peak, host = fake_host_masters_peak(manifest, plan.work)
    disk = resources.disk_bytes(manifest, layout, "learner", config, checkpoints)
    print(f"{plan}; counted {peak / GB:.2f} GB on the card and {host / GB:.2f} GB beside it; disk {disk / GB:.2f} GB")
    assert sum(layout.num_elements) == 1_034_512_384
    assert plan.work.host_masters and peak + GB // 2 <= card.free
    assert 0.95 <= plan.needed_bytes / peak <= 1.25
    assert ModelMemory(*run).host_masters_bytes() == pytest.approx(host, rel=0.01)


@pytest.mark.slow
def test_the_masters_leave_the_card_only_if_nothing_else_fits(card, gaming_pc):
    run, config = billion("muon"), gaming_pc()
    least = choose_plan(*run, config, GPU, 0).needed_bytes + fitting.RESERVE_BYTES
    card.free = least
    assert not fit_learner(*run, config).work.host_masters
    card.free = least - 1
    assert "they stay in main memory" in str(fit_learner(*run, config))
    with pytest.raises(ResourceError, match=r"available; use a device with over"):
        fit_learner(*run, config, is_built_in=False)
    with pytest.raises(ResourceError, match=r"in main memory, pass a --max-memory above 2\d"):
        fit_learner(*run, PeerConfig(max_memory=10 * GB))
    with pytest.raises(ResourceError, match=r"in main memory, have 2\d\S* GB of it free instead of 11"):
        fit_learner(*run, gaming_pc(memory_gb=16))
    card.free = 2 * GB
    with pytest.raises(ResourceError, match=r"in main memory, have \S+ GB free on the device and 2"):
        fit_learner(*run, config)


@pytest.mark.slow
def test_doctor_and_init_state_the_needs_that_join_acts_on(gaming_pc, monkeypatch, tmp_path):
    manifest, _ = run = billion("muon")
    config = gaming_pc()
    plan = fit_learner(*run, config)
    memory = size_text(plan.host_masters.memory_bytes)
    disk = size_text(resources.disk_bytes(*run, "learner", config, resources.fit_checkpoints(*run, config, tmp_path)))
    monkeypatch.setattr(capacity, "likely_device", lambda wanted: GPU)
    monkeypatch.setattr(capacity, "_check_accelerator", lambda config: passed("accelerator", "a card"))
    monkeypatch.setattr(capacity, "available_memory", resources.available_memory)
    monkeypatch.setattr(capacity, "disk_space", resources.disk_space)
    monkeypatch.setattr(capacity, "manifest_from_bytes", lambda text: manifest)
    results = capacity.check_capacity(PeerConfig(volunteer=True), "manifest", tmp_path, trains=True)
    found = {each.check: each for each in results}
    assert not any(each.code for each in found.values())
    assert found["memory"].detail.startswith(f"needs about {memory},") and str(plan) in found["memory"].detail
    assert found["disk"].detail.startswith(f"needs about {disk},")
    recipe = Mock(manifest=manifest, sources=(), base_bytes=0, corpus_bytes=0, on_gpu=True, gpus=None)
    said = "\n".join(plan_text._needs_lines(recipe))
    print(said)
    assert f"on its GPU and {memory} of memory" in said and f"single checkpoint needs {disk} of disk" in said


def test_a_learner_gives_up_checkpoints_only_as_far_as_its_disk_demands(monkeypatch, tmp_path):
    run = billion("muon")
    monkeypatch.setattr(resources, "disk_space", lambda folder: 500 * GB)
    limits = [PeerConfig(max_disk=gigabytes * GB) for gigabytes in (0, 70, 40, 25, 10)]
    assert [resources.fit_checkpoints(*run, each, tmp_path) for each in limits] == [3, 3, 2, 1, 1]
    assert resources.fit_checkpoints(*run, PeerConfig(max_disk=25 * GB, keep_history=True), tmp_path) == 3
    with pytest.raises(ResourceError, match=r"needs about 18\.\d+ GB, and --max-disk allows it 10"):
        resources.check_resources(*run, "learner", limits[-1], tmp_path, checkpoints=1)


SHAPE = {"vocab_size": 8192, "hidden_size": 128, "intermediate_size": 384, "num_hidden_layers": 6}
SHAPE |= {"num_attention_heads": 4, "num_key_value_heads": 2, "head_dim": 32, "dtype": "bfloat16"}
SMALL = {
    "llama": SHAPE | {"model_type": "llama", "tie_word_embeddings": True},
    "qwen3": SHAPE | {"model_type": "qwen3", "tie_word_embeddings": False},
    "gemma2": SHAPE | {"model_type": "gemma2"},
    "gpt2": {"model_type": "gpt2", "vocab_size": 8192, "n_embd": 128, "n_layer": 6, "n_head": 4},
}


@on_device
@pytest.mark.parametrize(
    ("family", "lora", "dtype", "micro_batch", "checkpointing", "quantized"),
    [
        *((family, lora, torch.bfloat16, 2, False, False) for family in SMALL for lora in (False, True)),
        *(("llama", lora, torch.bfloat16, size, True, False) for lora in (False, True) for size in (1, 4)),
        *(("llama", lora, torch.float32, 4, False, False) for lora in (False, True)),
        ("qwen3", False, torch.float16, 1, True, False),
        ("llama", True, torch.bfloat16, 1, True, True),
    ],
    ids=str,
)
def test_the_estimate_is_close_to_the_peak_on_the_device(
    tmp_path, monkeypatch, family, lora, dtype, micro_batch, checkpointing, quantized
):
    monkeypatch.setattr(loss, "DEVICE_LOGITS_MAX", 1 << 20)  # in proportion to the model
    spec, data = ModelSpec(config=SMALL[family]), DataSpec(sequence_length=256, batch_size=4)
    manifest, device = RunManifest(model=spec, data=data), torch.device(ACCELERATOR, 0)
    if lora:
        build_model(spec).bfloat16().save_pretrained(tmp_path / "published")
        monkeypatch.setattr("geo_diloco.models.pretrained.BYTE_VOCABULARY_MAX", 8192)
        spec = ModelSpec(pretrained=str(tmp_path / "published"), lora=LoraSpec())
        manifest, _ = prepare_model(replace(manifest, model=spec), tmp_path, print)
    gc.collect()
    module = device_module(device)
    module.reset_peak_memory_stats()
    before = module.memory_allocated()
    model = build_model(manifest.model, assets=tmp_path, placement=Placement(device, dtype, quantized)).to(device)
    if checkpointing:
        loop.enable_activation_checkpointing(model)
    optimizer, batch = loop.make_optimizer(model, manifest.inner), torch.randint(8192, (4, 256)).to(device)
    for _ in range(2):
        with fast_kernels(model):
            loop.accumulate_gradients(model, batch, micro_batch=micro_batch, dtype=dtype, should_stop=lambda: False)
        loop.optimizer_step(optimizer, gradient_clip=1.0)
    work = Workload(rows=4, micro_batch=micro_batch, is_half=dtype != torch.float32, on_cpu=False)
    work = replace(work, checkpointing=checkpointing, quantized=quantized)
    estimate = ModelMemory(manifest, run_layout(manifest)).training_bytes(work)
    print(f"estimate / peak: {(ratio := estimate / (module.max_memory_allocated() - before)):.3f}")
    assert 0.95 <= ratio <= 1.25


def test_a_model_that_cannot_be_counted_gets_the_rule_of_thumb(monkeypatch):
    spec, kind = ModelSpec(config=SMALL["llama"]), activations.PassKind(251, False, False, True)
    manifest = RunManifest(model=spec, data=DataSpec(sequence_length=250))
    counted = activations.count_activations(spec, kind)
    monkeypatch.setattr(activations, "CALLS_MAX", 10)
    assert activations.count_activations(spec, replace(kind, length=250)) is None
    plan = choose_plan(manifest, run_layout(manifest), PeerConfig(), torch.device("cpu"), GB)
    assert (
        4 * counted.saved
        < plan.needed_bytes / HEAP_OVERHEAD
        < 8 * counted.saved + 16 * sum(run_layout(manifest).num_elements)
    )
