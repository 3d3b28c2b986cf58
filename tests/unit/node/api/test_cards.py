"""A script's peer gets a device and a precision that work on the card."""

import gc
import weakref
from unittest.mock import Mock

import pytest
import torch

from geo_diloco.config import PeerConfig
from geo_diloco.manifest import ModelSpec, RunManifest
from geo_diloco.node.api import fitting
from geo_diloco.node.api.peer import Peer
from geo_diloco.node.machine import hardware
from geo_diloco.node.resources.fitting import TrainingPlan
from geo_diloco.node.resources.training_memory import Workload
from tests.support.devices import AMD_WITHOUT_BFLOAT16, AMD_WITHOUT_KERNELS, RTX_4090, WITHOUT_BFLOAT16, install_cards


class OfflinePeer(Peer):
    manifest = None
    layout = None

    def __init__(self, model_type="llama", **settings):
        self.manifest = RunManifest(model=ModelSpec(config={"model_type": model_type}))
        super().__init__(Mock(), PeerConfig(**settings))

    def _open(self):
        self._session.log = Mock()
        self._session.run_dir = Mock()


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


def test_each_refit_starts_from_the_users_settings_and_the_last_plan(monkeypatch):
    plans = [
        TrainingPlan(
            "float32", Workload(rows=1, micro_batch=1, on_cpu=False, quantized=level > 0, streamed=level > 1), 0, 0
        )
        for level in range(3)
    ]
    smaller_plan = Mock(side_effect=[*plans[1:], None])
    monkeypatch.setattr(fitting, "fit_learner", lambda *_, **__: plans[0])
    monkeypatch.setattr(fitting, "smaller_plan", smaller_plan)
    monkeypatch.setattr(fitting, "pause_warning", lambda *_: None)
    peer = OfflinePeer(device="cpu")
    peer._fitting.fit(peer.manifest, peer.layout, 1)
    assert [peer._refit() for _ in range(3)] == [True, True, False]
    assert peer._placement.quantize and peer._placement.streaming
    assert [call.args[3] for call in smaller_plan.call_args_list] == [each.work for each in plans]
    assert "quantize_base" not in smaller_plan.call_args.args[2].model_fields_set
    assert [call.args[0] for call in peer._session.log.note.call_args_list] == ["fit"] * 3
