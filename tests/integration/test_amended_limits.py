"""A learner goes on within its memory when the owner asks for more."""

import pytest

from geo_diloco.node import amend
from tests.support import small_run
from tests.support.waiting import LIMIT_S

pytestmark = [pytest.mark.integration, pytest.mark.slow, pytest.mark.usefixtures("direct_peers")]


def test_an_amended_batch_is_followed_as_far_as_the_free_memory_allows(tmp_path, monkeypatch):
    with small_run.found(tmp_path) as founder, small_run.join(founder.invite, tmp_path / "learner") as peer:
        data = peer.manifest.data
        trainer = small_run.Trainer(peer)
        trainer.train(lambda: founder.status()["commits"] >= 1)
        monkeypatch.setattr("geo_diloco.node.control.limits.resident_memory", lambda pid: (0, 0))
        monkeypatch.setattr("geo_diloco.node.control.limits.available_memory", lambda: 4000 * data.sequence_length)
        amend(str(tmp_path / "founder"), ["batch_size=65536"], limit_s=LIMIT_S)
        batches = peer.data()
        trainer.train(lambda: len(next(batches)) != data.batch_size)
        assert len(next(batches)) == 64
        merged = founder.status()["commits"]
        trainer.train(lambda: founder.status()["commits"] >= merged + 2)
