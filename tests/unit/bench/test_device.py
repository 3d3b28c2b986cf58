"""The report of `bench device`."""

from __future__ import annotations

import socket
from pathlib import Path
from unittest.mock import Mock

import pytest
import torch

from geo_diloco.bench.cases import device, device_paths
from geo_diloco.manifest import DataSpec, ModelSpec, RunManifest
from geo_diloco.models import attention


@pytest.mark.slow
def test_the_report_survives_a_failure_and_a_missing_dht_and_names_no_machine(monkeypatch):
    spec = ModelSpec(config=device_paths._LLAMA | {"num_hidden_layers": 3})
    small = RunManifest(model=spec, data=DataSpec(sequence_length=16, batch_size=1))
    error = RuntimeError(f"no kernel on {socket.gethostname()} in {Path.home() / 'lib.so'}\nor D:\\ann\\lib.dll")
    monkeypatch.setattr(device, "_manifest", lambda *_, **__: small)
    monkeypatch.setattr(device, "llama_config", lambda size: spec.config)
    monkeypatch.setattr(device, "empty_caches", Mock())
    monkeypatch.setattr(device, "has_dht", lambda: False)
    monkeypatch.setattr(device_paths, "four_bits", Mock(side_effect=error))
    result = device.measure_device({"device": "cpu"}, size=None, seconds=0.0, say=print)
    assert result["run"].startswith("skipped")
    assert result["four_bits"] == "failed: RuntimeError: no kernel on ... in ... or ..."
    assert result["verdict"] == "unexpected four_bits; please report this output", result


def test_a_kernel_that_mixes_examples_is_noticed(monkeypatch):
    whole_rows = attention.ExampleBounds.of([128, 128], torch.device("cpu"))
    monkeypatch.setattr(attention, "_read_examples", lambda _: whole_rows)
    with pytest.raises(ArithmeticError, match="gradient cosine"):
        device_paths.packed_lora(torch.device("cpu"), torch.float32)
