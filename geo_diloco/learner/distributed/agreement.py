"""Decides whether the ranks of a script that sets no `parallel` become one peer. Either all do, or none."""

from __future__ import annotations

import json
import os
import socket
import time
from datetime import timedelta
from pathlib import Path
from typing import NamedTuple

import torch.distributed as dist

from geo_diloco.learner.distributed.group import POLL_S, open_job_store

WAIT_S = 60.0
_TOGETHER, _RETRY = "together", "retry"


class RankArguments(NamedTuple):
    """What one rank passed to `join`."""

    invite_digest: str
    node: str
    folder: str


class RankAgreement:
    """One process's side of the decision. It uses only the job's store, so absent ranks are not disturbed."""

    def __init__(self) -> None:
        self._reason: str | None = None
        self._store: dist.Store | None = None  # kept open, because this process may be its server

    def reason_to_separate(self, invite_digest: str, folder: Path | None) -> str | None:
        """Return why this rank must be a separate peer, or None if all ranks become one peer.

        Once separate, the ranks stay separate, because their later calls to `join` no longer line up.
        """
        if self._reason is None:
            node = os.environ.get("GROUP_RANK") or socket.gethostname()
            own = RankArguments(invite_digest, node, os.path.realpath(folder) if folder else "")
            try:
                self._store, rank, size = open_job_store(timedelta(seconds=WAIT_S))
                self._reason = agree(self._store, rank, size, own, WAIT_S)
            except dist.DistError:
                self._reason = "the other ranks cannot be reached"
        return self._reason


def agree(store: dist.Store, rank: int, size: int, own: RankArguments, wait_s: float) -> str | None:
    """Return the reason to stay separate, or None. The first outcome written in a round holds for all its ranks."""
    store = dist.PrefixStore(f"geo_diloco/agreement/{size}", store)
    deadline, number = time.monotonic() + wait_s, 0
    while True:
        number += 1
        current = dist.PrefixStore(str(number), store)
        if current.check(["outcome"]):
            continue
        proposal = _propose(current, rank, size, own, deadline) or f"not all {size} ranks called join in {wait_s:g} s"
        outcome = current.compare_set("outcome", "", proposal).decode()
        if outcome != _RETRY:
            return None if outcome == _TOGETHER else outcome


def _propose(store: dist.Store, rank: int, size: int, own: RankArguments, deadline: float) -> str | None:
    """Propose whether the ranks become one peer. Return None if time is up or another rank has decided.

    The store survives restarts, so this attempt's keys may come from dead ranks. A rank that finds its own key already
    set asks for a new attempt, and the second barrier keeps the others from deciding before then.
    """
    if store.add(f"entered/{rank}", 1) > 1:
        return _RETRY if time.monotonic() < deadline else None
    store.set(f"arguments/{rank}", json.dumps(own))
    for barrier in ("arrived", "confirmed"):
        store.add(barrier, 1)
        while store.add(barrier, 0) < size:
            if store.check(["outcome"]) or time.monotonic() >= deadline:
                return None
            time.sleep(POLL_S)
    ranks = [RankArguments(*json.loads(raw)) for raw in store.multi_get([f"arguments/{n}" for n in range(size)])]
    if len({each.invite_digest for each in ranks}) > 1:
        return "the ranks have different invites"
    if len({(each.node, each.folder) for each in ranks}) > len({each.node for each in ranks}):
        return "ranks of one node have different run_dir settings"
    return _TOGETHER
