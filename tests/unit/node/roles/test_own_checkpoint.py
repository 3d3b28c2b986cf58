"""Whose checkpoint is whose: books of another peer would hand in work that the run has merged."""

from __future__ import annotations

import json

import pytest

from geo_diloco.errors import RunDirError
from geo_diloco.learner.checkpoint.store import LearnerCheckpoint
from geo_diloco.manifest import PeerId
from geo_diloco.node.roles.outbound import _accounts_of
from geo_diloco.protocol.effects import PersistAccounts
from geo_diloco.runtime.storage.snapshots import snapshot_loaded_event
from geo_diloco.tape import to_json
from tests.support.protocol.chains import ANN, BEN, ChainBuilder

BOOKS = PersistAccounts(
    save=1,
    step=8,
    tokens=64,
    resume_at=snapshot_loaded_event(ChainBuilder.opened().snapshot(), whole_chain=False),
    accounts=(),
)


def checkpoint(owner: PeerId | None) -> LearnerCheckpoint:
    books = to_json(BOOKS) if owner is None else {"peer": owner} | to_json(BOOKS)
    return LearnerCheckpoint(save=1, step=8, tokens=64, cursor=0, tensors={}, extra={}, accounts_json=json.dumps(books))


@pytest.mark.parametrize("owner", [ANN, None])
def test_a_peer_resumes_from_its_own_checkpoint(owner: PeerId | None) -> None:
    assert _accounts_of(checkpoint(owner), ANN) == BOOKS


def test_another_peers_checkpoint_is_refused() -> None:
    with pytest.raises(RunDirError, match=r"restore identity\.key, or remove the folder `checkpoint`"):
        _accounts_of(checkpoint(ANN), BEN)
