"""Oversized manifests, indexes and tokenizers are refused under a memory cap."""

from __future__ import annotations

import json
import resource
import sys
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import psutil
import pytest
import torch
from torch import nn

from geo_diloco.config import PeerConfig
from geo_diloco.data import chunks
from geo_diloco.data.index import FileList
from geo_diloco.data.tokenizer_files import load_tokenizer
from geo_diloco.errors import DataError, RemoteProtocolError, ResourceError
from geo_diloco.manifest import Asset, DataSpec, ModelSpec, RunManifest, SyncSpec
from geo_diloco.models import bounds
from geo_diloco.models.builder import model_factory, run_layout
from geo_diloco.node.resources.estimates import check_resources
from geo_diloco.node.resources.preflight import check_assets, check_update, checked_layout
from geo_diloco.protocol.messages import BlobRef
from tests.support.runtime.samples import D1, PEER, commit

CONFIG = PeerConfig(max_memory=2 << 30, device="cpu")
SMALL = {"model_type": "llama", "vocab_size": 256, "hidden_size": 16, "num_attention_heads": 2, "num_hidden_layers": 2}
NEO = {"model_type": "gpt_neo", "num_layers": 2, "attention_types": [[["global"], 2]]}


def with_config(**changes: Any) -> RunManifest:
    return RunManifest(model=ModelSpec(config=SMALL | changes), sync=SyncSpec(num_fragments=1))


@model_factory
def stack(width: int, depth: int) -> nn.Module:
    return nn.ParameterList(nn.Parameter(torch.empty(width, width).zero_()) for _ in range(depth))


def with_factory(**arguments: int) -> RunManifest:
    return replace(with_config(), model=ModelSpec(factory=f"{__name__}:stack", factory_arguments=arguments))


@pytest.fixture(autouse=True)
def _memory_cap(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    run_layout(with_config())  # imports transformers
    monkeypatch.setattr(bounds, "TENSORS_MAX", 500)
    monkeypatch.setattr(bounds, "SKELETON_BYTES_MAX", 128 << 20)
    before = resource.getrlimit(resource.RLIMIT_AS)
    resource.setrlimit(resource.RLIMIT_AS, (psutil.Process().memory_info().vms + (1 << 30), before[1]))
    yield
    resource.setrlimit(resource.RLIMIT_AS, before)


@pytest.mark.parametrize(
    ("manifest", "reason"),
    [
        (with_config(num_hidden_layers=10**9), "num_hidden_layers"),
        (with_config(text_config={"num_labels": 10**7}), "num_labels"),
        (with_config(num_hidden_layers=4000), "tensors"),
        (with_config(vocab_size=10**11), "TB of memory"),
        (with_config(intermediate_size=10**7), "GB of memory"),
        (with_config(**NEO, max_position_embeddings=10**6), "TB of memory"),
        (with_config(**NEO | {"attention_types": [[["global"] * 4000, 10**7]]}), "structure"),
        (with_factory(width=10**6, depth=1), "TB of memory"),
        (with_factory(width=1, depth=10**9), "tensors"),
    ],
)
def test_an_oversized_model_is_refused(manifest: RunManifest, reason: str) -> None:
    tracer = sys.gettrace()
    with pytest.raises(ResourceError, match=f"{reason}.*--no-resource-check"):
        checked_layout(manifest, CONFIG)
    assert sys.gettrace() is tracer


def test_ordinary_models_keep_their_layout() -> None:
    for manifest in (with_config(rope_theta=10**9), with_config(**NEO), with_factory(width=4, depth=2)):
        assert checked_layout(manifest, CONFIG) == run_layout(manifest)
    large = with_config(hidden_size=2048, intermediate_size=8192, num_hidden_layers=16, vocab_size=128_256)
    assert sum(each.numel() for each in bounds.bounded_skeleton(large.model, 8 << 30).parameters()) > 10**9


@pytest.mark.parametrize(
    "name", ["tokenizer/tokenizer.json", "model/generation_config.json", "model/fixed.safetensors", "a/b"]
)
def test_oversized_assets_are_refused(name: str) -> None:
    manifest = replace(with_config(), assets=(Asset(name=name, digest=D1, size=1 << 32),))
    with pytest.raises(ResourceError, match="too large"):
        check_assets(manifest, CONFIG)
    check_assets(manifest, PeerConfig(resource_check=False))


def test_the_model_is_checked_before_its_assets_are_downloaded() -> None:
    assets = (Asset(name="tokenizer/tokenizer.json", digest=D1, size=40 << 20),)
    check_assets(replace(with_config(), assets=assets))
    with pytest.raises(ResourceError, match="num_hidden_layers"):
        check_assets(replace(with_config(num_hidden_layers=10**9), assets=assets))


def test_oversized_batches_and_sequences_are_refused(tmp_path: Path) -> None:
    data = DataSpec(sequence_length=1 << 20, batch_size=1 << 16)
    for manifest, role in ((with_factory(width=4, depth=1), "learner"), (with_config(), "syncer")):
        check_resources(manifest, run_layout(manifest), role, CONFIG, tmp_path)
        with pytest.raises(ResourceError, match="max-memory"):
            check_resources(replace(manifest, data=data), run_layout(manifest), role, CONFIG, tmp_path)


def test_an_oversized_update_is_refused() -> None:
    check_update(commit(PEER, update=BlobRef(D1, 4 << 20)), (1 << 20,))
    with pytest.raises(RemoteProtocolError, match="update"):
        check_update(commit(PEER, update=BlobRef(D1, 5 << 20)), (1 << 20,))


def test_a_compressed_index_or_chunk_cannot_hold_unlimited_objects(monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(DataError, match="GB of memory"):
        FileList.from_bytes(chunks.compress(b'{"train":[' + b"{}," * 10**7 + b"{}]}"))
    monkeypatch.setattr(chunks, "RECORDS_MAX", 100)
    with pytest.raises(DataError, match="100 records"):
        list(chunks.decode_chunk(bytes(6000)))


DOUBLING = {"type": "Sequence", "normalizers": [{"type": "Replace", "pattern": {"String": "e"}, "content": "ee"}] * 40}


@pytest.mark.parametrize(
    ("definition", "reason"),
    [
        ({"model": {"type": "BPE", "vocab": {"a": 4 * 10**9}, "merges": []}}, "token id"),
        ({"model": {"type": "BPE", "vocab": {"e": 0}, "merges": []}, "normalizer": DOUBLING}, "times as long"),
        (None, "extra_ids"),
    ],
)
def test_a_tokenizer_that_expands_is_refused(tmp_path: Path, definition: Any, reason: str) -> None:
    (tmp_path / "tokenizer_config.json").write_text(
        json.dumps({"tokenizer_class": "ByT5Tokenizer", "extra_ids": 10**9})
    )
    if definition:
        (tmp_path / "tokenizer.json").write_text(json.dumps(definition))
    with pytest.raises(DataError, match=reason):
        load_tokenizer(tmp_path)
