"""Building a sharded model does not make the whole model resident on any rank."""

from __future__ import annotations

import re
import sys
from functools import partial
from pathlib import Path

import pytest
import torch

from geo_diloco.learner.distributed.group import RankGroup
from geo_diloco.learner.distributed.parallel import shard_model
from geo_diloco.manifest import ModelSpec
from geo_diloco.models.builder import build_model
from tests.support.model_folders import LLAMA
from tests.support.torchrun import run_ranks

pytestmark = [pytest.mark.integration, pytest.mark.slow]


def peak_bytes() -> int:
    return 1024 * int(re.findall(r"VmHWM:\s*(\d+)", Path("/proc/self/status").read_text())[0])


def build(assets: str) -> None:
    group, shard = RankGroup.connect(), partial(shard_model, device=torch.device("cpu"))
    build_model(ModelSpec(config=LLAMA), assets=Path(assets), shard=shard)  # completes the imports
    before = peak_bytes()
    config = LLAMA | {"hidden_size": 768, "intermediate_size": 2048, "num_hidden_layers": 12}
    model = build_model(ModelSpec(config=config), assets=Path(assets), shard=shard)
    share = (peak_bytes() - before) / sum(4 * parameter.numel() for parameter in model.parameters())
    print(f"peak memory grew by {share:.2f} of the model")
    assert 0.4 < share < 0.7
    group.barrier()


@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
def test_each_of_two_ranks_holds_half(tmp_path: Path) -> None:
    run_ranks(build, tmp_path)
