"""In lockstep, a learner with several ranks produces the same run as one rank with the same global batch."""

from __future__ import annotations

import threading
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from pathlib import Path
from tempfile import mkdtemp
from typing import Any

import pytest
import torch
from safetensors.torch import load_file
from torch import Tensor

import geo_diloco
from geo_diloco.errors import RankError, ResourceError
from geo_diloco.learner.distributed.group import RankGroup
from geo_diloco.learner.loop.builtin import inner_step, make_optimizer, train
from geo_diloco.manifest import (
    CodecSpec,
    DataSpec,
    EvalSpec,
    InnerSpec,
    LoraSpec,
    ModelSpec,
    RunManifest,
    StopSpec,
    SyncSpec,
)
from geo_diloco.node import export
from tests.support.model_folders import tiny_model
from tests.support.ranks.models import wrap
from tests.support.torchrun import run_ranks
from tests.support.waiting import LIMIT_S, wait_until

pytestmark = pytest.mark.integration

MACHINE = {"device": "cpu", "dht_host": "none"}
MANIFEST = RunManifest(
    name="parallel",
    model=ModelSpec(factory="tests.support.ranks.models:awkward", factory_arguments={"experts": 4}),
    data=DataSpec(sequence_length=16, batch_size=5),
    inner=InnerSpec(learning_rate=1e-3, schedule="constant", warmup_steps=2, gradient_clip=0.5),
    sync=SyncSpec(
        interval_steps=4, num_fragments=2, overlap_steps=1, quorum=1, grace=False, lockstep=True, split_above=700
    ),
    codec_up=CodecSpec(name="none"),
    codec_down=CodecSpec(name="none"),
    stop=StopSpec(commits=6),
    evaluation=EvalSpec(every_seconds=0.0),
)


class Comparison:
    """Trains a reference on rank 0 alone, and compares other runs of the same manifest with it."""

    def __init__(self, folder: str, manifest: RunManifest) -> None:
        self._group, self._folder, self._manifest = RankGroup.connect(), folder, manifest
        self._expected = self._run(train, parallel="off")

    def check(self, loop: Callable[[Any], object] = train, **options: Any) -> None:
        actual = self._run(loop, **options)
        if self._group.is_leader:
            difference = max(float((actual[name] - tensor).abs().max()) for name, tensor in self._expected.items())
            print(f"{options}: largest difference {difference:.1e}")
            torch.testing.assert_close(actual, self._expected, rtol=0, atol=1e-5)
        self._group.barrier()

    def _run(self, loop: Callable[[Any], object], **options: Any) -> dict[str, Tensor]:
        """Return the run's final weights on rank 0."""
        is_leader, folder = self._group.is_leader, Path(self._group.broadcast(mkdtemp(dir=self._folder)))
        with ExitStack() as stack:
            if is_leader:
                run = stack.enter_context(geo_diloco.found(self._manifest, run_dir=folder / "founder", **MACHINE))
            invite = self._group.broadcast(run.invite if is_leader else None)
            if is_leader or options.get("parallel") != "off":
                with geo_diloco.join(invite, run_dir=folder / "learner", threads=1, **MACHINE, **options) as peer:
                    loop(peer)
            if not is_leader:
                return {}
            assert run.wait_finished(LIMIT_S)
        export(folder / "founder", folder / "export")
        return load_file(next((folder / "export").glob("*.safetensors")))


def built_in_loop(folder: str) -> None:
    comparison = Comparison(folder, MANIFEST)
    comparison.check(parallel="ddp", micro_batch=2)
    comparison.check(parallel="fsdp", micro_batch=1)  # rank 1 has no sequence left for the third pass


@pytest.mark.slow
def test_ddp_and_fsdp_equal_one_rank(tmp_path: Path) -> None:
    run_ranks(built_in_loop, tmp_path)


def disturbed(peer: Any) -> None:
    """Pause rank 0 in the middle of a batch, and later put rank 1 over its memory limit."""
    sizes, activities, build = [], [], peer.build_model

    def resume() -> None:
        wait_until(lambda: peer.control.activity == "paused", "the pause")
        activities.append(peer.control.activity)
        peer.control.resume()

    def on_forward(_: object, inputs: tuple[Tensor]) -> Tensor:
        sizes.append(len(inputs[0]))
        if len(sizes) == 3 and peer.rank == 0:
            peer.control.pause("test")
            threading.Thread(target=resume).start()
            return torch.arange(4)[:, None].expand(4, 16)  # the abandoned pass uses every expert, unlike its retry
        return inputs[0]

    def build_model(**options: Any) -> Any:
        model = build(**options)
        model.register_forward_pre_hook(on_forward)
        return model

    peer.build_model = build_model
    peer.control.over_memory = lambda: peer.rank == 1 and len(sizes) == 6
    train(peer)
    if peer.rank == 0:
        assert activities == ["paused"] and sizes[:3] == [2, 1, 2] and set(sizes[8:]) == {1}, sizes


def out_of_memory(peer: Any) -> None:
    if peer.rank == 1:
        peer.control.over_memory = lambda: torch.empty(1 << 60)  # fails inside the forward pass
    train(peer)


def disturbances(folder: str) -> None:
    comparison = Comparison(folder, MANIFEST)
    for parallel in ("ddp", "fsdp"):
        comparison.check(disturbed, parallel=parallel, micro_batch=2)
    with pytest.raises(ResourceError if torch.distributed.get_rank() else RankError, match=r"--micro-batch|lost"):
        comparison.check(out_of_memory, parallel="fsdp")


@pytest.mark.slow
def test_ranks_stay_in_step_or_fail_together(tmp_path: Path) -> None:
    run_ranks(disturbances, tmp_path)


def with_muon(folder: str) -> None:
    for model in (MANIFEST.model, ModelSpec(pretrained=f"{folder}/base", lora=LoraSpec(rank=3, alpha=6.0))):
        comparison = Comparison(folder, replace(MANIFEST, model=model, inner=replace(MANIFEST.inner, optimizer="muon")))
        for parallel in ("ddp", "fsdp"):
            comparison.check(parallel=parallel)


@pytest.mark.slow
def test_muon_equals_one_rank(tmp_path: Path) -> None:
    tiny_model(vocab_size=257).save_pretrained(tmp_path / "base")
    run_ranks(with_muon, tmp_path)


def script(mode: str, peer: Any) -> None:
    model = wrap(peer.build_model(), mode)
    optimizer = make_optimizer(model, peer.manifest.inner)
    learner = peer.learner(model, optimizer)
    for batch in peer.data():
        inner_step(optimizer, model(batch) * peer.loss_scale, gradient_clip=peer.manifest.inner.gradient_clip)
        with torch.no_grad():
            loss = model(batch)
        if learner.step(tokens=batch.numel(), loss=loss):
            break


def scripts(folder: str) -> None:
    comparison = Comparison(folder, replace(MANIFEST, model=replace(MANIFEST.model, factory_arguments={})))
    for mode in ("hsdp", "fsdp+checkpoint+compile", "ddp+checkpoint+compile"):
        comparison.check(partial(script, mode))


@pytest.mark.slow
def test_scripts_on_four_ranks_equal_one_rank(tmp_path: Path) -> None:
    run_ranks(scripts, tmp_path, ranks=4)
