"""Ranks measure on their own shards, write their checkpoints while they train, and get them back."""

from __future__ import annotations

import copy
import errno
import itertools
import os
import threading
from functools import partial
from pathlib import Path
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist
from safetensors.torch import load_file

from geo_diloco.devices.memory import local_part
from geo_diloco.errors import RunDirError
from geo_diloco.learner import training_state as local
from geo_diloco.learner.checkpoint import shard_storage
from geo_diloco.learner.checkpoint.store import begin_save, load_learner
from geo_diloco.learner.distributed import files
from geo_diloco.learner.distributed.calls import RankCalls
from geo_diloco.learner.distributed.files import RankFiles
from geo_diloco.learner.distributed.group import RankGroup
from geo_diloco.learner.distributed.state import DistributedState
from geo_diloco.learner.training_state import TrainingState
from geo_diloco.numerics.fragments import layout_from_module
from tests.support.ranks.models import awkward, wrap
from tests.support.torchrun import run_ranks
from tests.support.waiting import LIMIT_S

pytestmark = [pytest.mark.integration, pytest.mark.slow]
BATCH = torch.arange(240).view(2, 120)


class Site:
    """Every rank has a folder of its own, as the nodes of a group's member do."""

    def __init__(self, group: RankGroup, folder: Path, mode: str, is_shared: bool = True) -> None:
        torch.manual_seed(0)
        self.group = group
        plain = awkward()
        self.model = copy.deepcopy(plain) if mode == "replicas" else wrap(copy.deepcopy(plain), mode)
        self.model.get_input_embeddings = lambda: self.model.embedding
        self.layout = layout_from_module(plain, num_fragments=3, split_above=700)
        self.plain = TrainingState(plain, torch.optim.AdamW(plain.parameters()), self.layout)
        self.optimizer = torch.optim.AdamW(self.model.parameters())
        self.calls = RankCalls(group)
        self.root = folder / "node-0"
        self.root.mkdir(parents=True, exist_ok=True)
        seen = self.root if is_shared or group.is_leader else folder / "not-mounted"
        self.files = RankFiles(self.calls, seen, folder / f"node-{group.rank}")
        self.has_room = True
        parts = self.model, self.optimizer, self.layout, self.calls, self.files
        self.state = DistributedState(*parts, lambda *_: self.has_room)
        self.step()

    def step(self) -> None:
        self.model(BATCH).backward()
        self.optimizer.step()
        self.optimizer.zero_grad()

    def weights(self) -> list[float]:
        return self.calls.lead(lambda: torch.cat([self.state.weights.read(each) for each in range(3)]).tolist())

    def begin_save(self, number: int) -> None:
        def begin() -> None:
            extra = {"save": number, "step": number, "tokens": 0, "cursor": 0}
            anchors = {"anchor.0": torch.ones(10_000)}
            self._finish = begin_save(self.root, anchors, extra, lambda draft: self.state.write_shards(draft).wait)

        self.calls.lead(begin)

    def finish_save(self) -> None:
        self._finish("{}")

    def restore(self) -> None:
        self.calls.lead(lambda: self.state.restore(load_learner(self.root)))


def check_measuring(site: Site) -> None:
    anchors = [torch.randn(size) for size in site.layout.num_elements]

    @torch.inference_mode()
    def measure(fragment: int) -> None:
        for each in enumerate(anchors):
            site.plain.weights.write(*each)
        with site.state.measuring(anchors) as load:
            assert site.model(BATCH) == site.plain.model(BATCH)
            for trial in torch.randn(2, len(anchors[fragment])):
                load(fragment, trial)
                site.plain.weights.write(fragment, trial)
                assert site.model(BATCH) == site.model(BATCH) == site.plain.model(BATCH)

    for fragment in range(3):
        own = site.weights()
        anchors[fragment] = anchors[fragment] / 2
        site.calls.lead(partial(site.state.share_anchors, anchors))
        site.state._shards._scattering.submit(int).result()
        with patch.multiple(dist, send=None, recv=None, isend=None, irecv=None):  # no weights may travel
            site.calls.lead(partial(measure, fragment))
        assert site.weights() == own
        site.step()

    def decline() -> None:
        with pytest.raises(MemoryError):
            measure(0)

    own = site.weights()
    is_full = site.group.rank == int(site.state._shards.is_sharded)
    with patch.object(local, "_spare_copy", side_effect=MemoryError if is_full else torch.clone):
        site.calls.lead(decline)
    assert site.weights() == own


def measuring(folder: str) -> None:
    group = RankGroup.connect()
    for mode in ("fsdp", "hsdp", "replicas"):
        check_measuring(Site(group, Path(folder), mode))
    group.barrier()
    dist.destroy_process_group()


def test_a_measurement_sends_no_weights_and_leaves_the_training_as_it_was(tmp_path: Path) -> None:
    run_ranks(measuring, tmp_path, ranks=4)


def check_slow_disk(site: Site) -> None:
    """The disk takes nothing until the ranks have trained on. Rank 1 has no memory to spare, so it writes at once."""
    has_trained = threading.Event()
    write = shard_storage.write_tensors
    site.has_room = site.group.rank != 1

    def write_late(*arguments: object) -> None:
        assert has_trained.wait(LIMIT_S) if site.has_room else threading.current_thread() is threading.main_thread()
        write(*arguments)

    with patch.object(shard_storage, "write_tensors", write_late):
        site.begin_save(1)
        site.step()
        assert load_learner(site.root) is None
        expected = site.weights()
        has_trained.set()
        site.calls.lead(site.finish_save)
    site.restore()
    site.step()
    assert site.weights() == expected


def check_full_disk(site: Site, rank: int) -> None:
    def finish() -> None:
        with pytest.raises(RunDirError, match=f"rank {rank}: .*No space") as raised:
            site.finish_save()
        assert raised.value.__cause__.errno == errno.ENOSPC
        assert os.listdir(site.root) == [load_learner(site.root).path.name] == ["save-00000001"]

    write = OSError(errno.ENOSPC, "No space left") if site.group.rank == rank else shard_storage.write_tensors
    with patch.object(shard_storage, "write_tensors", side_effect=write):
        site.begin_save(2)
        site.calls.lead(finish)


def check_crash(site: Site) -> None:
    has_begun = threading.Event()
    if site.group.rank == 3:
        shard_storage.write_tensors = lambda *_: has_begun.wait() and os._exit(0)
    site.begin_save(4)
    site.group.barrier()
    has_begun.set()
    if site.group.is_leader:
        with pytest.raises(RunDirError, match="lost contact"):
            site.finish_save()
        assert load_learner(site.root).save == 3


def saving(folder: str) -> None:
    group = RankGroup.connect()
    for mode, is_shared in itertools.product(("fsdp", "hsdp"), (False, True)):
        site = Site(group, Path(folder, f"{mode}-{is_shared}"), mode, is_shared)
        assert site.files.remote_ranks == ([] if is_shared else [1, 2, 3])
        check_slow_disk(site)
        for rank in range(3):
            check_full_disk(site, rank)
        site.begin_save(3)
        site.calls.lead(site.finish_save)
    check_crash(site)


def test_ranks_train_while_they_save_and_a_failure_leaves_the_last_checkpoint(tmp_path: Path) -> None:
    run_ranks(saving, tmp_path, ranks=4)


def check_sent_once(site: Site, folder: Path) -> None:
    """Restore the checkpoint in `site.root` on nodes that do not see it, and keep their copies."""
    with patch.object(site.files, "remove_copy"), patch.object(dist, "send", wraps=dist.send) as send:
        site.restore()
    if site.group.is_leader:
        sent = sum(call.args[0].nbytes for call in send.call_args_list)
        stored = sum(path.stat().st_size for path in site.root.glob("*/*") if path.name != "state.safetensors")
        headers = sum(8 + int.from_bytes(path.read_bytes()[:8], "little") for path in folder.glob("**/*.safetensors"))
        assert 0 < sent <= stored + headers


def check_own_shards_only(site: Site, folder: Path) -> None:
    files_here = folder.glob(f"node-{site.group.rank}/copies-*/checkpoint/*.safetensors")
    tensors = [each for path in files_here for each in load_file(path).items()]
    trained = sum(local_part(each).numel() for each in site.model.parameters() if each.requires_grad)
    assert sum(tensor.numel() for name, tensor in tensors if name.endswith(".exp_avg")) == trained
    assert "anchor.0" not in dict(tensors)


def check_full_node(site: Site) -> None:
    """The node in the middle of a route can't write. The others must not be left waiting."""
    opening = OSError(errno.ENOSPC, "No space left") if site.group.rank == 2 else Path.open
    with patch.object(Path, "open", autospec=True, side_effect=opening), pytest.raises(RunDirError, match="No space"):
        site.restore()


def restoring(folder: str) -> None:
    group = RankGroup.connect()
    files.CHUNK_BYTES = 1000
    for saved_as, mode in (("fsdp", "fsdp"), ("hsdp", "hsdp"), ("fsdp", "hsdp"), ("hsdp", "columns")):
        root = Path(folder, f"{saved_as}-{mode}")
        first = Site(group, root, saved_as, is_shared=False)
        first.step()
        first.begin_save(1)
        first.calls.lead(first.finish_save)
        first.step()
        site = Site(group, root, mode, is_shared=False)
        check_sent_once(site, root)
        if mode == saved_as and not group.is_leader:
            check_own_shards_only(site, root)
        site.step()
        assert site.weights() == pytest.approx(first.weights(), abs=1e-6)
    check_full_node(site)
    group.barrier()
    dist.destroy_process_group()


def test_a_node_without_the_folder_gets_only_its_shards_and_rank_0_sends_each_once(tmp_path: Path) -> None:
    run_ranks(restoring, tmp_path, ranks=4)
