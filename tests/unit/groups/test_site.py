"""Which failure the member of a site reports, when its nodes see different ones."""

from types import SimpleNamespace

import pytest

from geo_diloco.config import PeerConfig
from geo_diloco.errors import InterconnectError, RankError
from geo_diloco.groups.site import RankLearners, TorchrunNode
from geo_diloco.node.processes.process import LearnerOutcome, PeerProcess


@pytest.mark.parametrize("cause_at", [0, 1, 2, 3])
def test_the_cause_wins_over_the_lost_contact_that_was_seen_first(monkeypatch, cause_at):
    outcomes = {}
    monkeypatch.setattr(
        PeerProcess, "__init__", lambda self, *_, variables: setattr(self, "rank", int(variables["RANK"]))
    )
    monkeypatch.setattr(PeerProcess, "poll", lambda self: outcomes.get(self.rank))
    lines = {0: [], 1: []}
    queues = SimpleNamespace(
        send=lambda node, line: lines[node].append(line),
        receive=lambda node: lines[node].pop(0) if lines[node] else None,
    )
    monkeypatch.setattr(TorchrunNode, "queues", queues)
    nodes = [TorchrunNode(rank=2 * n, local_rank=0, world_size=4, local_size=2, index=n, count=2) for n in range(2)]
    first, second = (RankLearners(PeerConfig(), print, node, "start") for node in nodes)
    for rank in (1, 3, 2, 0):
        outcomes[rank] = LearnerOutcome(failure=InterconnectError("shm") if rank == cause_at else RankError("lost"))
        second.poll()
        outcome = first.poll()
    assert isinstance(outcome.failure, InterconnectError)
