"""Scripts under torchrun whose ranks are not one peer."""

import os
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

import geo_diloco
from geo_diloco.errors import ConfigError, UserError
from geo_diloco.learner.distributed import agreement
from geo_diloco.manifest import ModelSpec, RunManifest, SyncSpec
from geo_diloco.node import Founder
from geo_diloco.node.api import launch, separate
from geo_diloco.runtime.wire.invite import Invite
from tests.support.ranks.scripts import gathered, start, step, weights
from tests.support.torchrun import run_ranks

pytestmark = pytest.mark.integration


def agree(store: dist.Store, rank: int, wait_s: float = 60) -> str | None:
    return agreement.agree(store, rank, 2, agreement.RankArguments("invite", f"node-{rank}", f"/{rank}"), wait_s)


def test_ranks_agree_even_at_the_deadline() -> None:
    with ThreadPoolExecutor(2) as pool:
        for wait_s in (0, 0.001, 0.1, 0.2):
            assert len(set(pool.map(agree, [dist.HashStore()] * 2, (0, 1), [wait_s] * 2))) == 1


def test_a_dead_rank_neither_counts_nor_blocks_a_restart(monkeypatch: pytest.MonkeyPatch) -> None:
    stores = dist.HashStore(), dist.HashStore()
    for store in stores:
        with monkeypatch.context() as patch, pytest.raises(ValueError, match="sleep"):
            patch.setattr(agreement, "POLL_S", -1)  # rank 1 dies while it waits
            agree(store, 1)
    assert agree(stores[0], 0, 0.1) == "not all 2 ranks called join in 0.1 s"
    with ThreadPoolExecutor(2) as pool:
        for store in stores:
            assert list(pool.map(agree, [store] * 2, (0, 1))) == [None, None]


def test_backup_needs_announce() -> None:
    with pytest.raises(ConfigError, match="backup: only applies to a peer that can be syncer"):
        geo_diloco.join(Invite(run="0" * 40, bootstraps=(), contacts=("127.0.0.1:1",)), backup="backups")


def test_separate_peers_may_share_an_accelerator(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("LOCAL_RANK", "3")
    for gpus, expected in (([], "mps"), ([0, 1], "cuda:1"), ([0, 1, 2, 3], "auto")):
        monkeypatch.setattr(separate, "usable_gpus", gpus.copy)
        monkeypatch.setattr(separate, "accelerator_type", lambda gpus=gpus: "cuda" if gpus else "mps")
        assert (separate._device("auto"), separate._device("cpu")) == (expected, "cpu")


@pytest.mark.slow
def test_ranks_fall_back_to_separate_peers(founder: Founder) -> None:
    model = ModelSpec(factory="tests.support.ranks.scripts:model_with_asset")
    manifest = RunManifest(name="other", model=model, sync=SyncSpec(num_fragments=2, interval_steps=6))
    with geo_diloco.found(manifest, run_dir="other") as other:
        output = run_ranks(separate_scripts, other.invite)
    assert output.count("because ranks of one node have different run_dir") == 2
    assert output.count("because the ranks have different invites") == 2
    assert output.count("because not all 2 ranks called join") == 2
    assert "broadcast its weights" in output


def separate_scripts(other_invite: str) -> None:
    rank = int(os.environ["RANK"])
    with geo_diloco.join(run_dir=f"rank-{rank}") as peer:
        learner = start(peer, wrap=False)
        for _ in range(2 + rank):
            step(peer, learner)
        assert (peer.world_size, learner.num_tokens) == (1, (2 + rank) * 3 * 16)
    dist.init_process_group("gloo")  # fails if join has created one

    launch._agreement = agreement.RankAgreement()
    with geo_diloco.join(other_invite if rank else os.environ["GEO_DILOCO_INVITE"]) as peer:
        assert len(set(gathered(peer.manifest.name))) == 2
        _check_refusals(peer)

    launch._agreement, agreement.WAIT_S = agreement.RankAgreement(), 1
    if rank == 0:
        for steps in (3, 4):
            with geo_diloco.join(run_dir="rank-0") as peer:
                step(peer, learner := start(peer, wrap=False))
                assert learner.num_steps == steps
            agreement.WAIT_S = 3600  # the second join must not wait
    dist.barrier()

    launch._agreement, agreement.WAIT_S = agreement.RankAgreement(), 60
    with geo_diloco.join(run_dir="together") as peer:
        step(peer, learner := start(peer))
        assert gathered((peer.world_size, weights(learner.model))) == [(2, weights(learner.model))] * 2
    dist.destroy_process_group()


def _check_refusals(peer: geo_diloco.Peer) -> None:
    from torch.distributed.fsdp import fully_shard

    wrapped, sharded, unsharded = DistributedDataParallel(peer.build_model()), peer.build_model(), peer.build_model()
    fully_shard(sharded)
    fully_shard(unsharded).unshard()
    for model in (wrapped, sharded, unsharded):
        with pytest.raises(UserError, match=r"different invites.*would diverge"):
            peer.learner(model, torch.optim.AdamW(model.parameters()))
    learner = peer.learner(wrapped.module, torch.optim.AdamW(wrapped.parameters()))
    if dist.get_rank() == 0:
        learner.optimizer.step()
    else:
        with pytest.raises(UserError, match="would diverge"):
            learner.optimizer.step()
