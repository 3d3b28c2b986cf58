"""torchft's Streaming DiLoCo over Gloo, with a lighthouse."""

from __future__ import annotations

import signal
from datetime import timedelta
from typing import Any
from urllib.parse import urlsplit

import torch
from torch import Tensor, nn
from torch.distributed import TCPStore
from torchft import Manager, ProcessGroupGloo
from torchft.checkpointing import HTTPTransport
from torchft.coordination import LighthouseServer
from torchft.local_sgd import DiLoCo

from benchmarks.race.task import LEARNERS, ByteTransformer, inner_optimizer
from benchmarks.race.worker import PORT, Job, PacedSteps, publish

TIMEOUT = timedelta(seconds=15)


class HalfPrecisionManager(Manager):
    """Averages in float16, because torchft's own quantization needs Triton and a GPU."""

    weight = 1.0
    """The factor for this replica's change, so that slow replicas count less."""

    def allreduce(self, tensor: Tensor, should_quantize: bool = False) -> Any:
        half = (self.weight * tensor).half()
        work = super().allreduce(half)
        work.get_future().then(lambda _: tensor.copy_(half))
        return work


class AddressedTransport(HTTPTransport):
    """Announces an IP address, because all emulated hosts have the same name."""

    def __init__(self, host: str) -> None:
        self._host = host
        super().__init__(TIMEOUT, num_chunks=0)

    def address(self) -> str:
        url = urlsplit(super().address())
        return url._replace(netloc=f"{self._host}:{url.port}").geturl()


def coordinator(job: Job) -> None:
    lighthouse = LighthouseServer(
        bind=f"{job.address}:{PORT}",
        # A new lighthouse counts quorums from 1 again, so replicas would not notice that its first one is smaller.
        min_replicas=LEARNERS if job.has_started else 2,
        join_timeout_ms=10_000,
        quorum_tick_ms=50,
        heartbeat_timeout_ms=1500,
    )
    job.wait_for_start()
    signal.pause()
    lighthouse.shutdown()


def start_manager(job: Job, store: TCPStore) -> Manager:
    return HalfPrecisionManager(
        pg=ProcessGroupGloo(timeout=timedelta(seconds=job.settings["timeout_s"])),
        load_state_dict=None,
        state_dict=None,
        min_replica_size=2,
        use_async_quorum=False,
        timeout=TIMEOUT,
        rank=0,
        world_size=1,
        store_addr=job.address,
        store_port=store.port,
        lighthouse_addr=f"http://{job.coordinator}:{PORT}",
        replica_id=job.name,
        hostname=job.address,
        heartbeat_interval=timedelta(milliseconds=250),
        checkpoint_transport=AddressedTransport(job.address),
        init_sync=False,
        quorum_retries=100,
    )


def split(model: ByteTransformer, count: int) -> list[nn.Module]:
    """Divide the parameters into fragments of nearly equal size."""
    groups: list[list[nn.Parameter]] = [[] for _ in range(count)]
    for parameter in sorted(model.parameters(), key=Tensor.numel, reverse=True):
        min(groups, key=lambda group: sum(map(Tensor.numel, group))).append(parameter)
    return [nn.ParameterList(group) for group in groups]


def learner(job: Job) -> None:
    settings, model = job.settings, ByteTransformer(job.seed)
    optimizer, steps = inner_optimizer(model.parameters()), PacedSteps(job, model)
    store = TCPStore(job.address, 0, is_master=True, wait_for_workers=False)
    manager, fragments = start_manager(job, store), split(model, settings["fragments"])
    manager.weight = job.speed
    # A slow replica takes fewer steps between two rounds, so that the others do not wait for it.
    period = max(1, int(settings["interval_steps"] / len(fragments) * job.speed))
    diloco = DiLoCo(
        manager,
        fragments,
        optimizer,
        [
            torch.optim.SGD(each.parameters(), settings["lr"], settings["momentum"], nesterov=settings["momentum"] > 0)
            for each in fragments
        ],
        sync_every=period * len(fragments),
        use_bucketization=True,
        fragment_sync_delay=min(period - 1, round(settings["delay_steps"] * job.speed)),
        fragment_update_alpha=settings["alpha"],
    )
    # All replicas wait while one recovers, so it fetches only the global weights and the outer momentum.
    manager.register_state_dict_fn("model", lambda _: diloco._restore_parameters(), dict)
    merged = {
        parameter: state.original_parameters[name]
        for fragment, state in zip(fragments, diloco._fragments, strict=True)
        for name, parameter in fragment.named_parameters()
    }
    job.wait_for_start()
    with diloco:
        while True:
            version = manager.current_step()
            steps.backward(optimizer)
            optimizer.step()
            if job.rank == 0 and manager.current_step() != version:
                publish(job.folder, [merged[each] for each in model.parameters()])
