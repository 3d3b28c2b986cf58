"""A stand-in for the peer of the built-in training loop."""

from __future__ import annotations

from collections.abc import Iterator

import torch
from torch import Tensor, nn

from geo_diloco.config import PeerConfig
from geo_diloco.learner.port import FinishOrder
from geo_diloco.learner.step import Learner, LearnerSetup
from geo_diloco.models.frozen import Placement
from tests.support.training.toy import ScriptedPort, layout_of, make_manifest, make_toy, vectors_of


class OnePeer:
    """A peer whose run ends after a number of steps."""

    world_size = 1
    _placement = Placement()

    def __init__(self, num_steps: int, dtype: torch.dtype = torch.float32) -> None:
        self.manifest = make_manifest()
        self.device = torch.device("cpu")
        self.dtype = dtype
        self.config = PeerConfig()
        self.port = ScriptedPort()
        self._num_steps = num_steps

    def build_model(self, *, initialize: bool = True) -> nn.Module:
        self.model = make_toy()
        return self.model

    def learner(self, model: nn.Module, optimizer: torch.optim.Optimizer) -> Learner:
        layout = layout_of(model)
        setup = LearnerSetup(manifest=self.manifest, layout=layout, theta=vectors_of(model, layout), save_every_s=0.0)
        return Learner(model, optimizer, self.port, setup)

    def _refit(self) -> bool:
        return False

    def data(self) -> Iterator[Tensor]:
        row = torch.arange(11).repeat(4, 1)
        for number in range(1000):
            if number == self._num_steps - 1:
                self.port.orders.append(FinishOrder("enough"))
            yield row
