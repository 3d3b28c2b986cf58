"""A run's corpus, indexed as a founder does it, and read as a learner does it."""

import gzip
import json
import re
from contextlib import closing
from dataclasses import replace
from io import StringIO

import pyarrow
import pyarrow.parquet

from geo_diloco.common.observability import EventLog
from geo_diloco.config import PeerConfig
from geo_diloco.manifest import DataSpec, ModelSpec, RunManifest
from geo_diloco.node.folder.rundir import RunDir
from geo_diloco.node.loader.data import PeerData
from geo_diloco.node.startup.corpus import prepare_corpus
from geo_diloco.runtime.storage.assets import AssetStore

ROWS = [f"<{n:05}>" for n in range(6000)]
"""With its newline a row is 8 tokens, so a sequence holds two whole rows."""


def jsonl(rows):
    return "".join(json.dumps({"text": row}) + "\n" for row in rows).encode()


def write(path, rows=ROWS):
    path.parent.mkdir(parents=True, exist_ok=True)
    if path.suffix == ".parquet":
        pyarrow.parquet.write_table(pyarrow.table({"text": rows}), path, row_group_size=700)
    elif path.suffix == ".txt":
        path.write_text("\n".join(rows))
    else:
        path.write_bytes(gzip.compress(jsonl(rows)) if path.suffix == ".gz" else jsonl(rows))
    return path


def rows_in(sequences):
    return [row for each in sequences for row in re.findall(r"<\w{5}>", bytes(each.tolist()).decode())]


class Run:
    def __init__(self, root, source, *, adaptive=None, **data):
        self.folder, self.output, self.fetched = RunDir(root / "peer"), StringIO(), []
        self.log, self.store = EventLog(stream=self.output), AssetStore(self.folder.assets)
        manifest = RunManifest(
            model=ModelSpec(config={"model_type": "llama", "vocab_size": 256}),
            data=DataSpec(source=str(source), sequence_length=16, **data),
            adaptive=adaptive,
        )
        manifest = prepare_corpus(manifest, self.store, None, self.log)
        self.manifest = replace(manifest, assets=self.store.register(), founder="ab" * 32, nonce="cd" * 16)

    def fetch(self, ref):
        self.fetched.append(ref)
        return self.store.blobs.get(ref)

    def data(self, **settings):
        return PeerData(self.manifest, self.folder, PeerConfig(**settings), self.log, self.fetch)

    def epoch(self, epoch=0, **settings):
        with closing(self.data(**settings).open()) as source:
            shares = range(self.manifest.data.leased_shares)
            return rows_in(row for share in shares for row, _ in source.sequences(share, epoch, 0))

    def heldout(self):
        return rows_in(row for batch in self.data().heldout() for row in batch)
