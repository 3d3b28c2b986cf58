"""The fast passes give the plain results, check themselves, and fall back. Most tests trace without making kernels."""

from __future__ import annotations

import os
import weakref
from dataclasses import replace

import numpy as np
import pytest
import torch

from geo_diloco.config import PeerConfig
from geo_diloco.data.chat.packing import START, TRAINED
from geo_diloco.devices import graphs
from geo_diloco.errors import ConfigError
from geo_diloco.learner.loop import builtin as loop
from geo_diloco.learner.loop import fast_path, self_check
from geo_diloco.manifest import InnerSpec, LoraSpec, StopSpec
from geo_diloco.models import attention, compiling, loss
from geo_diloco.models.families import set_balancing_loss
from geo_diloco.models.lora import add_adapters
from tests.support.devices import ACCELERATOR, ON_DEVICE
from tests.support.families import FAMILIES, published_model
from tests.support.packed_batches import packed
from tests.support.training.one_peer import OnePeer

pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore::UserWarning", "ignore::FutureWarning")
GENERATE_KERNELS = compiling.generate_kernels


def tokens(rows=4, length=24, seed=0):
    return torch.randint(3, 290, (rows, length), generator=torch.Generator().manual_seed(seed))


def chats(*lengths, together=True, length=24):
    """A third of each example is its prompt. Nothing predicts the first token of a row, even if it is marked."""
    draw = np.random.default_rng(sum(lengths))
    examples = [draw.integers(3, 290, each).astype(np.uint32) for each in lengths]
    for each in examples:
        each[0] |= START
        each[max(1, len(each) // 3) :] |= TRAINED
    batch = packed(examples, together, length=length)
    batch.rows[:, 0] |= TRAINED
    return batch


class Peer(OnePeer):
    """Trains a model on these batches, and keeps each step's gradients."""

    def __init__(self, batches, make_model=lambda: published_model("llama").float(), dtype=torch.float32, **settings):
        super().__init__(len(batches), dtype)
        self.batches = batches
        self.make_model = make_model
        self.config = PeerConfig(**settings)
        inner = InnerSpec(learning_rate=1e-3, warmup_steps=0, gradient_clip=0, z_loss=1e-3)
        self.manifest = replace(self.manifest, inner=inner, stop=StopSpec())
        self.gradients = []

    def build_model(self, **options):
        self.model = self.make_model().train()
        set_balancing_loss(self.model, enabled=True)
        return self.model

    def learner(self, model, optimizer):
        optimizer.register_step_pre_hook(self._keep_gradients)
        self.joined = super().learner(model, optimizer)
        return self.joined

    def data(self):
        for batch in self.batches:
            yield batch() if callable(batch) else batch

    def _keep_gradients(self, *_):
        found = [each.grad.flatten().cpu() for each in self.model.parameters() if each.grad is not None]
        self.gradients.append(torch.cat(found))

    def train(self):
        loop.train(self)
        return self

    @property
    def verdict(self):
        return self.port.notes[-1]


def assert_like_plain(peer, tolerance=1e-3):
    batches = [each() if callable(each) else each for each in peer.batches]
    plain = Peer(batches, peer.make_model, peer.dtype, compile=False, micro_batch=peer.config.micro_batch)
    plain.device = peer.device
    assert len(peer.gradients) == len(batches)
    for found, expected in zip(peer.gradients, plain.train().gradients, strict=True):
        assert (found - expected).norm() <= tolerance * expected.norm()
    assert not plain.port.notes


@pytest.fixture(autouse=True)
def traced(monkeypatch):
    """Treat the CPU as a GPU on which compiling always pays, and return the graphs that get compiled."""
    seen = []
    monkeypatch.setattr(compiling, "generate_kernels", lambda graph, inputs: seen.append(graph) or graph.forward)
    monkeypatch.setattr(loop, "COMPILING_DEVICES", ("cpu", "cuda"))
    monkeypatch.setattr(fast_path, "SLOWDOWN_MAX", float("inf"))
    monkeypatch.setattr(loss, "VOCABULARY_MIN", 1)
    torch.compiler.reset()
    yield seen
    torch.compiler.reset()


@pytest.mark.parametrize("kind", ["text", "chats"])
@pytest.mark.parametrize(
    "family", [each if each == "llama" else pytest.param(each, marks=pytest.mark.slow) for each in FAMILIES]
)
def test_every_family_gets_the_plain_gradients(family, kind, traced):
    """The longest example exceeds the sliding window of the families that have one."""
    together = "mamba" not in str(FAMILIES[family]) and family not in ("mamba2", "qwen3_5", "lfm2")
    batches = [tokens(), tokens(seed=1)]
    if kind == "chats":
        batches = [chats(14, 3, 6, 7, 9, together=together), chats(20, 5, 11, together=together)]
    peer = Peer(batches, lambda: published_model(family).float()).train()
    assert peer.verdict.startswith("compiled in")
    assert traced
    assert_like_plain(peer)


@pytest.mark.parametrize("lora", [None, LoraSpec(rank=2, token_ids=(5, 7))], ids=["all weights", "lora"])
def test_passes_in_bfloat16_round_each_weight_once_for_a_step(monkeypatch, lora):
    def make_model():
        model = published_model("llama")
        return model.float() if lora is None else add_adapters(model, lora)

    refreshes = []
    refresh = fast_path.HalfWeights.refresh
    monkeypatch.setattr(
        fast_path.HalfWeights, "refresh", lambda self: refreshes.append(len(peer.gradients)) or refresh(self)
    )
    peer = Peer([chats(14, 3, 6, 7, 9, 20, 22, 13)] * 3, make_model, torch.bfloat16, micro_batch=2)
    peer.train()
    assert [refreshes.count(step) for step in (1, 2)] == [1, 1]
    assert {each.dtype for each in peer.model.parameters() if each.requires_grad} == {torch.float32}
    assert_like_plain(peer, 0.05)


def test_states_between_layers_have_16_bits_and_equal_inputs_share_a_product(traced):
    Peer([tokens()], dtype=torch.bfloat16).train()
    layer = traced[0].graph
    assert len(layer.find_nodes(op="call_function", target=torch.nn.functional.linear)) == 4
    [states] = layer.output_node().args[0]
    assert states.meta["example_value"].dtype == torch.bfloat16


def test_new_lengths_rows_and_numbers_of_examples_compile_nothing(traced):
    counts = []

    def counted(*lengths):
        return lambda: counts.append(len(traced)) or chats(*lengths)

    kinds = [[12] * 6, [24] * 3, [10] * 4, [19, 17], [3] * 40, [8] * 12, [15, 14, 13, 16, 17]]
    peer = Peer([counted(*each) for each in kinds]).train()
    assert peer.verdict.startswith("compiled in")
    assert counts[1] == len(traced) == 3, "a layer, the last norm and the loss"
    assert_like_plain(peer)


def test_compiled_layers_get_offsets_for_the_fused_kernel_instead_of_a_mask(monkeypatch, traced):
    def fused_kernel(query, key, value, examples, scale):
        mask = attention.StandInMask(examples.offsets).dense(1, len(query))
        inputs = [each[None].transpose(1, 2) for each in (query, key, value)]
        output = torch.nn.functional.scaled_dot_product_attention(*inputs, mask, scale=scale, enable_gqa=True)
        return output[0].transpose(0, 1).erf().erfinv()  # a mark in the graph

    monkeypatch.setattr(attention, "_flash", fused_kernel)
    monkeypatch.setattr(attention, "_fused_choice", lambda *_: (True, False))
    peer = Peer([chats(14, 3, 6, 7, 9)], lambda: published_model("gemma4").float()).train()
    assert peer.verdict.startswith("compiled in")
    assert sum("erfinv" in graph.code for graph in traced) == 1, "layers with a window keep their mask"
    assert_like_plain(peer)


def fail_to_compile(graph, inputs):
    raise FileNotFoundError("no gcc")


def wrong_gradients(graph, inputs):
    """Right values, whose gradients have the wrong sign."""
    return lambda *inputs: tuple(2 * each.detach() - each for each in graph(*inputs))


def wrong_values(graph, inputs):
    return lambda *inputs: tuple(1.5 * each for each in graph(*inputs))


@pytest.mark.parametrize("recomputes", [False, True])
@pytest.mark.parametrize(
    ("backend", "reason"),
    [(fail_to_compile, "compiling failed (.*no gcc"), (wrong_gradients, "gradient"), (wrong_values, "a loss of")],
)
def test_a_failure_or_a_difference_leaves_plain_training_and_one_line(monkeypatch, backend, reason, recomputes):
    monkeypatch.setattr(compiling, "generate_kernels", backend)
    peer = Peer([chats(14, 3, 6, 7, 9)] * 2, activation_checkpointing=recomputes).train()
    assert peer.verdict.startswith("training without compiling, because")
    assert all(part in peer.verdict for part in reason.split(".*"))
    assert "\n" not in peer.verdict
    assert_like_plain(peer, 1e-5)


def test_a_later_failure_ends_neither_the_step_nor_the_training(monkeypatch):
    def one_row():
        monkeypatch.setattr(compiling, "generate_kernels", fail_to_compile)
        return chats(14, 3)

    peer = Peer([chats(14, 3, 6, 7, 9), one_row, chats(20, 9, 9)], activation_checkpointing=True).train()
    assert "compiling failed" in peer.verdict
    assert_like_plain(peer)


def test_a_slower_model_is_kept_only_with_the_flag(monkeypatch):
    monkeypatch.setattr(fast_path, "SLOWDOWN_MAX", 0)
    assert "the compiled model is slower" in Peer([tokens()]).train().verdict
    assert Peer([tokens()], compile=True).train().verdict.startswith("compiled in")


def test_the_flag_makes_a_failure_an_error(monkeypatch):
    monkeypatch.setattr(compiling, "generate_kernels", fail_to_compile)
    with pytest.raises(ConfigError, match=r"--compile failed \(\w+: no gcc\); it needs"):
        Peer([tokens()], compile=True).train()


def test_a_short_job_and_a_cpu_compile_nothing(monkeypatch, traced):
    for stop in (StopSpec(tokens=96), StopSpec(tokens=10**15, minutes=1.9)):
        short = Peer([tokens()])
        short.manifest = replace(short.manifest, stop=stop)
        assert "short job" in short.train().verdict
    monkeypatch.setattr(loop, "COMPILING_DEVICES", fast_path.COMPILING_DEVICES)
    assert not Peer([tokens()]).train().port.notes
    assert not traced


def test_weights_that_arrive_during_the_check_are_no_difference(monkeypatch):
    def adopt_in_a_pause(graph, inputs):
        for each in peer.model.parameters():
            each.data.mul_(1.5)
        return graph.forward

    monkeypatch.setattr(compiling, "generate_kernels", adopt_in_a_pause)
    peer = Peer([tokens()] * 2)
    assert peer.train().verdict.startswith("compiled in")
    assert not any("without compiling" in each for each in peer.port.notes)


def test_dropout_is_no_difference():
    def with_dropout():
        return add_adapters(published_model("llama").float(), LoraSpec(rank=2, dropout=0.5))

    assert Peer([tokens()], with_dropout).train().verdict.startswith("compiled in")


def test_one_wrong_gradient_among_many_is_a_difference():
    def trial(gradients):
        return self_check.Trial([self_check.PassResult(1.0, gradients)] * 3, 1.0)

    right = list(torch.ones(400, 8))
    assert self_check.difference(trial([0.9 * each for each in right]), trial(right)) is None
    assert self_check.difference(trial([torch.zeros(8), *right[1:]]), trial(right)) is not None
    assert self_check.difference(trial([torch.full((8,), torch.nan), *right[1:]]), trial(right)) is not None


@pytest.fixture
def recordings(monkeypatch):
    """Stands in for CUDA graphs: a replay calls the recorded function, which sees only its recorded arguments."""
    made = []

    def record(function):
        result = function()
        replays = []
        made.append(replays)
        return lambda: replays.append(result[0].copy_(function()[0]) if replays else None), result

    monkeypatch.setattr(graphs, "graph_recorder", lambda device: record)
    monkeypatch.setattr(fast_path.FastPath, "_has_room_for_graphs", lambda self: True)
    monkeypatch.setattr(fast_path, "GRAPH_SECONDS_MAX", float("inf"))
    return made


def test_graphs_are_replayed_on_new_rows_and_made_again_after_a_pause(recordings):
    def after_a_pause():
        peer.joined.state.offload()
        peer.joined.state.reload()
        return tokens(seed=9)

    batches = [*(tokens(seed=seed) for seed in range(4)), after_a_pause, tokens(), tokens(seed=5)]
    peer = Peer(batches, dtype=torch.bfloat16, micro_batch=2)
    peer.train()
    assert "with CUDA graphs" in peer.verdict
    assert list(map(len, recordings)) == [6, 3, 2, 2], "for a step's first pass and for its others"
    assert_like_plain(peer, 0.05)


def test_graphs_are_kept_although_another_program_slowed_their_trial(monkeypatch, recordings):
    seconds = iter([0.2, 0.08, 0.12])  # plain, compiled, and with graphs
    monkeypatch.setattr(fast_path, "SLOWDOWN_MAX", 1.05)
    monkeypatch.setattr(
        fast_path, "run_trial", lambda *steps: self_check.run_trial(*steps)._replace(seconds=next(seconds))
    )
    peer = Peer([tokens()], dtype=torch.bfloat16).train()
    assert "with CUDA graphs: a pass takes 120 ms instead of 200 ms" in peer.verdict


def test_the_graphs_are_bounded_and_make_room_once_their_shapes_are_gone(recordings):
    cache = graphs.GraphCache(torch.device("cpu"))

    def count_after(sizes):
        for size in sizes:
            assert cache.call(lambda values: (values.sum(),), torch.ones(size), variant=None) == (size,)
        return len(recordings)

    assert count_after([*range(40)] * 9) == graphs.GRAPHS_MAX
    assert count_after([0, *[50] * graphs.MISSES_MAX]) == graphs.GRAPHS_MAX
    assert count_after([50, 50]) == graphs.GRAPHS_MAX + 1
    assert len(cache._recordings) == 1


@pytest.mark.parametrize("error", [RuntimeError("called a synchronizing operation"), torch.OutOfMemoryError()])
def test_passes_that_cannot_be_recorded_stay_compiled(monkeypatch, recordings, error):
    def refuse(function):
        raise error

    monkeypatch.setattr(graphs, "graph_recorder", lambda device: refuse)
    peer = Peer([tokens()] * 2, dtype=torch.bfloat16).train()
    assert peer.verdict.startswith("compiled in") and "graphs" not in peer.verdict
    assert_like_plain(peer, 0.05)


@pytest.mark.parametrize("method", ["__init__", "backward"])
def test_the_copies_of_the_weights_go_before_the_micro_batch_shrinks(monkeypatch, method):
    def without_room():
        monkeypatch.setattr(fast_path.HalfWeights, method, lambda *_: torch.empty(1 << 50))
        return tokens(seed=1)

    peer = Peer([tokens(), without_room], dtype=torch.bfloat16).train()
    assert peer.port.notes[-2].startswith("compiled in")
    assert peer.verdict.endswith("without bfloat16 copies of the weights")
    assert_like_plain(peer, 0.05)


def test_without_graphs_the_optimizer_finds_no_copies_of_the_weights(monkeypatch):
    copies, step = weakref.WeakSet(), loop.optimizer_step
    made, alive = [], []
    refresh = fast_path.HalfWeights.refresh
    monkeypatch.setattr(fast_path.HalfWeights, "refresh", lambda self: made.append(copies.add(self)) or refresh(self))
    monkeypatch.setattr(loop, "optimizer_step", lambda *args, **kw: alive.append(len(copies)) or step(*args, **kw))
    Peer([tokens()] * 2, dtype=torch.bfloat16).train()
    assert made and alive == [0, 0]


def test_kernels_are_kept_in_a_bounded_cache_of_the_user(monkeypatch, tmp_path):
    monkeypatch.setattr(compiling.platformdirs, "user_cache_path", lambda name: tmp_path)
    monkeypatch.setattr(compiling, "CACHE_BYTES_MAX", 10)
    kept = []
    for size in (0, 10, 11):
        monkeypatch.setenv("TORCHINDUCTOR_CACHE_DIR", "")
        monkeypatch.delenv("TORCHINDUCTOR_CACHE_DIR")
        if size:
            (tmp_path / "kernels" / "kernel").write_bytes(bytes(size))
        compiling._configure_compiler.__wrapped__()
        assert os.environ["TORCHINDUCTOR_CACHE_DIR"] == str(tmp_path / "kernels")
        kept.append((tmp_path / "kernels" / "kernel").exists())
    assert kept == [False, True, False]


@pytest.mark.slow
@pytest.mark.parametrize("device", ["cpu", pytest.param("cuda", marks=ON_DEVICE)])
def test_generated_kernels_give_the_plain_gradients(monkeypatch, device):
    if device not in ("cpu", ACCELERATOR):
        pytest.skip("needs CUDA")
    monkeypatch.setattr(compiling, "generate_kernels", GENERATE_KERNELS)
    batches = [chats(*each, length=128) for each in ([70, 30, 60, 90, 20], [100, 90, 5, 80], [9] * 40)] * 3
    peer = Peer(batches, dtype=torch.bfloat16)
    peer.device = torch.device(device)
    peer.train()
    assert peer.verdict.startswith("compiled in")
    assert ("with CUDA graphs" in peer.verdict) == (device == "cuda")
    assert_like_plain(peer, 0.05)
