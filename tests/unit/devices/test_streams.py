"""Transfers with a second card, and with a device without streams, such as MPS."""

from unittest.mock import MagicMock, Mock

import pytest
import torch

from geo_diloco.devices import streams
from geo_diloco.devices.streams import Uploader, add_from_host, copy_to_host
from tests.support.devices import RTX_4090, install_cards


def test_a_full_device_adds_on_the_host_and_other_errors_propagate():
    tensor = torch.ones(3)
    host = torch.ones(3)
    host.to = Mock(side_effect=RuntimeError("MPS backend out of memory (MPS allocated: 5 GB)"))
    add_from_host([(tensor, host)])()
    assert tensor.tolist() == [2, 2, 2]
    host.to = Mock(side_effect=RuntimeError("the device is lost"))
    with pytest.raises(RuntimeError, match="lost"):
        add_from_host([(tensor, host)])


def test_a_thread_that_begins_on_the_first_card_touches_only_the_second(monkeypatch):
    install_cards(monkeypatch, RTX_4090, RTX_4090)
    second = torch.device("cuda", 1)
    touched = []

    def touch(*_):
        touched.append(torch.cuda.current_device())
        return MagicMock()

    monkeypatch.setattr(torch.cuda, "Stream", Mock())
    monkeypatch.setattr(torch.cuda, "Event", Mock())
    monkeypatch.setattr(torch.cuda, "stream", touch)
    monkeypatch.setattr(streams, "_download", lambda *_: Mock(synchronize=touch))
    monkeypatch.setattr(torch.cuda, "current_stream", Mock())
    copy_to_host([(Mock(device=second), Mock())])()
    Uploader(second).upload([], None)
    assert touched == [1, 1]


def test_a_copy_to_unpinned_memory_is_left_to_the_thread_that_waits(monkeypatch):
    install_cards(monkeypatch, RTX_4090)
    for name in ("Stream", "Event", "current_stream"):
        monkeypatch.setattr(torch.cuda, name, Mock())
    monkeypatch.setattr(streams, "_download", download := Mock())
    tensor = MagicMock(device=torch.device("cuda", 0))
    tensor.to.return_value.device = tensor.device
    wait = copy_to_host([(tensor, torch.zeros(3))])
    assert (tensor.to.call_count, download.call_count) == (1, 0)
    wait()
    wait()
    assert download.call_count == 1
