"""torchft's Streaming DiLoCo over Gloo, with a lighthouse."""

from __future__ import annotations

import signal
from collections.abc import Sequence
from concurrent.futures import Future, ThreadPoolExecutor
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

from benchmarks.race.task import LEARNERS, ByteTransformer, flatten, load_weights
from benchmarks.race.tools import eight_bits
from benchmarks.race.worker import PORT, Job, PacedSteps, publish

TIMEOUT = timedelta(seconds=15)
THIN_RECOVERY_TIMEOUT = timedelta(seconds=90)


class ThreadWork:
    """The part of `torch.distributed.Work` that the manager uses, for a collective that runs on a thread."""

    def __init__(self, running: Future[None]) -> None:
        self._running = running

    def wait(self) -> None:
        self._running.result()

    def get_future(self) -> torch.futures.Future[None]:
        """Return a completed future. The manager asks for it only after `wait`."""
        self.wait()
        future: torch.futures.Future[None] = torch.futures.Future()
        future.set_result(None)
        return future


class EightBitGloo(ProcessGroupGloo):
    """Sums as `torchft.collectives.allreduce_quantized` does, which needs Triton and a GPU.

    Each replica gets one slice of everybody's rows in an all-to-all, adds them up, and shares the sum in an all-gather.
    A thread takes the place of the CUDA stream.
    """

    def __init__(self, timeout: timedelta, width: int) -> None:
        super().__init__(timeout=timeout)
        self._width = width
        self._thread = ThreadPoolExecutor(1)

    def allreduce(self, tensors: list[Tensor], opts: object) -> Any:
        return ThreadWork(self._thread.submit(self._sum, tensors[0]))

    def _sum(self, vector: Tensor) -> None:
        replicas = self.size()
        packed = eight_bits.pack(eight_bits.as_rows(vector, self._width, replicas))
        slices = torch.empty_like(packed)
        self._exchange(packed.chunk(replicas), slices.chunk(replicas))
        summed = eight_bits.pack(eight_bits.unpack(slices).view(replicas, -1, self._width).sum(0))
        self._exchange([summed] * replicas, packed.chunk(replicas))
        vector.copy_(eight_bits.unpack(packed).flatten()[: len(vector)])

    def _exchange(self, sent: Sequence[Tensor], received: Sequence[Tensor]) -> None:
        """Do an all-to-all with one peer at a time. Gloo's own collectives lose more packets on a thin link."""
        own = self.parent.rank()
        received[own].copy_(sent[own])
        for shift in range(1, len(sent)):
            source = (own - shift) % len(sent)
            target = (own + shift) % len(sent)
            for work in (self.recv([received[source]], source, shift), self.send([sent[target]], target, shift)):
                work.wait()


class WeightingManager(Manager):
    """Averages in float16, unless its process group quantizes."""

    weight = 1.0
    """The factor for this replica's change, so that slow replicas count less."""

    def allreduce(self, tensor: Tensor, should_quantize: bool = False) -> Any:
        sent = self.weight * tensor if should_quantize else (self.weight * tensor).half()
        work = super().allreduce(sent)
        work.get_future().then(lambda _: tensor.copy_(sent))
        return work


class AddressedTransport(HTTPTransport):
    """Announces an IP address, because all emulated hosts have the same name."""

    def __init__(self, host: str, timeout: timedelta) -> None:
        self._host = host
        super().__init__(timeout, num_chunks=0)

    def address(self) -> str:
        url = urlsplit(super().address())
        return url._replace(netloc=f"{self._host}:{url.port}").geturl()


def coordinator(job: Job) -> None:
    lighthouse = LighthouseServer(
        bind=f"{job.address}:{PORT}",
        # A new lighthouse counts quorums from 1 again, so replicas would not notice that its first one is smaller.
        min_replicas=LEARNERS if job.has_started or job.settings.get("checkpoint") else 2,
        join_timeout_ms=10_000,
        quorum_tick_ms=50,
        heartbeat_timeout_ms=1500,
    )
    job.wait_for_start()
    signal.pause()
    lighthouse.shutdown()


def start_manager(job: Job, store: TCPStore) -> Manager:
    timeout = timedelta(seconds=job.settings["timeout_s"])
    is_quantized = job.settings.get("bits") == 8
    recovery_timeout = THIN_RECOVERY_TIMEOUT if is_quantized else TIMEOUT
    return WeightingManager(
        pg=EightBitGloo(timeout, job.task.width) if is_quantized else ProcessGroupGloo(timeout=timeout),
        load_state_dict=None,
        state_dict=None,
        min_replica_size=2,
        use_async_quorum=False,
        timeout=recovery_timeout,
        rank=0,
        world_size=1,
        store_addr=job.address,
        store_port=store.port,
        lighthouse_addr=f"http://{job.coordinator}:{PORT}",
        replica_id=job.name,
        hostname=job.address,
        heartbeat_interval=timedelta(milliseconds=250),
        checkpoint_transport=AddressedTransport(job.address, recovery_timeout),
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
    settings = job.settings
    model, optimizer = job.build()
    if saved := job.saved():
        load_weights(model, torch.from_numpy(saved["weights"]))
    steps = PacedSteps(job, model)
    store = TCPStore(job.address, 0, is_master=True, wait_for_workers=False)
    manager, fragments = start_manager(job, store), split(model, settings["fragments"])
    manager.weight = job.speed
    if saved:  # the others have waited, so this replica is up to date and needs no download
        manager.load_state_dict({"step": int(saved["step"]), "batches_committed": 0})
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
        should_quantize=settings.get("bits") == 8,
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
            if manager.current_step() == version:
                continue
            weights = [merged[each] for each in model.parameters()]
            if job.rank == 0:
                publish(job.folder, weights)
            if settings.get("checkpoint"):  # only for settings without an outer momentum
                job.save(weights=flatten(weights).numpy(), step=manager.current_step())
