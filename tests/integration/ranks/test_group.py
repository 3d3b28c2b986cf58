"""Messages between ranks, and a rank that waits for a dead one."""

from __future__ import annotations

import os
import signal
from contextlib import suppress
from datetime import timedelta
from unittest.mock import patch

import pytest
import torch.distributed as dist

from geo_diloco.errors import InterconnectError, RankError
from geo_diloco.learner.distributed import watchdog
from geo_diloco.learner.distributed.calls import RankCalls
from geo_diloco.learner.distributed.group import SLOT_BYTES, NodeQueues, RankGroup
from tests.support.forks import PYTHON
from tests.support.ports import free_port
from tests.support.torchrun import Torchrun, run_ranks

pytestmark = [pytest.mark.integration, pytest.mark.slow]


def exchange_messages() -> None:
    group = RankGroup.connect()
    for size in (*range(SLOT_BYTES - 32, SLOT_BYTES + 1), 0):
        assert group.broadcast(bytes(size) if group.is_leader else None) == bytes(size)
        assert group.all_gather(bytes(size * group.rank)) == [b"", bytes(size)]
    calls, seen = RankCalls(group), []
    calls.operations["append"] = seen.append

    def lead() -> None:
        calls.defer("append", 1)
        calls.order("append", 2)
        calls.defer("append", 3)

    with patch.object(dist, "broadcast", wraps=dist.broadcast) as broadcast:
        calls.lead(lead)
    assert (seen, broadcast.call_count) == ([1, 2, 3], 2)
    group.barrier()
    dist.destroy_process_group()


def test_messages_of_any_size_arrive_and_deferred_orders_keep_their_place() -> None:
    run_ranks(exchange_messages)


def test_a_node_gives_up_on_a_store_that_has_gone(monkeypatch) -> None:
    monkeypatch.setattr("geo_diloco.learner.distributed.group.CONNECT_TIMEOUT", timedelta(seconds=1))
    with pytest.raises(RankError, match="after 1000ms"):
        NodeQueues("127.0.0.1", free_port())


def wait_for_a_dead_rank() -> None:
    signal.signal(signal.SIGTERM, lambda *_: None)
    watchdog.GRACE_S = 2.0
    group = RankGroup.connect()
    watchdog.RankWatchdog(group)
    if group.is_leader:
        group.store.set("ready", "")
        dist.new_group(backend="gloo")  # always blocks, whereas a broken transfer sometimes fails
    group.store.wait(["ready"])
    os.kill(os.getpid(), signal.SIGKILL)


def wait_for_a_slow_and_then_stopped_rank(rank: int) -> None:
    watchdog.SILENT_S = 3.0
    watchdog.POLL_S = 0.1
    group = RankGroup.connect()
    watchdog.RankWatchdog(group)
    if group.rank == rank:
        with suppress(RuntimeError):  # a long call of native code, which also occupies the store's connection
            group.store.wait(["nothing"], timedelta(seconds=2 * watchdog.SILENT_S))
    group.barrier()
    print("the long step is over", flush=True)
    if group.rank == rank:
        os.kill(os.getpid(), signal.SIGSTOP)
    group.barrier()


@pytest.mark.parametrize("rank", [0, 1])
def test_a_stopped_rank_ends_the_job_and_a_slow_one_does_not(rank: int) -> None:
    code = f"from {__name__} import wait_for_a_slow_and_then_stopped_rank as f; f({rank})"
    with Torchrun("--no-python", PYTHON, "-c", code) as job:
        assert job.wait() != 0
        assert job.output.count("the long step is over") == 2
        assert f"error GD-211: rank {rank} has hung" in job.output
        assert "forcefully" not in job.output


def test_a_rank_blocked_in_native_code_reports_the_dead_one() -> None:
    code = f"from {__name__} import wait_for_a_dead_rank as f; f()"
    with Torchrun("--no-python", PYTHON, "-c", code) as job:
        assert job.wait() != 0
        assert "error GD-211: rank 1 has exited" in job.output and "forcefully" not in job.output


def unprefixed(store: dist.Store) -> dist.Store:
    """Return the store that ProcessGroupNCCL calls its global one."""
    return unprefixed(store.underlying_store) if isinstance(store, dist.PrefixStore) else store


def fail_as_nccl_does() -> None:
    """In the first start, write NCCL's key and fail. In the second, look for it where a new NCCL group would."""
    launcher_store, rank, _ = next(dist.rendezvous("env://"))
    is_restart = launcher_store.add(f"starts of rank {rank}", 1) > 1
    init = dist.init_process_group

    def look_and_init(*arguments: object, store: dist.Store, **options: object) -> None:
        if is_restart:
            print(f"a restarted rank finds the key: {unprefixed(store).check(['exception_dump'])}\n", flush=True)
        init(*arguments, store=store, **options)

    with patch.object(dist, "init_process_group", look_and_init):
        group = RankGroup.connect()
    if not is_restart:
        unprefixed(dist.group.WORLD.get_group_store()).set("exception_dump", bytes(4))
    group.barrier()
    os._exit(0 if is_restart else 1)


@pytest.mark.parametrize("restarted_by", ["torchrun", "parent"])
@pytest.mark.parametrize("rendezvous", ["static", "c10d"])
def test_restarted_ranks_do_not_see_the_key_of_an_earlier_nccl_error(rendezvous: str, restarted_by: str) -> None:
    """A group's member is the parent of its ranks, and torchrun does not learn of their restart."""
    port = free_port()
    options = f"--rdzv-backend={rendezvous}", f"--rdzv-endpoint=127.0.0.1:{port}", "--local-addr=127.0.0.1"
    code = f"from {__name__} import fail_as_nccl_does as f; f()"
    restarts = {
        "torchrun": ("--max-restarts=1", "--no-python"),
        "parent": ("--no-python", "sh", "-c", '"$@" || "$@"', "sh"),
    }
    with Torchrun(*options, *restarts[restarted_by], PYTHON, "-c", code, port=port) as job:
        assert job.wait() == 0
        assert job.output.count("a restarted rank finds the key: False") == 2


def connect_on_a_missing_interface() -> None:
    os.environ["GLOO_SOCKET_IFNAME"] = "missing0"
    with pytest.raises(InterconnectError, match=r"missing0.*set GLOO_SOCKET_IFNAME"):
        RankGroup.connect()


def test_a_wrong_interface_is_named() -> None:
    run_ranks(connect_on_a_missing_interface)
