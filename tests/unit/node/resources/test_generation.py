"""How `chat` and `evaluate` load models of published shapes onto cards of common sizes."""

from dataclasses import replace
from functools import partial
from unittest.mock import Mock

import pytest
import torch
from transformers import AutoModelForCausalLM

from geo_diloco.errors import ResourceError
from geo_diloco.manifest import ModelSpec
from geo_diloco.models.base_reader import BaseTensor
from geo_diloco.models.builder import empty_base, load_frozen
from geo_diloco.node.resources import estimates, fitting
from geo_diloco.tools.answers.models import ChatOpener
from tests.support.chats import save_chat_model
from tests.support.devices import RTX_4090, WITHOUT_BFLOAT16, install_cards, on_device
from tests.support.training.shapes_only import ShapesOnly

pytestmark = pytest.mark.filterwarnings("ignore:The given buffer is not writable")

GB = 10**9
GPU = torch.device("cuda", 0)
CONTEXT_BYTES = 500_000_000
GEMMA_2B = ModelSpec(config={"model_type": "gemma2", "dtype": "bfloat16"})


def qwen3(*sizes):
    names = ("hidden_size", "intermediate_size", "num_hidden_layers", "num_attention_heads")
    shared = {"model_type": "qwen3", "vocab_size": 151936, "num_key_value_heads": 8, "dtype": "bfloat16"}
    return ModelSpec(config=shared | dict(zip(names, sizes, strict=True)))


@pytest.fixture(autouse=True)
def _main_memory(monkeypatch):
    monkeypatch.setattr(estimates, "available_memory", lambda: 12 * GB)


def plan_on(card, spec):
    with pytest.MonkeyPatch.context() as patch:  # bitsandbytes can't be imported beside a stand-in
        install_cards(patch, replace(card, used=CONTEXT_BYTES))
        return fitting.fit_generation(spec, GPU)


def loaded_bytes(spec, placement):
    """Load fake tensors as `chat` loads real ones, and return the size of what stays."""
    model = empty_base(spec).requires_grad_(False)
    sources = {}
    for name, each in model.named_parameters():
        stored = partial(torch.empty, each.shape, dtype=torch.bfloat16)
        sources[name] = BaseTensor(stored(device="meta"), stored)
    with ShapesOnly():
        load_frozen(model, sources, replace(placement, device=torch.device("cpu")))
        return sum(each.nbytes for each in model.parameters())


@pytest.mark.parametrize(
    ("spec", "card_gb"),
    [(qwen3(4096, 12288, 36, 32), 8), (qwen3(5120, 17408, 40, 40), 16), (qwen3(5120, 25600, 64, 64), 24)],
    ids=["8B", "14B", "32B"],
)
def test_a_model_that_fits_in_four_bits_is_not_streamed(spec, card_gb):
    plan = plan_on(replace(RTX_4090, total_memory=card_gb * GB), spec)
    assert plan.placement.quantize
    assert plan.placement.streaming is None
    assert 0.95 <= loaded_bytes(spec, plan.placement) / plan.needed_bytes <= 1


def test_a_model_does_not_pass_through_a_small_main_memory_whole():
    plan = plan_on(WITHOUT_BFLOAT16, GEMMA_2B)
    assert plan.is_compact
    assert (plan.placement.dtype, plan.placement.quantize) == (torch.float32, False)
    assert loaded_bytes(GEMMA_2B, plan.placement) == pytest.approx(plan.needed_bytes, rel=0.01)


@pytest.mark.parametrize(("main_gb", "limit_gb"), [(12, 1), (1, 12)])
def test_a_mac_is_bound_by_its_main_memory_and_by_its_gpus_limit(monkeypatch, main_gb, limit_gb):
    monkeypatch.setattr(estimates, "available_memory", lambda: main_gb * GB)
    monkeypatch.setattr(fitting, "free_memory", lambda device: limit_gb * GB)
    monkeypatch.setattr(fitting, "pick_dtype", lambda *_: torch.bfloat16)
    with pytest.raises(ResourceError, match="memory on mps"):
        fitting.fit_generation(GEMMA_2B, torch.device("mps"))


def test_the_emptiest_card_becomes_the_current_one(monkeypatch, tmp_path):
    install_cards(monkeypatch, replace(RTX_4090, used=20 * GB), RTX_4090)
    ChatOpener("auto", tmp_path, Mock())
    assert torch.cuda.current_device() == 1


@on_device
@pytest.mark.parametrize(("room", "form"), [(600_000, "4-bit weights"), (450_000, "reads its layers")])
def test_a_model_that_is_stored_in_float32_answers_in_half_precision(tmp_path, monkeypatch, room, form):
    folder = save_chat_model(tmp_path / "model", hidden_size=64, intermediate_size=256, num_hidden_layers=10)
    monkeypatch.setattr(fitting, "free_memory", lambda device: fitting.RESERVE_BYTES + room)
    log = Mock()
    chat = ChatOpener("auto", tmp_path, log).find(str(folder), with_base=False).load()["model"]
    assert form in log.note.call_args.args[1]
    tokens = torch.arange(8, device=chat.model.device)[None]
    logits = chat.generate(tokens, torch.ones_like(tokens), 2, output_logits=True).logits[0]
    expected = AutoModelForCausalLM.from_pretrained(folder)(tokens.cpu()).logits[:, -1]
    assert torch.cosine_similarity(logits.cpu(), expected) > 0.95
