"""Samples and adoptions whose arithmetic runs on the worker thread."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from dataclasses import replace

import pytest
import torch
from torch import Tensor

from geo_diloco.devices import streams
from geo_diloco.errors import BlobError
from geo_diloco.learner.executor import LAG_STEPS_MAX
from geo_diloco.learner.port import CatchUpOrder, DiscardOrder, FinishOrder, SampleOrder
from geo_diloco.learner.replica import Merge
from geo_diloco.protocol.events import WorkDiscarded
from tests.support.devices import DEVICES
from tests.support.training.learners import toy_learner
from tests.support.training.toy import ScriptedPort, make_manifest


class Rig:
    """Starts at zero. Every step adds one to each weight and trains ten tokens; adoptions keep half of the carry."""

    def __init__(self, device: str) -> None:
        self.port, self.gate = ScriptedPort(), threading.Event()
        manifest = make_manifest(sync={"kappa": 0.5})
        self.learner = toy_learner(self.port, device=device, manifest=manifest, background=True)
        self.replica = self.learner.replica
        for fragment in (0, 1):
            self.replica.reset(fragment, torch.zeros_like(self.replica.anchor(fragment)))

    def step(self, *orders: object, by: float = 1.0, loss: float | None = None) -> bool:
        self.port.orders += orders
        for parameter in self.learner.model.parameters():
            parameter.detach().add_(by)
        return self.learner.step(10, loss)

    def adoption(self, theta: float, merged: Tensor | None = None) -> CatchUpOrder:
        """Return an order for fragment 0 that blocks the worker until `gate` is set."""

        def load() -> Merge:
            assert threading.current_thread().name.startswith("geo-diloco-replica")
            self.gate.wait()
            return merged, 1e9

        return CatchUpOrder(0, torch.full_like(self.replica.anchor(0), theta), [(1, load)])

    def open_soon(self) -> None:
        threading.Timer(0.02, self.gate.set).start()

    def weight(self, fragment: int = 0) -> float:
        return self.replica.weights.read(fragment).unique().item()

    def samples(self) -> list[tuple[float, int, int]]:
        return [(delta.unique().item(), step, tokens) for _, delta, step, tokens in self.port.samples]


@pytest.fixture(params=DEVICES)
def rig(request: pytest.FixtureRequest) -> Iterator[Rig]:
    rig = Rig(request.param)
    yield rig
    rig.gate.set()
    rig.learner.close()


def test_training_continues_and_orders_count_as_of_their_copy(rig: Rig) -> None:
    cursors, sampled = [], rig.port.sampled
    rig.port.sampled = lambda *args: (cursors.append(args[-1]), sampled(*args))
    rig.step(rig.adoption(100), SampleOrder(1, 1))
    rig.step()
    rig.step(SampleOrder(0, 2))
    assert (rig.weight(), rig.port.adoptions, len(rig.port.orders)) == (3, [], 1)
    rig.gate.set()
    rig.learner.carry_out_orders()
    assert rig.weight() == 100 + 0.5 * 1 + 2
    assert rig.port.adoptions == [(1, 500_000, 1)]
    assert rig.samples() == [(1, 1, 10), (2.5, 3, 30)]
    assert cursors == [30, 30]


def test_a_late_merge_subtracts_only_what_is_still_carried(rig: Rig) -> None:
    rig.gate.set()
    rig.step(SampleOrder(0, 1), rig.adoption(100))
    rig.learner.carry_out_orders()
    rig.step(rig.adoption(200, merged=rig.port.samples[0][1]), SampleOrder(0, 2))
    rig.learner.carry_out_orders()
    assert (rig.weight(), rig.samples()) == (200.5, [(1, 1, 10), (0.5, 2, 20)])


def test_the_lag_is_bounded(rig: Rig) -> None:
    rig.step(rig.adoption(100))
    rig.open_soon()
    for _ in range(LAG_STEPS_MAX):
        rig.step()
    assert rig.weight() == 100.5 + LAG_STEPS_MAX


def pause(rig: Rig) -> None:
    rig.port.wait_over = lambda _: rig.learner.control.resume()
    rig.learner.control.pause("test")
    rig.learner.wait_if_paused()


@pytest.mark.parametrize("act", [lambda rig: rig.learner.save(), lambda rig: rig.learner.close(), pause])
def test_saving_leaving_and_pausing_complete_an_adoption_first(rig: Rig, act: Callable[[Rig], None]) -> None:
    rig.port.send = lambda event: rig.port.adoptions or pytest.fail(f"{event} came before the adoption")
    rig.step(rig.adoption(100))
    rig.open_soon()
    act(rig)
    ((_, tensors, _),) = rig.port.saves
    assert tensors["anchor.0"].unique() == 100
    assert tensors[f"model.{rig.replica.layout.of(0)[0].name}"].unique() == 100.5


@pytest.mark.parametrize(
    ("order", "weight"), [(DiscardOrder(0), 100), (DiscardOrder(None), 100), (FinishOrder(""), 100.5)]
)
def test_other_orders_wait_for_an_adoption(rig: Rig, order: object, weight: float) -> None:
    rig.open_soon()
    rig.step(rig.adoption(100), order)
    assert rig.weight() == weight
    rig.learner.carry_out_orders()
    assert rig.weight() == weight


@pytest.mark.parametrize("loss", [None, torch.nan])
@pytest.mark.parametrize("num_samples", [0, 1])
def test_nan_is_never_sent_and_causes_one_reset(rig: Rig, loss: float | None, num_samples: int) -> None:
    rig.step(*[SampleOrder(1, 1)] * num_samples, rig.adoption(100), by=torch.nan)
    rig.open_soon()
    rig.step(loss=loss)
    rig.learner.carry_out_orders()
    assert (rig.weight(0), rig.weight(1)) == (100, 0)
    assert rig.samples() == [(0, 2, 20)] * num_samples
    assert rig.port.events == [WorkDiscarded(2, 20, "diverged")]


def test_a_workers_error_is_raised_on_the_training_thread(rig: Rig) -> None:
    def fail() -> None:
        raise BlobError("unreadable")

    rig.step(replace(rig.adoption(100), versions=[(1, fail)]))
    with pytest.raises(BlobError, match="unreadable"):
        rig.learner.carry_out_orders()
    assert rig.weight() == 1 and not rig.replica.anchor(0).any()


def test_a_burst_of_orders_reuses_two_buffers(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    buffers, allocate = [], streams.host_buffer
    monkeypatch.setattr(streams, "host_buffer", lambda *args: buffers.append(allocate(*args)) or buffers[-1])
    rig.step(*[SampleOrder(number % 2, number) for number in range(9)])
    rig.learner.carry_out_orders()
    assert rig.samples() == [(1, 1, 10)] * 9
    assert [buffer.is_pinned() for buffer in buffers] == [rig.replica.weights.device.type == "cuda"] * 2


@pytest.mark.parametrize("device", DEVICES)
def test_transfers_are_ordered_with_the_training_stream(device: str) -> None:
    weights = torch.zeros(1 << (24 if device != "cpu" else 8), device=device)
    pool = streams.BufferPool(len(weights), 2, weights.device)
    expected = 0
    for _ in range(10):
        host = pool.take(len(weights))
        copied = streams.copy_to_host([(weights.add_(1), host)])
        weights.add_(1)
        copied()
        assert host.eq(expected + 1).all()
        pool.give_back(host, streams.add_from_host([(weights, host)]))
        expected = 2 * expected + 3
    assert weights.eq(expected).all()
