"""What the user is told when NCCL fails. The texts are as in torch's `NCCLUtils.hpp`, `nccl.cpp` and `nccl2`."""

import re
from pathlib import Path

import pytest
import torch
import torch.distributed as dist

from geo_diloco.errors import InterconnectError, RankError
from geo_diloco.learner.distributed.failures import rank_failures
from geo_diloco.learner.distributed.group import NCCL_ERROR_KEY

SYSTEM = "unhandled system error (run with NCCL_DEBUG=INFO for details)"
REMOTE = "remote process exited or there was a network error"
SHM = "Error while creating shared memory segment /dev/shm/nccl-Ab12Cd (size 9637888)"
INTERFACE = "Bootstrap : no socket interface found"
CLOSED = "socketProgress: Connection closed by remote peer node-2<40211>"


def nccl_error(result, last_error, start="NCCL error in: /pytorch/torch/csrc/distributed/c10d/NCCLUtils.cpp:94,"):
    trace = "Exception raised from create at NCCLUtils.cpp:94 (most recent call first):\nframe #0: c10::Error"
    lines = f"{start} {result}, NCCL version 2.27.5", "ncclError: A call failed. ", "Last error:", last_error, trace
    return dist.DistBackendError("\n".join(lines))


def nccl2_error(result, last_error):
    return RuntimeError(f"NCCL AllReduce failed: {result} \nNCCL Last Error: {last_error}")


@pytest.mark.parametrize(
    ("error", "kind", "cause", "advice"),
    [
        (nccl_error(SYSTEM, SHM), InterconnectError, f"(unhandled system error: {SHM})", "/dev/shm has room"),
        (nccl_error("invalid usage", INTERFACE), InterconnectError, f": {INTERFACE})", "NCCL_SOCKET_IFNAME"),
        (RuntimeError(f"NCCL Error 2: {SYSTEM}"), InterconnectError, "(unhandled system error)", "NCCL_DEBUG"),
        (nccl_error(REMOTE, CLOSED), RankError, f"({REMOTE}: {CLOSED})", "Restart"),
        (nccl_error(REMOTE, CLOSED, "NCCL error:"), RankError, f"({REMOTE}: {CLOSED})", "Restart"),
        (nccl2_error(SYSTEM, SHM), InterconnectError, f"(unhandled system error: {SHM})", "/dev/shm has room"),
        (nccl2_error("invalid usage", ""), InterconnectError, "(invalid usage)", "NCCL_DEBUG"),
        (nccl2_error(REMOTE, CLOSED), RankError, f"({REMOTE}: {CLOSED})", "Restart"),
        (RuntimeError("NCCL operation timed out"), RankError, "(NCCL operation timed out)", "Restart"),
        (RuntimeError("NCCL communicator was aborted after a previous error"), RankError, "was aborted", "Restart"),
        (dist.DistBackendError("NCCL communicator was aborted on rank 1. "), RankError, "was aborted", "Restart"),
    ],
)
def test_an_error_keeps_its_cause_and_advises_a_restart_only_if_that_helps(error, kind, cause, advice):
    with pytest.raises(RankError) as raised, rank_failures():
        raise error
    message = str(raised.value)
    assert type(raised.value) is kind
    assert cause in message
    assert advice in message
    assert ("Restart" in message) == (kind is RankError)
    assert "\n" not in message


def test_other_errors_pass():
    with pytest.raises(RuntimeError, match="shapes"), rank_failures():
        raise RuntimeError("the shapes differ")


def test_torch_has_no_new_key_that_could_outlive_a_restart():
    """`remote_error` is written under the process group's prefix. Look up where a new key is written."""
    header = Path(torch.__file__).with_name("include") / "torch/csrc/distributed/c10d/NCCLCommon.hpp"
    assert set(re.findall(r'kStore\w*Key = "(\w+)"', header.read_text("utf-8"))) == {NCCL_ERROR_KEY, "remote_error"}
