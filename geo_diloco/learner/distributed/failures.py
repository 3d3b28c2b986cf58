"""Turn the errors of gloo and NCCL into the package's own, with their cause."""

from __future__ import annotations

import re
import socket
from collections.abc import Iterator
from contextlib import contextmanager

import torch.distributed as dist

from geo_diloco.errors import InterconnectError, RankError

RESTART_ADVICE = "Restart all ranks to resume from the last checkpoint, or let torchrun do so with --max-restarts"
CAUSE_CHARACTERS_MAX = 500
_NCCL_ADVICE = (
    "Set NCCL_DEBUG=INFO for details. Check that /dev/shm has room (a container's is often too small), that "
    "NCCL_SOCKET_IFNAME names an interface that reaches the other nodes, and that each rank has its own working GPU"
)
_GLOO_ADVICE = (
    "Unless another rank has just failed, set GLOO_SOCKET_IFNAME to an interface that reaches the other nodes, and "
    "check that no firewall stands between them"
)
_NCCL_RESULT = re.compile(
    r"""
    (?: NCCL\ (?: error\ in:\ .*?:\d+, | error: | Error\ \d+: )
      | : (?= [^:\n]* \nNCCL\ Last\ Error: )  # after the name of the failed call
    )
    \ ( [^(,\n]+ )
    """,
    re.VERBOSE,
)
"""Finds NCCL's words for its result, in each of the forms in which torch reports one."""
_NCCL_DETAIL = re.compile(r"Last [Ee]rror:(.*)", re.DOTALL)
_NCCL_REMOTE_RESULT = "remote process exited"
_FAILURE_MARKS = ("gloo/transport", "NCCL operation timed out", "NCCL communicator was aborted")
_GLOO_SETUP_MARKS = ("gloo/transport/tcp/device.cc", "connectFullMesh")


def is_connection_error(error: BaseException | None) -> bool:
    """Whether a collective failed. Gloo raises a plain RuntimeError, and so may NCCL."""
    if not isinstance(error, RuntimeError):
        return False
    text = str(error)
    is_marked = any(mark in text for mark in _FAILURE_MARKS)
    return isinstance(error, dist.DistError) or is_marked or _NCCL_RESULT.search(text) is not None


@contextmanager
def rank_failures() -> Iterator[None]:
    """Turn the failure of a collective into RankError."""
    try:
        yield
    except RuntimeError as error:
        if not is_connection_error(error):
            raise
        raise _translated(str(error).partition("\nException raised from")[0]) from error


def _translated(text: str) -> RankError:
    host = socket.gethostname()
    line = text.partition("\n")[0].split("] ", 1)[-1]
    if nccl := _NCCL_RESULT.search(text):
        result = nccl[1].strip()
        detail = "".join(_NCCL_DETAIL.findall(text))
        cause = _shortened(f"{result}: {detail}" if detail.strip() else result)
        if not result.startswith(_NCCL_REMOTE_RESULT):
            return InterconnectError(f"NCCL failed on {host} ({cause}). {_NCCL_ADVICE}")
    elif any(mark in text for mark in _GLOO_SETUP_MARKS):
        return InterconnectError(f"gloo cannot connect the ranks on {host} ({_shortened(line)}). {_GLOO_ADVICE}")
    else:
        cause = line.partition(". ")[0]
    return RankError(f"lost contact with another rank ({cause}); see its output. {RESTART_ADVICE}")


def _shortened(text: str) -> str:
    return " ".join(text.split())[:CAUSE_CHARACTERS_MAX]
