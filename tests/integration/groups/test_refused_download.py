"""A member refuses a run before it fetches the base."""

from functools import partial

import pytest

import geo_diloco
from geo_diloco.config import PeerConfig
from geo_diloco.errors import ResourceError
from geo_diloco.manifest import DataSpec, LoraSpec, ModelSpec, RunManifest, SyncSpec
from geo_diloco.node.api.builtin import join_and_train
from geo_diloco.runtime.wire.invite import Invite
from geo_diloco.serving.program import _check_run
from tests.support.chats import save_chat_model

pytestmark = [pytest.mark.integration, pytest.mark.usefixtures("direct_peers")]


def test_a_base_that_exceeds_the_limit_or_the_device_is_not_fetched(tmp_path, monkeypatch):
    monkeypatch.setattr("geo_diloco.node.api.fitting.LARGE_DOWNLOAD_BYTES", 0)
    monkeypatch.setattr("geo_diloco.node.resources.fitting._device_budget", lambda *_: 0)
    model = ModelSpec(pretrained=str(save_chat_model(tmp_path / "base")), lora=LoraSpec(rank=2))
    data = DataSpec(tokenizer=model.pretrained, sequence_length=16)
    manifest = RunManifest(model=model, data=data, sync=SyncSpec(num_fragments=1))
    config = PeerConfig(run_dir=tmp_path / "member", device="cpu")
    with geo_diloco.found(manifest, run_dir=tmp_path / "run", host="127.0.0.1", port_mapping=False) as founder:
        assert list((tmp_path / "run").glob("assets/base/*"))
        for limit, problem in ((1000, "without --max-disk"), (10**9, "a learner of this run")):
            with pytest.raises(ResourceError, match=problem):
                join_and_train(Invite.parse(founder.invite), config, print, print, partial(_check_run, limit))
            assert not list(config.run_dir.glob("assets/base/*"))
