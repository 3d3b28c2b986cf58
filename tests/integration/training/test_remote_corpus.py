"""A run whose corpus is on an HTTP server, through the public API."""

from __future__ import annotations

from itertools import islice
from pathlib import Path

import pytest
import torch

import geo_diloco
from geo_diloco.errors import ConsentError
from tests.support.corpora import jsonl, parquet, write
from tests.support.corpus_servers import file_server
from tests.support.without_dht import without_dht as without_dht

pytestmark = pytest.mark.integration

MANIFEST = """
name = "remote"
[model.config]
model_type = "llama"
vocab_size = 256
hidden_size = 16
intermediate_size = 32
num_hidden_layers = 1
num_attention_heads = 2
[data]
source = "{source}"
sequence_length = 32
batch_size = 4
[sync]
num_fragments = 2
[stop]
commits = 1000
"""


def first_text(invite: object, folder: Path, *, consent: bool) -> bytes:
    with geo_diloco.join(invite, run_dir=folder, threads=1, allow_private_urls=consent) as peer:
        model = peer.build_model()
        peer.learner(model, torch.optim.AdamW(model.parameters()))
        return bytes(torch.cat(list(islice(peer.data(), 20))).flatten().tolist())


@pytest.mark.slow
def test_learner_streams_a_private_url_only_with_consent(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    files = {
        "train.parquet": parquet([{"text": f"gauge {n} was read. " * 9} for n in range(500)]),
        "validation.jsonl": jsonl([{"text": "#" * 200}] * 500),
        "test.jsonl": jsonl([{"text": "#" * 200}] * 500),
    }
    with file_server(write(tmp_path / "corpus", files)) as server:
        (tmp_path / "run.toml").write_text(MANIFEST.format(source=server.url))
        with geo_diloco.found(tmp_path / "run.toml", run_dir=tmp_path / "founder", threads=1) as founder:
            for variable in ("XDG_STATE_HOME", "XDG_CONFIG_HOME"):  # the founder's machine would need no consent
                monkeypatch.setenv(variable, str(tmp_path / "volunteer"))
            with pytest.raises(ConsentError, match="--allow-private-urls"):
                first_text(founder.invite, tmp_path / "refusing", consent=False)
            text = first_text(founder.invite, tmp_path / "consenting", consent=True)
    assert len(text) == 20 * 4 * 32
    assert b"was read" in text
    assert b"#" not in text
