"""A member's standby refuses a run before it copies the corpus."""

import random
from functools import partial

import pytest

import geo_diloco
from geo_diloco.config import PeerConfig
from geo_diloco.errors import DiskShortageError
from geo_diloco.manifest import DataSpec, ModelSpec, RunManifest, SyncSpec
from geo_diloco.node.api.standby import Standby
from geo_diloco.node.folder.rundir import RunDir, read_manifest
from geo_diloco.runtime.storage.disk import used_bytes
from geo_diloco.runtime.wire.invite import Invite
from geo_diloco.serving.program import _check_run
from tests.support.chats import save_chat_model

pytestmark = [pytest.mark.integration, pytest.mark.usefixtures("direct_peers")]


def test_the_corpus_counts_towards_the_default_download_limit(tmp_path):
    generator = random.Random(0)
    corpus = tmp_path / "corpus.txt"
    corpus.write_text("".join(f"{generator.randbytes(200).hex()}\n\n" for _ in range(2000)))
    model = ModelSpec(pretrained=str(save_chat_model(tmp_path / "base")))
    data = DataSpec(source=str(corpus), serve=True, tokenizer=model.pretrained, sequence_length=16)
    manifest = RunManifest(model=model, data=data, sync=SyncSpec(num_fragments=1))
    config = PeerConfig(run_dir=tmp_path / "standby", announce="127.0.0.1", port=0, dht_host="none")
    with geo_diloco.found(manifest, run_dir=tmp_path / "run", host="127.0.0.1", port_mapping=False) as founder:
        limit = 100_000 + sum(each.size for each in read_manifest(RunDir(founder.run_dir)).assets)
        with pytest.raises(DiskShortageError, match="without --max-disk"):
            Standby(Invite.parse(founder.invite), config, accept=partial(_check_run, limit)).close()
    assert used_bytes(RunDir(config.run_dir).assets) < limit
