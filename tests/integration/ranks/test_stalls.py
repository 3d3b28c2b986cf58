"""The built-in loop on real ranks: a step that hangs ends them, and a long wait does not."""

from __future__ import annotations

import threading
import time
from types import SimpleNamespace
from typing import Any

import pytest
import torch

import geo_diloco
from geo_diloco.learner.distributed import stalls
from geo_diloco.learner.loop.builtin import train
from geo_diloco.node import Founder
from tests.support.forks import PYTHON
from tests.support.torchrun import Torchrun

pytestmark = [pytest.mark.integration, pytest.mark.slow]
STALL_S = 3.0
LONG_S = 5.0


def compile_slowly() -> None:
    def backend(graph: Any, _: object) -> Any:
        time.sleep(LONG_S)
        return graph

    torch.compile(torch.sin, backend=backend)(torch.ones(1))


def pause(peer: Any) -> None:
    peer.control.pause("test")
    threading.Timer(LONG_S, peer.control.resume).start()


def download_slowly(peer: Any) -> None:
    """Make rank 0 wait for the data of step 4."""
    batches = peer._reader.batches

    def delayed(learner: Any) -> Any:
        for batch in batches(learner):
            time.sleep(LONG_S * (learner.num_steps == 4))
            yield batch

    peer._reader.batches = delayed


def train_with(peer: Any, events: dict[tuple[int, int], Any]) -> None:
    """Call each function in the forward pass of its step, on its rank."""
    build = peer.build_model

    def on_forward(*_: object) -> None:
        events.pop((peer._learner.num_steps, peer.rank), lambda: None)()

    def build_model(**options: Any) -> Any:
        model = build(**options)
        model.register_forward_pre_hook(on_forward)
        return model

    peer.build_model = build_model
    stalls.POLL_S = 0.1
    stalls.STALL_S = STALL_S
    stalls.SLOW_FACTOR = 0
    train(peer)


def hang() -> None:
    print("the long waits are over", flush=True)
    threading.Event().wait()


def wait_and_then_hang(parallel: str, rank: int) -> None:
    with geo_diloco.join(parallel=parallel, device="cpu", elector=False) as peer:
        peer.prepare()
        if peer.rank == 0:
            download_slowly(peer)
        events = {(0, 1): lambda: time.sleep(LONG_S), (2, rank): compile_slowly, (6, 1): lambda: pause(peer)}
        train_with(peer, events | {(9, rank): hang})


@pytest.mark.parametrize(("parallel", "rank"), [("fsdp", 1), ("ddp", 0)])
def test_a_hung_step_ends_the_job_and_long_waits_do_not(founder: Founder, parallel: str, rank: int) -> None:
    code = f"from {__name__} import wait_and_then_hang as f; f({parallel!r}, {rank})"
    with Torchrun("--no-python", PYTHON, "-c", code) as job:
        assert job.wait() != 0
        before, _, after = job.output.partition("the long waits are over")
        assert "error GD-211" not in before
        assert "error GD-211: a step has hung" in after
        assert "paused: test" in before


def hang_on_the_device() -> None:
    """The host has run ahead of a GPU that never finishes, and rank 0 waits outside any step."""
    stream = SimpleNamespace(query=lambda: False)
    stalls.has_streams = lambda device: True
    stalls.device_module = lambda device: SimpleNamespace(current_stream=lambda device: stream)
    with geo_diloco.join(parallel="fsdp", device="cpu", elector=False) as peer:
        train_with(peer, {(2, 0): lambda: peer.control.pause("test")})


def test_a_device_that_stays_busy_ends_the_job_while_rank_0_waits(founder: Founder) -> None:
    with Torchrun("--no-python", PYTHON, "-c", f"from {__name__} import hang_on_the_device as f; f()") as job:
        assert job.wait() != 0
        assert "paused: test" in job.output
        assert "error GD-211: a step has hung" in job.output
