"""NCCL is told of a GPU that is not the local rank's."""

import pytest
import torch

from geo_diloco.learner.distributed.group import _chosen_gpu


@pytest.mark.parametrize(("name", "is_told"), [("cuda:1", False), ("cuda:0", True), ("cuda", False), ("cpu", False)])
def test_only_another_gpu_is_named(monkeypatch, name, is_told):
    monkeypatch.setenv("LOCAL_RANK", "1")
    assert _chosen_gpu(torch.device(name)) == (torch.device(name) if is_told else None)
