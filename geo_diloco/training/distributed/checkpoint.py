"""The collective part of checkpointing. Restoring needs none: each rank reads its own shards."""

from __future__ import annotations

from pathlib import Path

import torch.distributed as dist

from geo_diloco.training.state.saving import SavedState


def write_shards(saved: SavedState, draft: Path, group: dist.ProcessGroup) -> list[str]:
    """Write this rank's file into `draft`, and return what could not be stored. Rank 0 also writes the index.

    Raises RunDirError on all ranks if one cannot write. The files are neither hashed nor synced yet.
    """
    from geo_diloco.training.state.shard_storage import save_shards

    tensors, extra = saved.capture_rank()
    save_shards(tensors, extra, draft, group)
    return list(extra["not_saved"])
