"""With its master weights in main memory, the built-in loop trains as it does without."""

from __future__ import annotations

import pytest
import torch
from torch.nn.utils import get_total_norm

from geo_diloco.config import PeerConfig
from geo_diloco.learner.checkpoint.store import load_learner, save_learner
from geo_diloco.learner.evaluation.heldout import heldout_loss
from geo_diloco.learner.loop import builtin, host_masters
from geo_diloco.learner.loop.builtin import mixed_precision, train
from geo_diloco.learner.port import CatchUpOrder, FinishOrder, SampleOrder
from geo_diloco.learner.step import Learner, LearnerSetup
from geo_diloco.models.frozen import Placement
from tests.support.devices import ACCELERATOR, DEVICES, on_device
from tests.support.model_folders import tiny_model
from tests.support.training.one_peer import OnePeer
from tests.support.training.toy import layout_of, make_manifest, vectors_of

SIZES = {"vocab_size": 64, "tie_word_embeddings": True}
LAYOUT = layout_of(tiny_model(**SIZES))
THETA = vectors_of(tiny_model(**SIZES), LAYOUT)


def batch(number):
    return torch.randint(64, (4, 12), generator=torch.Generator().manual_seed(number))


class SplitPeer(OnePeer):
    """Trains on the batches with these numbers. `before` has a function to call before some of them."""

    def __init__(self, steps, *, on_host, device, dtype=torch.float32, optimizer="muon", clip=0.0, checkpoint=None):
        super().__init__(0, dtype)
        self.manifest = make_manifest(inner={"optimizer": optimizer, "gradient_clip": clip, "warmup_steps": 2})
        self.device = torch.device(device)
        self.config = PeerConfig(micro_batch=2)
        self._placement = Placement(host_masters=on_host)
        self.port.resume = steps[0], 48 * steps[0]
        self.before = {}
        self._steps = steps
        self._setup = LearnerSetup(
            manifest=self.manifest, layout=LAYOUT, theta=THETA, save_every_s=0.0, checkpoint=checkpoint
        )

    def build_model(self, *, initialize=True):
        return tiny_model(**SIZES)

    def learner(self, model, optimizer, state=None):
        self.own = Learner(model, optimizer, self.port, self._setup, state)
        return self.own

    def _learner_of(self, make_state):
        state = make_state(LAYOUT)
        return self.learner(state.model, state.optimizers, state)

    def _heldout(self, count):
        return [batch(99)]

    def data(self):
        for number in self._steps:
            self.before.get(number, lambda: None)()
            if number == self._steps[-1]:
                self.port.orders.append(FinishOrder("enough"))
            yield batch(number)

    def trained(self):
        """Train, and return the tensors of the last checkpoint."""
        train(self)
        self.own.save()
        return {name: each for name, each in self.port.saves[-1][1].items() if not name.startswith("rng")}


@pytest.fixture(autouse=True)
def small_chunks(monkeypatch):
    """Make gradients leave in several parts, and reuse the buffers."""
    monkeypatch.setattr(host_masters, "CHUNK_ELEMENTS", 300)


def with_merges(peer):
    def order(*orders):
        return lambda: peer.port.orders.extend(orders)

    adoption = CatchUpOrder(0, 0.9 * THETA[0], [(1, lambda: (None, 1.0))])
    finish = lambda: peer.own._executor.finish()  # noqa: E731
    peer.before = {1: order(adoption), 2: finish, 3: order(SampleOrder(0, 1), SampleOrder(1, 2))}
    return peer


@pytest.mark.parametrize("device", DEVICES)
@pytest.mark.parametrize("optimizer", ["muon", "adamw"])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float16], ids=str)
def test_the_same_steps_and_merges_give_the_same_weights_state_and_deltas(monkeypatch, device, optimizer, dtype):
    """Both sum the norm for clipping on the CPU, because a GPU adds in another order, and so rounds otherwise."""
    monkeypatch.setattr(builtin, "_gradient_norm", lambda weights: get_total_norm([p.grad.cpu() for p in weights]))
    options = {"device": device, "dtype": dtype, "optimizer": optimizer, "clip": 0.5}
    usual, split = (with_merges(SplitPeer(range(5), on_host=each, **options)) for each in (False, True))
    torch.testing.assert_close(split.trained(), usual.trained(), rtol=0, atol=0)
    torch.testing.assert_close(split.port.samples, usual.port.samples, rtol=0, atol=0)
    assert len(split.port.samples) == 2 and split.port.samples[0][1].abs().max() > 0
    assert split.own.model.model.layers[0].mlp.up_proj.weight.dtype == dtype
    assert all(each.is_cpu for state in split.own.optimizer.state.values() for each in state.values())


@pytest.mark.parametrize("device", DEVICES)
@pytest.mark.parametrize("optimizer", ["muon", "adamw"])
@pytest.mark.parametrize("first_on_host", [False, True])
def test_a_checkpoint_moves_between_the_two_ways(tmp_path, device, optimizer, first_on_host):
    options = {"device": device, "dtype": torch.bfloat16, "optimizer": optimizer}
    first = SplitPeer(range(3), on_host=first_on_host, **options)
    first.trained()
    save_learner(tmp_path, *first.port.saves[-1][1:], "{}")
    second = SplitPeer(range(3, 5), on_host=not first_on_host, checkpoint=load_learner(tmp_path), **options)
    torch.testing.assert_close(
        second.trained(), SplitPeer(range(5), on_host=False, **options).trained(), rtol=0, atol=0
    )


@pytest.mark.parametrize("device", DEVICES)
def test_measurements_and_audits_see_the_same_model_and_leave_no_trace(device):
    def run(*, on_host, measures):
        peer, losses = SplitPeer(range(4), on_host=on_host, device=device, dtype=torch.bfloat16), []

        def measure():
            with peer.own._measuring() as load, mixed_precision(peer.device, peer.dtype):
                losses.append(heldout_loss(peer.own.model, [batch(99)]))
                load(1, 3 * THETA[1])
                losses.append(heldout_loss(peer.own.model, [batch(99)]))

        peer.before = {2: measure} if measures else {}
        return peer.trained(), losses

    state, losses = run(on_host=True, measures=True)
    assert losses == run(on_host=False, measures=True)[1] and losses[0] != losses[1]
    torch.testing.assert_close(state, run(on_host=False, measures=False)[0], rtol=0, atol=0)


@pytest.mark.parametrize("device", DEVICES)
def test_a_model_that_overflows_float16_goes_on_in_float32(device):
    def run(*, on_host):
        peer = SplitPeer(range(3), on_host=on_host, device=device, dtype=torch.float16)

        def overflow(module, _, output):
            return output * torch.inf if output.dtype == torch.float16 else None

        peer.before = {1: lambda: peer.own.model.model.layers[0].mlp.register_forward_hook(overflow)}
        state = peer.trained()
        assert any("overflows float16" in note for note in peer.port.notes)
        return state

    torch.testing.assert_close(run(on_host=True), run(on_host=False), rtol=0, atol=0)


def test_the_norm_of_a_large_gradient_is_as_exact_as_on_an_accelerator(monkeypatch):
    monkeypatch.undo()
    model = torch.nn.Linear(4096, 4096, bias=False)
    masters = host_masters.leave_masters_on_host(model, torch.device("cpu"), torch.float32)
    optimizer = host_masters.HostOptimizer(torch.optim.AdamW(model.parameters()), masters)
    gradient = torch.randn(4096, 4096, generator=torch.Generator().manual_seed(0))
    model.weight.backward(gradient)
    assert float(optimizer.gradient_norm()) == pytest.approx(float(gradient.double().norm()), rel=1e-5)


@on_device
def test_a_pause_in_the_middle_of_a_step_frees_the_card_and_changes_nothing():
    options = {"device": ACCELERATOR, "dtype": torch.bfloat16}
    peer = SplitPeer(range(4), on_host=True, **options)
    passes, devices = [], []

    def pause_in_second_pass(*_):
        passes.append(None)
        if len(passes) == 2:
            peer.own.control.pause("a game")

    def resume(limit_s):
        devices.extend(each.device.type for each in peer.own.model.parameters())
        peer.own.control.resume("a game")

    peer.port.wait_over = resume
    peer.before = {2: lambda: peer.own.model.model.embed_tokens.register_forward_hook(pause_in_second_pass)}
    state = peer.trained()
    assert set(devices) == {"cpu"}
    torch.testing.assert_close(state, SplitPeer(range(4), on_host=False, **options).trained(), rtol=0, atol=0)
