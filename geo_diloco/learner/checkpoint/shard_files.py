"""The files of a checkpoint that several ranks wrote: one safetensors file per rank, and a JSON index.

The index replaces the metadata file of `torch.distributed.checkpoint`, which is a pickle.
"""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from pydantic import BaseModel, Field, NonNegativeInt

from geo_diloco.errors import RunDirError

INDEX = "shards.json"
VERSION = 1


def rank_file(rank: int) -> str:
    return f"rank-{rank:05d}.safetensors"


class StoredShard(BaseModel):
    """A rectangular slice of a tensor. The rank's file stores it under the tensor's name."""

    rank: NonNegativeInt
    offsets: list[NonNegativeInt]
    sizes: list[NonNegativeInt]


class StoredTensor(BaseModel):
    shape: list[NonNegativeInt]
    dtype: str
    is_dtensor: bool = False
    shards: list[StoredShard]


class ShardIndex(BaseModel):
    version: int = VERSION
    tensors: dict[str, StoredTensor]
    ranks: list[dict[str, Any]] = Field(min_length=1)
    """Each rank's state other than tensors."""

    @property
    def files(self) -> list[str]:
        return [rank_file(rank) for rank in range(len(self.ranks))]

    @classmethod
    def read(cls, folder: Path) -> ShardIndex:
        data = json.loads((folder / INDEX).read_text("utf-8"))
        if data["version"] != VERSION:
            raise RunDirError(f"the checkpoint {folder} has format {data['version']}; upgrade geo-diloco to read it")
        return cls.model_validate(data)

    def write(self, folder: Path) -> None:
        # The json module keeps infinities, which schedulers use; pydantic would write null.
        (folder / INDEX).write_text(json.dumps(self.model_dump(), separators=(",", ":")), "utf-8")
