"""Small runs for testing the training simulator: a model of a few thousand parameters on the demo's text."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from geo_diloco.config import FaultPlan
from geo_diloco.manifest import CodecSpec, DataSpec, EvalSpec, InnerSpec, ModelSpec, OuterSpec, RunManifest, StopSpec
from geo_diloco.planning.recipes.presets import demo_manifest
from geo_diloco.sim.train.fleet import TrainingFleet, TrainingMachine

TOKENS_PER_STEP = 2 * 32


def small_manifest(*, tokens: int, **sync: Any) -> RunManifest:
    """Return a manifest with a budget of `tokens`. `sync` overrides the demo's synchronisation settings."""
    rules = {"interval_steps": 8, "num_fragments": 2} | sync
    return RunManifest(
        model=ModelSpec(factory="tests.support.tiny_language:tiny_language", factory_arguments={"width": 16}, seed=5),
        data=DataSpec(sequence_length=32, batch_size=2, num_shares=4, seed=5),
        inner=InnerSpec(learning_rate=3e-3, schedule="constant", warmup_steps=4),
        sync=replace(demo_manifest().sync, **rules),
        outer=OuterSpec(eta=0.7, mu=0.5),
        stop=StopSpec(tokens=tokens),
        evaluation=EvalSpec(every_seconds=0.0, sequences=8),
    )


def transformer() -> ModelSpec:
    """Return a tiny transformer. It is slower than the default model, but its loss is sensitive to faulty merging."""
    config = dict(demo_manifest().model.config or {}) | {"hidden_size": 16, "intermediate_size": 32}
    config |= {"num_hidden_layers": 1, "num_attention_heads": 2, "num_key_value_heads": 2}
    return ModelSpec(config=config, seed=5)


def lockstep_manifest(*, num_learners: int, num_steps: int, **sync: Any) -> RunManifest:
    """Return a manifest equal to synchronous DiLoCo: one fragment, K = M, plain mean, no overlap, carry or encoding."""
    rules = {
        "num_fragments": 1,
        "overlap_steps": 0,
        "quorum": num_learners,
        "kappa": 0.0,
        "merge": "mean",
        "lockstep": True,
    }
    manifest = small_manifest(tokens=num_learners * num_steps * TOKENS_PER_STEP, **(rules | sync))
    return replace(manifest, codec_up=CodecSpec(name="none"), codec_down=CodecSpec(name="none"))


def fleet(*step_ms: int, **changes: Any) -> TrainingFleet:
    """Return a fleet of learners with these step times, on fast links."""
    link: dict[str, Any] = {"up_mbit": 100.0, "down_mbit": 100.0, "delay_ms": 5}
    plan, joins = FaultPlan(faults=changes.pop("faults", ())), changes.pop("joins", ())
    plan = changes.pop("plan", plan)
    machines = tuple(TrainingMachine(step_ms=ms, **(link | changes)) for ms in step_ms)
    return TrainingFleet(machines=machines, plan=plan, joins=joins)
