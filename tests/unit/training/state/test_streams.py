"""Uploads to a device without streams, such as MPS."""

from unittest.mock import Mock

import pytest
import torch

from geo_diloco.training.state.streams import add_from_host


def test_a_full_device_adds_on_the_host_and_other_errors_propagate():
    tensor = torch.ones(3)
    host = torch.ones(3)
    host.to = Mock(side_effect=RuntimeError("MPS backend out of memory (MPS allocated: 5 GB)"))
    add_from_host([(tensor, host)])()
    assert tensor.tolist() == [2, 2, 2]
    host.to = Mock(side_effect=RuntimeError("the device is lost"))
    with pytest.raises(RuntimeError, match="lost"):
        add_from_host([(tensor, host)])
