"""Training scripts that the tests run on two ranks."""

import os
import signal
import threading
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from pathlib import Path
from typing import NamedTuple

import pytest
import torch
import torch.distributed as dist
from torch import nn

import geo_diloco
from geo_diloco.errors import LayoutError, RankError, RunDirError, UserError
from geo_diloco.learner import executor
from geo_diloco.learner.distributed import files
from tests.support.tiny_language import TinyLanguage
from tests.support.waiting import wait_until


class Output(NamedTuple):
    """FSDP finds the tensors of a tuple."""

    loss: torch.Tensor


@geo_diloco.model_factory
def model_with_asset() -> nn.Module:
    model = TinyLanguage(16)
    model.register_forward_hook(lambda _, __, output: Output(output.loss))
    model.register_buffer("builder", torch.tensor([os.getpid()]))  # equal on all ranks only through the assets
    return model


def gathered(value: object) -> list:
    values = [None] * dist.get_world_size()
    dist.all_gather_object(values, value)
    return values


def weights(model: nn.Module) -> list[float]:
    return nn.utils.parameters_to_vector(model.parameters()).tolist()


def start(peer: geo_diloco.Peer, *, wrap: bool = True) -> geo_diloco.Learner:
    model = nn.parallel.DistributedDataParallel(peer.build_model()) if wrap else peer.build_model()
    return peer.learner(model, torch.optim.AdamW(model.parameters()))


def step(peer: geo_diloco.Peer, learner: geo_diloco.Learner) -> bool:
    batch = next(peer.data(), None)
    if batch is None:
        return True
    loss = learner.model(batch, batch).loss
    (loss * peer.loss_scale).backward()
    learner.optimizer.step()
    learner.optimizer.zero_grad()
    return learner.step(batch.numel(), loss)


def train_and_resume() -> None:
    files.CHUNK_BYTES = 1000
    files._PROBE += os.environ["RANK"]  # rank 1 does not see what rank 0 writes, as on a node with its own disk
    executor.BACKGROUND_ELEMENTS_MIN = 0
    settings = {"run_dir": f"node-{os.environ['RANK']}", "pace_ms": 20, "parallel": "ddp"}
    with pytest.raises(RunDirError, match="founder's folder"):
        geo_diloco.join(run_dir="founder")
    with geo_diloco.join(**settings) as peer:
        assert gathered((peer.rank, peer.world_size)) == [(0, 2), (1, 2)]
        assert len(set(gathered(int(peer.build_model().builder)))) == 1
        model = TinyLanguage(8) if peer.rank else peer.build_model()
        with pytest.raises(LayoutError):
            peer.learner(model, torch.optim.AdamW(model.parameters()))
        learner = start(peer)
        _check_data(peer)
        _check_mistakes(peer, learner)
        while not all(gathered(peer.status()["tokens_merged"])):
            assert not step(peer, learner)
        assert learner.num_tokens == learner.num_steps * 3 * 16
        _signal_while_paused(peer, learner)
    assert gathered(weights(learner.model)) == [weights(learner.model)] * 2
    assert learner.step(1)
    assert not peer.rank or not list(Path("node-1").iterdir())
    with geo_diloco.join(**settings) as peer:
        resumed = start(peer, wrap=False)
        assert resumed.num_steps == learner.num_steps
        torch.testing.assert_close(resumed.optimizer.state_dict()["state"], learner.optimizer.state_dict()["state"])
        step(peer, resumed)
        assert gathered(weights(resumed.model)) == [weights(resumed.model)] * 2
        if peer.rank:
            peer.request_stop("enough")
        assert resumed.should_stop()


def _check_data(peer: geo_diloco.Peer) -> None:
    first, second = gathered(next(peer.data()).tolist())
    assert (len(first), len(second)) == (2, 1) and second[0] not in first
    assert gathered(peer.loss_scale) == [4 / 3, 2 / 3]


def _check_mistakes(peer: geo_diloco.Peer, learner: geo_diloco.Learner) -> None:
    with pytest.raises(UserError, match="at least one token"):
        learner.step(1 - peer.rank)
    with pytest.raises(RankError, match=r"rank 0 called learner\.save while rank 1 called learner\.should_stop"):
        (learner.should_stop if peer.rank else learner.save)()
    with ThreadPoolExecutor() as pool, pytest.raises(UserError, match="thread that joined"):
        pool.submit(next, peer.data()).result()


def _signal_while_paused(peer: geo_diloco.Peer, learner: geo_diloco.Learner) -> None:
    def terminate() -> None:
        wait_until(lambda: peer.status()["state"] == "paused", "the pause")
        os.kill(os.getpid(), signal.SIGTERM)

    if peer.rank:
        peer.control.pause("maintenance")
        threading.Thread(target=terminate).start()
    assert step(peer, learner)


def one_row_batches_under_accelerate() -> None:
    from accelerate import PartialState

    state = PartialState(cpu=True)
    with geo_diloco.join() as peer:
        assert (peer.rank, peer.world_size) == (state.process_index, 2)
        learner = start(peer)
        step(peer, learner)
        assert (learner.num_tokens, peer.loss_scale) == (2 * 16, 1)
        peer._group.process_group.set_timeout(timedelta(seconds=5))
        if peer.rank == 0:
            peer.control.pause("longer than the timeout")
            threading.Timer(7, peer.control.resume).start()
        assert not learner.wait_if_paused()


def fail_on_each_rank_in_turn() -> None:
    attempt = int(os.environ["TORCHELASTIC_RESTART_COUNT"])
    dist.init_process_group("gloo", timeout=timedelta(seconds=60))
    with geo_diloco.join() as peer:
        learner = start(peer)
        assert learner.num_steps >= attempt
        step(peer, learner)
        learner.save()
        wait_until(lambda: not learner.is_saving, "the checkpoint")
        dist.barrier()
        if peer.rank == attempt:
            raise ValueError(f"a bug on rank {peer.rank}")
        step(peer, learner)
    dist.destroy_process_group()
