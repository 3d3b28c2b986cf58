"""Train a small model to get realistic deltas for the benchmarks.

How well a delta compresses depends on how its magnitudes vary within each block. Random numbers are therefore no
substitute. Nor are a model's first steps, in which AdamW moves nearly all parameters by the same amount.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace

import torch
from torch import Tensor, nn

from geo_diloco.bench.harness.usage import check_memory
from geo_diloco.data.tokens import TokenStream
from geo_diloco.learner.loop.builtin import inner_step, make_optimizer, training_loss
from geo_diloco.manifest import DataSpec, ModelSpec, RunManifest
from geo_diloco.models.builder import build_model
from geo_diloco.numerics.fragments import Layout, gather, layout_from_module, named_trainable
from geo_diloco.numerics.merge import StreamingMerge, outer_gradient
from geo_diloco.numerics.outer import outer_update
from geo_diloco.planning.recipes.presets import demo_manifest, demo_model_config
from geo_diloco.planning.recipes.recipe import make_recipe

NUM_LEARNERS = 2
ANCHOR_STEPS = 120
INNER_STEPS = 24
TRAINING_BYTES = 50
"""Memory per parameter while the deltas are made, for two models and their optimizers."""


@dataclass(frozen=True)
class TrainedDeltas:
    """A learner's delta and the resulting outer update, as flat float32 vectors of the whole model."""

    layout: Layout
    delta_N: Tensor
    update_N: Tensor


def trained_deltas(*, hidden_size: int, num_layers: int, say: Callable[[str], None]) -> TrainedDeltas:
    """Train a byte-level Llama to an anchor, then continue a copy on each learner's data, and merge the deltas.

    The corpus is the standard library's source. Each copy keeps the anchor's optimizer state.
    """
    manifest = _manifest(hidden_size, num_layers)
    return _deltas(build_model(manifest.model), manifest, ANCHOR_STEPS, say)


def pretrained_deltas(name: str, *, say: Callable[[str], None]) -> TrainedDeltas:
    """Make deltas from a hub model or folder, with the learning rate of `init` and one sequence per step."""
    recipe = make_recipe(ModelSpec(pretrained=name), DataSpec(), on_gpu=False, note=say)
    check_memory(f"--model {name}", TRAINING_BYTES * recipe.parameters)
    manifest = replace(recipe.manifest, data=replace(recipe.manifest.data, batch_size=1))
    return _deltas(build_model(manifest.model, with_weights=True), manifest, INNER_STEPS, say)


def _deltas(anchor: nn.Module, manifest: RunManifest, anchor_steps: int, say: Callable[[str], None]) -> TrainedDeltas:
    layout = layout_from_module(anchor, num_fragments=1)
    say(f"training {layout.num_elements[0]:,} parameters for {anchor_steps + NUM_LEARNERS * INNER_STEPS} inner steps")
    optimizer = make_optimizer(anchor, manifest.inner)
    _train(anchor, optimizer, manifest, share=0, num_steps=anchor_steps)
    theta_N = gather(named_trainable(anchor), layout, 0)
    merge = StreamingMerge(layout, 0, manifest.sync.merge, embeddings=manifest.sync.merge_embeddings)
    for share in range(1, 1 + NUM_LEARNERS):
        replica = copy.deepcopy(anchor)
        replica_optimizer = make_optimizer(replica, manifest.inner)
        replica_optimizer.load_state_dict(copy.deepcopy(optimizer.state_dict()))
        _train(replica, replica_optimizer, manifest, share=share, num_steps=INNER_STEPS)
        delta_N = gather(named_trainable(replica), layout, 0) - theta_N
        merge.add(outer_gradient(delta_N, form="base-relative", drift=None), 1.0)
    update_N = outer_update(merge.result().gradient, None, None, eta=manifest.outer.eta, mu=manifest.outer.mu)
    return TrainedDeltas(layout, delta_N, update_N)


def _manifest(hidden_size: int, num_layers: int) -> RunManifest:
    demo = demo_manifest()
    size = {"hidden_size": hidden_size, "intermediate_size": 2 * hidden_size, "num_hidden_layers": num_layers}
    return replace(
        demo,
        model=ModelSpec(config=demo_model_config() | size),
        data=replace(demo.data, batch_size=4),
        inner=replace(demo.inner, learning_rate=1e-3),
    )


def _train(
    model: nn.Module, optimizer: torch.optim.Optimizer, manifest: RunManifest, *, share: int, num_steps: int
) -> None:
    batches: Iterator[Tensor] = iter(TokenStream(manifest.data, share=share))
    model.train()
    for _ in range(num_steps):
        inner_step(optimizer, training_loss(model, next(batches)), gradient_clip=manifest.inner.gradient_clip)
