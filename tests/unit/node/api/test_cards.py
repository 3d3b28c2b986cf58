"""A script's peer gets a device and a precision that work on the card."""

import gc
import weakref
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import torch

from geo_diloco.config import PeerConfig
from geo_diloco.manifest import ModelSpec, RunManifest
from geo_diloco.node.api import fitting
from geo_diloco.node.api.peer import Peer
from geo_diloco.node.machine import hardware
from tests.support.devices import AMD_WITHOUT_BFLOAT16, AMD_WITHOUT_KERNELS, RTX_4090, WITHOUT_BFLOAT16, install_cards


class OfflinePeer(Peer):
    manifest = None
    layout = None

    def __init__(self, model_type="llama", **settings):
        self.manifest = RunManifest(model=ModelSpec(config={"model_type": model_type}))
        super().__init__(Mock(), PeerConfig(**settings))

    def _open(self):
        self._session.log = Mock()


@pytest.mark.parametrize(
    ("cards", "model_type", "device", "dtype"),
    [
        ([RTX_4090], "gemma2", "cuda:0", torch.bfloat16),
        ([WITHOUT_BFLOAT16], "llama", "cuda:0", torch.float16),
        ([WITHOUT_BFLOAT16], "gemma2", "cuda:0", torch.float32),
        ([AMD_WITHOUT_KERNELS], "llama", "cpu", torch.float32),
        ([AMD_WITHOUT_KERNELS, AMD_WITHOUT_BFLOAT16], "llama", "cuda:1", torch.float16),
    ],
)
def test_the_device_and_the_precision_suit_the_card(monkeypatch, cards, model_type, device, dtype):
    install_cards(monkeypatch, *cards)
    monkeypatch.setattr(hardware, "_reserved", set())
    peer = OfflinePeer(model_type, dtype="auto")
    assert (str(peer.device), peer.dtype) == (device, dtype)


def test_a_peer_lives_as_long_as_its_supervisor():
    peer = OfflinePeer(device="cpu")
    supervisor = peer._session.supervisor
    reference = weakref.ref(peer)
    del peer
    gc.collect()
    assert reference().control is supervisor.control


def test_a_refit_starts_from_the_users_settings_and_happens_once(monkeypatch):
    def plan(quantized):
        return SimpleNamespace(settings=lambda: {"quantize_base": quantized}, work=SimpleNamespace(on_cpu=False))

    quantized_plan = Mock(side_effect=[None, plan(True)])
    monkeypatch.setattr(fitting, "fit_learner", lambda *_: plan(False))
    monkeypatch.setattr(fitting, "quantized_plan", quantized_plan)
    monkeypatch.setattr(fitting, "pause_warning", lambda *_: None)
    peer = OfflinePeer(device="cpu")
    peer._fitting.fit(peer.manifest, peer.layout, 1)
    assert [peer._refit() for _ in range(3)] == [False, True, False]
    assert peer.config.quantize_base
    assert "quantize_base" not in quantized_plan.call_args.args[2].model_fields_set
    assert [call.args[0] for call in peer._session.log.note.call_args_list] == ["fit", "fit"]
