"""Rebuild the initial weights of a young run, so that a joining peer need not download them.

Only bytes that match the snapshot's digests are stored. Everything else is downloaded as usual.
"""

from __future__ import annotations

from geo_diloco.devices.heap import release_free_memory
from geo_diloco.errors import LayoutError, ModelError
from geo_diloco.manifest import ModelSpec
from geo_diloco.models.builder import initial_trainable
from geo_diloco.node.context import NodeContext
from geo_diloco.numerics.fragments import bytes_from_vector, fragment_digest, gather
from geo_diloco.protocol.messages import Snapshot


def store_initial_fragments(ctx: NodeContext, snapshot: Snapshot) -> int:
    """Store the snapshot's fragments that no merge has changed yet, and return their bytes. Blocks."""
    unmerged = [p for p, head in enumerate(snapshot.heads) if head.version == 0]
    if ctx.outer.with_momentum:
        for p in unmerged:
            if not ctx.store.has(snapshot.momentum[p]):
                ctx.store.put(bytes(snapshot.momentum[p].size))
    missing = [p for p in unmerged if not ctx.store.has(snapshot.theta[p])]
    fits_memory = ctx.outer.scratch is None
    if not (missing and fits_memory and _follows_from_manifest(ctx.manifest.model)):
        return 0
    try:
        return _store_matching(ctx, snapshot, missing)
    except (LayoutError, ModelError) as error:
        ctx.log.note("join", f"the initial weights can't be rebuilt here, so they are downloaded: {error}")
        return 0
    finally:
        release_free_memory()  # the model would stay in this thread's heap, which training does not reuse


def _store_matching(ctx: NodeContext, snapshot: Snapshot, fragments: list[int]) -> int:
    tensors = ctx.layout.tensors_of(initial_trainable(ctx.manifest.model, assets=ctx.run_dir.assets))
    vectors = ((p, gather(tensors, ctx.layout, p)) for p in fragments)
    matching = (vector for p, vector in vectors if fragment_digest(vector) == snapshot.heads[p].state_digest)
    return sum(ctx.store.put(bytes_from_vector(vector)).size for vector in matching)


def _follows_from_manifest(spec: ModelSpec) -> bool:
    """Return whether the seed and the run's assets determine the initial weights, without any code of the user."""
    if spec.config is None or spec.factory is not None:
        return False
    return spec.lora is not None or spec.pretrained is None or spec.from_scratch
