"""`hivemind.Optimizer` with local updates, which averages the parameters in the background."""

from __future__ import annotations

import itertools
import math
import signal
import time
from typing import Any

import torch

# hivemind decorates two functions with `torch.jit.script`, which torch no longer has. The race calls neither.
torch.jit.script = lambda function: function

import hivemind
from hivemind.compression import Float16Compression, NoCompression, RoleAdaptiveCompression, SizeAdaptiveCompression

from benchmarks.parts.hivemind_codecs import UNIFORM_8BIT, averager_codec
from benchmarks.race.task import LEARNERS, flatten, load_weights
from benchmarks.race.worker import PORT, Job, PacedSteps, publish

REPORT_S = 2.0
TIMEOUT_S = 15.0
CHECKPOINT_STEPS = 20


def start_dht(job: Job, port: int, **options: Any) -> Any:
    """Start a DHT peer that uses no relay and no public peer."""
    return hivemind.DHT(
        start=True,
        host_maddrs=[f"/ip4/{job.address}/tcp/{port}"],
        use_ipfs=False,
        use_relay=False,
        use_auto_relay=False,
        auto_nat=False,
        nat_port_map=False,
        startup_timeout=60,
        wait_timeout=1.5,
        **options,
    )


def coordinator(job: Job) -> None:
    dht = start_dht(job, PORT, identity_path=str(job.folder / "identity"))  # so a restart keeps its address
    job.share("address", str(dht.get_visible_maddrs()[0]))
    job.wait_for_start()
    signal.pause()


def compression(bits: int) -> Any:
    """Return float16, or the mix of hivemind's ALBERT example: 8 bits for large tensors and float16 for the others."""
    if bits == 16:
        return Float16Compression()
    return SizeAdaptiveCompression(
        threshold=1024, less=Float16Compression(), greater_equal=averager_codec(UNIFORM_8BIT)
    )


def overlap_averaging(averager: Any, weight: float) -> None:
    """Let local steps continue during a round, as the documentation of `delay_state_averaging` promises.

    With local updates, hivemind 1.1.12 waits for the running round before each step. This hides the round from those
    steps. hivemind itself then adds the round's change to the newer parameters. Each round gives this peer `weight`.
    """
    step = averager.step

    def step_without_waiting(**options: Any) -> Any:
        if options.get("averaging_round"):
            options["averaging_opts"]["weight"] = weight
        if not options.get("optimizer_step"):
            return step(**options)
        running, averager.pending_updates = averager.pending_updates, set()
        try:
            return step(**options)
        finally:
            averager.pending_updates |= running

    averager.step = step_without_waiting


def limit_reports(tracker: Any, every_s: float) -> None:
    """Report progress to the DHT every few seconds and at each new epoch. A report per step would fill the link."""
    report, reported_at = tracker.should_report_progress.set, -math.inf

    def report_sometimes() -> None:
        nonlocal reported_at
        if time.monotonic() - reported_at >= every_s or tracker.local_progress.samples_accumulated == 0:
            reported_at = time.monotonic()
            report()

    tracker.should_report_progress.set = report_sometimes


def publish_averages(job: Job, averager: Any) -> None:
    """Publish the result of each round, which is closer to the other peers than the local model is."""
    apply = averager._apply_averaging_results_

    def publish_and_apply() -> None:
        with averager.get_tensors() as tensors:
            publish(job.folder, tensors)
        apply()

    averager._apply_averaging_results_ = publish_and_apply


def skip_downloads(optimizer: Any) -> None:
    """Let a peer that is behind take over the others' epoch alone. The next round brings it their weights."""

    def catch_up(**_: Any) -> None:
        optimizer.state_averager.local_epoch = max(optimizer.local_epoch, optimizer.tracker.global_epoch)

    optimizer.state_averager.load_state_from_peers = catch_up


def learner(job: Job) -> None:
    settings = job.settings
    timeout_s = settings.get("timeout_s", TIMEOUT_S)
    report_s = settings.get("report_s", REPORT_S)
    model, inner = job.build()
    if saved := job.saved():
        load_weights(model, torch.from_numpy(saved["weights"]))
    steps = PacedSteps(job, model)
    optimizer = hivemind.Optimizer(
        dht=start_dht(job, 0, initial_peers=[job.shared("address")]),
        run_id="race",
        optimizer=inner,
        batch_size_per_step=job.task.batch_size,
        target_batch_size=settings["epoch_steps"] * job.task.batch_size,
        use_local_updates=True,
        delay_state_averaging=True,
        matchmaking_time=settings["matchmaking_s"],
        averaging_timeout=timeout_s,
        next_chunk_timeout=timeout_s / 3,
        load_state_timeout=2 * timeout_s,
        state_averaging_compression=compression(settings["bits"]),
        load_state_compression=RoleAdaptiveCompression(parameter=Float16Compression(), default=NoCompression()),
        averager_opts={"target_group_size": LEARNERS, "request_timeout": settings["matchmaking_s"] / 2},
        tracker_opts={
            "default_refresh_period": report_s / 2,
            "max_refresh_period": 1.5 * report_s,
            "metadata_expiration": 15.0,
        },
        verbose=True,
    )
    limit_reports(optimizer.tracker, report_s)
    overlap_averaging(optimizer.state_averager, weight=job.speed)
    if settings.get("preschedule"):  # hivemind forms groups ahead of time only once this estimate has a value
        optimizer.delay_before_state_averaging.update(task_size=1, interval=0.01)
    if job.rank == 0:
        publish_averages(job, optimizer.state_averager)
    if settings.get("checkpoint"):
        skip_downloads(optimizer)
    if job.has_started:
        optimizer.load_state_from_peers()
    job.wait_for_start()
    for step in itertools.count(1):
        steps.backward(optimizer.opt)
        optimizer.step()
        if settings.get("checkpoint") and step % CHECKPOINT_STEPS == 0:
            job.save(weights=flatten(model.parameters()).numpy())
