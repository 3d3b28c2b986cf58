"""The built-in loop after real allocation failures and interruptions."""

from __future__ import annotations

import pytest
import torch
from torch import nn

from geo_diloco.devices.memory import training_tensors
from geo_diloco.errors import ResourceError
from geo_diloco.learner.loop.builtin import train
from tests.support.training.hooked_peer import HookedPeer

TOO_MUCH = 1 << 60


def assert_trains_as_usual(peer: HookedPeer) -> None:
    plain = HookedPeer()
    plain.device = peer.device
    assert train(peer).num_tokens == train(plain).num_tokens == 44
    torch.testing.assert_close(peer.gradients, plain.gradients)


@pytest.mark.parametrize("allocator", ["cpu", "python", "cuda"])
def test_the_batch_is_retried_in_smaller_parts(allocator: str) -> None:
    if allocator == "cuda" and not torch.cuda.is_available():
        pytest.skip("needs CUDA")

    def allocate(size: int) -> object:
        num_bytes = TOO_MUCH * (size > 1)
        return bytes(num_bytes) if allocator == "python" else torch.empty(num_bytes // 8, device=allocator)

    peer = HookedPeer(allocate)
    peer.device = torch.device("cuda" if allocator == "cuda" else "cpu")
    assert_trains_as_usual(peer)
    assert peer.sizes == [4, 2, 1, 1, 1, 1]


def test_a_memory_limit_shrinks_the_micro_batch() -> None:
    peer, answers = HookedPeer(), iter([True])
    peer.hook = lambda size: setattr(peer.control, "over_memory", lambda: next(answers, False))
    assert_trains_as_usual(peer)
    assert peer.sizes == [4, 2, 2]


def test_activation_checkpointing_is_the_last_resort() -> None:
    peer = HookedPeer(lambda size: torch.empty(TOO_MUCH))
    with pytest.raises(ResourceError, match="ran out of memory"):
        train(peer)
    assert peer.sizes == [4, 2, 1, 1] and "--activation-checkpointing" in peer.port.notes[-1]


def test_other_errors_are_not_retried() -> None:
    peer = HookedPeer(lambda size: torch.empty(-1))
    with pytest.raises(RuntimeError, match="negative"):
        train(peer)
    assert peer.sizes == [4]


def test_a_pause_interrupts_a_pass_and_the_batch_is_repeated(monkeypatch: pytest.MonkeyPatch) -> None:
    peer = HookedPeer()
    peer.hook = lambda size: peer.control.pause("user") if len(peer.sizes) == 1 else None
    monkeypatch.setattr(peer.port, "wait_over", lambda _: peer.control.resume())
    assert_trains_as_usual(peer)
    assert peer.sizes == [4, 4]


def test_tied_tensors_move_together() -> None:
    first, second = nn.Linear(2, 2, bias=False), nn.Linear(2, 2, bias=False)
    second.weight = nn.Parameter(first.weight.data)
    model = nn.Sequential(first, second)
    optimizer = torch.optim.SGD(model.parameters(), momentum=0.9)
    model(torch.ones(2)).sum().backward()
    optimizer.step()
    assert [len(tied) for tied in training_tensors(model, optimizer)] == [2, 1, 1, 1, 1]


def test_parameters_that_ddp_may_have_hooked_are_not_offloaded(monkeypatch: pytest.MonkeyPatch) -> None:
    model = nn.Linear(2, 2)
    model.bias.requires_grad_(False)
    optimizer = torch.optim.Adagrad([model.weight])
    monkeypatch.setattr(torch.distributed, "is_initialized", lambda: True)
    moved = {tied[0] for tied in training_tensors(model, optimizer, masters={"weight": model.weight})}
    assert moved == {model.bias, *optimizer.state[model.weight].values()}
