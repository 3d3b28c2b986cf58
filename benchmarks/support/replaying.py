"""Learners without models, which upload frames that were encoded in advance, to load a real syncer."""

from __future__ import annotations

import asyncio
import os
import random
import struct
import sys
from functools import partial
from itertools import accumulate
from pathlib import Path

import torch

import geo_diloco
from benchmarks.parts import crowd_learners
from geo_diloco.manifest import RunManifest
from geo_diloco.numerics.codecs.fragment import encode_fragment
from geo_diloco.numerics.codecs.frame import inspect
from geo_diloco.numerics.fragments import Layout
from geo_diloco.protocol.effects import TakeSample
from geo_diloco.protocol.events import DeltaEncoded, SampleTaken
from geo_diloco.protocol.messages import BlobRef
from geo_diloco.runtime.storage.store import BlobStore

BENCHMARKS = Path(__file__).resolve().parents[1]
SHUFFLED_PARTS_MIN = 26
"""A frame with fewer parts has too few orders to give each learner its own."""
Frames = list[tuple[BlobRef, float]]
"""A learner's blob and its norm, for each fragment."""


def use_checkout(checkout: Path | None) -> None:
    """Make this benchmark and its children use the package of a checkout, by starting it again if necessary."""
    package = (checkout or BENCHMARKS.parent).resolve() / "geo_diloco"
    if not package.is_dir():
        sys.exit(f"{checkout} is not a checkout of geo_diloco")
    os.environ["PYTHONPATH"] = os.pathsep.join([str(package.parent), *filter(None, [os.environ.get("PYTHONPATH")])])
    if not package.samefile(Path(geo_diloco.__file__).parent):
        module = f"benchmarks.{Path(sys.argv[0]).stem}"
        keep_benchmarks = f"import benchmarks; benchmarks.__path__ = [{str(BENCHMARKS)!r}]"
        run = f"import runpy; runpy.run_module({module!r}, run_name='__main__', alter_sys=True)"
        os.execv(sys.executable, [sys.executable, "-P", "-c", f"{keep_benchmarks}; {run}", *sys.argv[1:]])


def shuffled(frame: bytes, seed: int) -> bytes:
    """Return an int4 frame with its whole chunks in another order, which takes far less time than encoding one."""
    sizes = inspect(frame).part_bytes
    offsets = list(accumulate(sizes, initial=len(frame) - sum(sizes)))
    chunks = list(range(0, len(sizes) - 2, 2))  # each has two parts, and the last one may be short
    random.Random(seed).shuffle(chunks)
    parts = [part for first in (*chunks, len(sizes) - 2) for part in (first, first + 1)]
    header = frame[: offsets[0] - 4 * len(sizes)]
    table = struct.pack(f"<{len(sizes)}I", *(sizes[part] for part in parts))
    return b"".join([header, table, *(memoryview(frame)[offsets[part] : offsets[part + 1]] for part in parts)])


def encode_frames(manifest: RunManifest, layout: Layout, folder: Path, learners: int) -> list[Frames]:
    """Fill each learner's store with a different frame for each fragment."""
    noise = torch.randn(max(layout.num_elements) + learners) * crowd_learners.NOISE
    stores = [BlobStore(folder / str(number)) for number in range(learners)]
    found: list[Frames] = [[] for _ in stores]
    for fragment, size in enumerate(layout.num_elements):
        frame = b""
        for number, store in enumerate(stores):
            can_shuffle = manifest.codec_up.name == "int4" and frame
            if not can_shuffle or len(inspect(frame).part_bytes) < SHUFFLED_PARTS_MIN:
                delta = noise[number : number + size]
                frame = encode_fragment(delta, manifest.codec_up, layout, fragment)
                norm = float(delta.norm())
            else:
                frame = shuffled(frame, number)
            found[number].append((store.put(frame, syncs=False), norm))
    return found


class ReplayingLearner(crowd_learners.CrowdLearner):
    """Uploads the same frames in every sweep, and keeps no update."""

    def __init__(self, crowd: crowd_learners.Crowd, number: int, frames: Frames) -> None:
        super().__init__(crowd, number)
        self._frames, delete, kept = frames, self._store.delete, {blob for blob, _ in frames}
        self._store.delete = lambda blob: None if blob in kept else delete(blob)
        self._store.append_piece = partial(self._store.append_piece, syncs=False)

    def _carry_out(self, order) -> None:
        if not isinstance(order, TakeSample):
            return super()._carry_out(order)
        asyncio.get_running_loop().call_soon(self._sample, order)  # up to 0.15, a repeated order would loop forever

    def _sample(self, order: TakeSample) -> None:
        self.driver.feed(SampleTaken(order.fragment, order.round, self._step, self._tokens, self._cursor))
        self.driver.feed(DeltaEncoded(order.fragment, order.round, *self._frames[order.fragment]))

    async def _keep_entry(self, effect) -> None:
        await super()._keep_entry(effect)
        if effect.update is not None:
            self._store.delete(effect.update)
