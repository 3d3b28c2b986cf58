"""Audits share the evaluator's model with held-out measurements, and are always answered."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
import torch

from geo_diloco.manifest import ModelSpec, RunManifest, Seq, SyncSpec, Version
from geo_diloco.models.builder import build_model
from geo_diloco.node.handlers import evaluation, evaluation_model
from geo_diloco.numerics.codecs import frame as codec
from geo_diloco.numerics.fragments import gather, layout_from_module, named_trainable
from geo_diloco.protocol.chain.ledger import Ledger
from geo_diloco.protocol.effects import Audit, Evaluate, MergeInput
from geo_diloco.protocol.events import Audited, Evaluated
from geo_diloco.runtime.driver import Driver
from tests.support.node.contexts import node_context
from tests.support.node.fake_core import ANN, P0, UP, RecordingCore

MANIFEST = RunManifest(
    model=ModelSpec(factory="tests.support.tiny_language:tiny_language", factory_arguments={"width": 8}),
    sync=SyncSpec(num_fragments=1),
)
BATCH = torch.arange(32).view(2, 16)


class RunningCore(RecordingCore):
    is_ending = False
    has_evaluators = False
    ledger = Ledger()
    rules = MANIFEST.rules()


@pytest.mark.parametrize("is_mapped", [False, True])
def test_an_audit_outlives_its_blobs_and_does_not_disturb_measurements(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_mapped: bool
) -> None:
    if is_mapped:
        monkeypatch.setattr(evaluation_model, "MAPPED_BYTES_MIN", 0)
    model = build_model(MANIFEST.model)
    layout, tensors = layout_from_module(model, num_fragments=1), named_trainable(model)
    model(input_ids=BATCH, labels=BATCH).loss.backward()
    gradient = gather({name: each.grad for name, each in tensors.items()}, layout, P0)
    frames = [codec.encode(rate * gradient, UP, layout_digest=layout.digest, fragment=P0) for rate in (-0.1, 0.1)]

    async def run() -> None:
        core, ctx = RunningCore(), node_context("syncer", tmp_path, MANIFEST, layout)
        ctx.outer.start_fragment(P0, gather(tensors, layout, P0))
        driver, handler = Driver(core, log=ctx.log), evaluation.EvaluationHandler(ctx, lambda count: [BATCH])
        do = handler.interpreters(driver)
        audit = Audit(P0, tuple(MergeInput(ANN, ctx.store.put(frame), Version(0), 1.0) for frame in frames))
        try:
            await handler.prepare()
            do[Audit](audit)
            do[Evaluate](Evaluate(Seq(1)))
            (measured,) = await core.wait_for(Evaluated)
            do[Evaluate](Evaluate(Seq(2)))
            do[Audit](audit)
            assert (await core.wait_for(Evaluated, 2))[1].loss == measured.loss
            do[Audit](audit)
            for each in audit.inputs:
                ctx.store.delete(each.blob)
            await core.wait_for(Audited, 3)
            do[Audit](audit)
            _, busy, done, missing = await core.wait_for(Audited, 4)
            assert missing.losses == ()
            assert busy.losses == done.losses, "an audit also runs during a measurement"
            at_theta, descent, ascent = done.losses
            assert descent < at_theta < ascent and at_theta == pytest.approx(measured.loss)
            for number in (3, 4):
                for frame in frames:
                    ctx.store.put(frame)
                do[Audit](audit)
                do[Evaluate](Evaluate(Seq(number)))
                await core.wait_for(Audited, number + 2)
                results = await core.wait_for(Evaluated, number)
            assert (results[2].loss is None) == is_mapped
            assert results[3].loss == measured.loss, "a measurement never yields to audits twice in a row"
        finally:
            await driver.close()
            handler.close()
            ctx.worker.close()
            ctx.chain.close()

    asyncio.run(run())


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
def test_a_gpu_measures_under_autocast_and_repeats_a_float16_overflow(tmp_path, dtype) -> None:
    layout = layout_from_module(build_model(MANIFEST.model), num_fragments=1)
    seen = []

    async def run() -> None:
        ctx = node_context("syncer", tmp_path, MANIFEST, layout)
        handler = evaluation.EvaluationHandler(ctx, lambda count: [BATCH])
        await handler.prepare()
        handler._model.dtype = dtype
        handler._model._loss_on_gpu(lambda model: seen.append((torch.eye(2) @ torch.eye(2)).dtype))
        handler.close()
        ctx.worker.close()
        ctx.chain.close()

    asyncio.run(run())
    assert seen == ([dtype] if dtype == torch.bfloat16 else [dtype, torch.float32])
