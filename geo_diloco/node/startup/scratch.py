"""Move the state of a founder or standby to scratch files if it does not fit in memory."""

from __future__ import annotations

from geo_diloco.common.observability import compared_sizes
from geo_diloco.node.context import NodeContext
from geo_diloco.node.resources.estimates import host_bytes, mapped_threads, memory_budget
from geo_diloco.runtime.driver import Worker
from geo_diloco.runtime.storage.disk import StoreFullError
from geo_diloco.runtime.storage.scratch import ScratchSpace


def map_state_if_needed(ctx: NodeContext, *, allocated_bytes: int = 0) -> None:
    """Choose where a new context keeps its state. `allocated_bytes` is memory in use that the state may take over."""
    budget, store = memory_budget(ctx.config, allocated_bytes), ctx.store
    if not (threads := mapped_threads(ctx.manifest, ctx.layout, ctx.kind, budget, ctx.run_dir.root)):
        return

    def take_space(size: int) -> None:
        if why := store.why_full(size):
            store.on_full(size)
            raise StoreFullError(why)
        if store.quota is not None:
            store.quota.add(size)

    ctx.outer.scratch = ctx.run_dir.scratch = ScratchSpace(ctx.run_dir.root, take_space)
    ctx.worker.close()
    ctx.worker = Worker("fold", threads)
    need, free = compared_sizes(host_bytes(ctx.manifest, ctx.layout, ctx.kind, ctx.config), max(0, budget))
    ctx.log.note(
        "memory",
        f"the run's state needs about {need} of memory, and {free} are available, so it is kept in temporary files in "
        f"{ctx.run_dir.root}; the speed of merges, evaluations and audits now depends on that disk",
    )
