"""Layouts of wrapped models, and of models with split tensors."""

from __future__ import annotations

import json
import statistics
from dataclasses import replace

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.testing._internal.distributed.fake_pg import FakeStore

from geo_diloco.errors import LayoutError
from geo_diloco.manifest import ModelSpec, RunManifest, SyncSpec
from geo_diloco.models.builder import build_model, build_skeleton, model_factory
from geo_diloco.node.resources.preflight import learner_layout
from geo_diloco.numerics.fragments import Layout, gather, layout_for_run, layout_from_module, named_trainable, scatter_
from geo_diloco.numerics.merge import StreamingMerge


@model_factory
def tied(wrapped: bool = False) -> nn.Module:
    model = nn.Sequential()
    model.embed, model.module, model.lm_head = nn.Embedding(37, 4), nn.Linear(4, 4), nn.Linear(4, 37, bias=False)
    model.lm_head.weight = model.embed.weight
    if wrapped:
        model.module = checkpoint_wrapper(model.module).bfloat16()
    return model


def split(model: nn.Module) -> Layout:
    return layout_from_module(model, num_fragments=3, split_above=40)


def factory_run(**arguments: bool) -> RunManifest:
    model = ModelSpec(factory=f"{__name__}:tied", factory_arguments=arguments)
    return RunManifest(model=model, sync=SyncSpec(num_fragments=2))


def test_wrappers_sharding_and_dtype_make_no_difference() -> None:
    layout = split(tied())
    dist.init_process_group("fake", rank=7, world_size=8, store=FakeStore())  # this rank has empty shards
    try:
        ddp = nn.parallel.DistributedDataParallel(tied(wrapped=True), init_sync=False)
        sharded = fully_shard(tied(wrapped=True).float(), mesh=init_device_mesh("cpu", (8,)))
        for model in (ddp, torch.compile(ddp, backend="eager"), sharded, checkpoint_wrapper(tied().bfloat16())):
            assert split(model) == layout
            assert list(layout.bind(model)) == ["embed.weight", "module.bias", "module.weight"]
    finally:
        dist.destroy_process_group()


def test_factory_with_wrappers_and_bf16_keeps_its_stored_digest() -> None:
    manifest = factory_run(wrapped=True)
    model = build_model(manifest.model)
    layout = layout_for_run(model, manifest)
    assert layout.digest == "70da62f3825613dd40dd1a80846759d30bca1958e79cd3cb63f20d787c0821cd"
    assert learner_layout(model, manifest) == layout
    assert torch.equal(gather(named_trainable(model), layout, 1), gather(layout.bind(model), layout, 1))
    assert learner_layout(model, factory_run()) == layout_for_run(tied(), factory_run()) != layout


def test_frozen_and_untied_tensors_are_named() -> None:
    model = tied()
    model.embed.requires_grad_(False)
    with pytest.raises(LayoutError, match=r"'embed\.weight' is frozen here.*requires_grad=True"):
        learner_layout(model, factory_run())
    model = tied()
    model.lm_head = nn.Linear(4, 37, bias=False)
    with pytest.raises(LayoutError, match=r"'lm_head\.weight'.*ties"):
        split(tied()).bind(model)


def test_split_tensors_merge_on_any_default_device() -> None:
    first, second, merged = tied(), tied(), tied()
    with torch.device("meta"):
        layout = Layout.from_json(split(first).to_json())
        for fragment in range(3):
            merge = StreamingMerge(layout, fragment, "rda")
            for model in (first, second):
                merge.add(gather(layout.bind(model), layout, fragment), 1.0)
            scatter_(merge.result().gradient, layout.bind(merged), layout, fragment)
    assert {spec.fragment for spec in layout.tensors if spec.embedding} == {0, 1, 2}
    assert torch.equal(merged.lm_head.weight, (first.embed.weight + second.embed.weight) / 2)


@pytest.mark.parametrize("rows", [[0, 2], [1, 4], [3, 4], [2, 5], [4, 2], [2], [2.0, 4], None, "24"])
def test_rows_must_cover_the_tensor(rows: object) -> None:
    document = json.loads(layout_from_module(nn.Embedding(4, 2), num_fragments=2, split_above=4).to_json())
    assert document["tensors"][1]["rows"] == [2, 4]
    document["tensors"][1]["rows"] = rows
    with pytest.raises(LayoutError):
        Layout.from_json(json.dumps(document))


def test_embeddings_of_a_few_million_elements_are_spread_over_the_fragments() -> None:
    model = nn.Sequential(nn.Embedding(50_304, 128), *(nn.Linear(128, 512) for _ in range(24)))
    sizes = layout_for_run(model, RunManifest()).num_elements
    assert max(sizes) < 1.5 * min(sizes)


def test_small_models_stay_whole_and_parts_are_bounded() -> None:
    assert not any(spec.rows for spec in layout_for_run(tied(), factory_run()).tensors)
    assert len(layout_from_module(nn.Embedding(16000, 1), num_fragments=2, split_above=1).tensors) == 16


@pytest.mark.parametrize(("width", "inner", "layers", "billions"), [(2048, 8192, 16, 1.2), (4096, 14336, 32, 8.0)])
def test_llama_fragments_are_balanced(width: int, inner: int, layers: int, billions: float) -> None:
    config = {"model_type": "llama", "vocab_size": 128256, "hidden_size": width, "intermediate_size": inner}
    config |= {"num_hidden_layers": layers, "num_key_value_heads": 8, "tie_word_embeddings": billions < 2}
    manifest = RunManifest(model=ModelSpec(config=config))
    model = build_skeleton(manifest.model)
    new, stored = (layout_for_run(model, each) for each in (manifest, replace(manifest, founder="a" * 64)))
    assert sum(new.num_elements) == sum(stored.num_elements) == pytest.approx(billions * 1e9, rel=0.04)
    assert max(new.num_elements) < 1.05 * statistics.median(new.num_elements)
    assert all(spec.embedding for spec in new.tensors if spec.rows)
    assert max(stored.num_elements) == 128256 * width
    assert layout_for_run(model, replace(manifest, sync=SyncSpec(split_above=0))) == stored
