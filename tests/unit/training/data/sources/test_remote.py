"""Corpora over HTTP, from a mock hub and from SeaweedFS, and the limits of a restricted location."""

from __future__ import annotations

import gzip
import os
import random
import shutil
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import numpy as np
import pytest
import zstandard
from huggingface_hub import constants

from geo_diloco.errors import ConsentError, DataError
from geo_diloco.manifest import DataSpec
from geo_diloco.training.data.sources import Location, Reader, SourceUnavailable, discover
from geo_diloco.training.data.sources.stores import client
from tests.support.corpora import DOCUMENTS, ROWS, arrow, contents, find, jsonl, parquet, table, write, zipped
from tests.support.corpus_servers import COMMIT, S3_KEYS, FileServer, file_server, seaweedfs

FILES = {
    "data/a é+#.jsonl": jsonl(),
    "data/b.json.gz": gzip.compress(jsonl()),
    "data/c.parquet": parquet(),
    "data/more/d.arrow": arrow(),
    "data/more/e.zip": zipped({"e.csv": table()}),
    "data/test.jsonl": jsonl(),
    "data/README.md": b"A card.",
    "tokens/train.bin": np.arange(3000, dtype="<u2").tobytes(),
}
SELECTIONS = {"data": DOCUMENTS * 5, "data/*.jsonl": DOCUMENTS, "data/c.parquet": DOCUMENTS, "tokens/": [*range(3000)]}


@pytest.fixture(autouse=True)
def _isolated(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    for key in list(os.environ):
        if (key.startswith("AWS_") and key != "AWS_EC2_METADATA_DISABLED") or key.lower().endswith("_proxy"):
            monkeypatch.delenv(key)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setattr(client, "_RETRY_DELAYS_S", (0, 0))


@pytest.fixture
def server(tmp_path: Path) -> Iterator[FileServer]:
    with file_server(write(tmp_path, FILES)) as running:
        yield running


@pytest.fixture
def hub(server: FileServer, monkeypatch: pytest.MonkeyPatch) -> FileServer:
    template = constants.HUGGINGFACE_CO_URL_TEMPLATE.replace(constants.ENDPOINT, server.url)
    monkeypatch.setattr(constants, "HUGGINGFACE_CO_URL_TEMPLATE", template)
    monkeypatch.setattr(constants, "ENDPOINT", server.url)
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", False)
    monkeypatch.setattr(constants, "HF_HUB_DISABLE_TELEMETRY", True)
    monkeypatch.setenv("HF_TOKEN", "secret")
    return server


@pytest.fixture(scope="module")
def s3(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    if shutil.which("weed") is None:
        pytest.skip("needs SeaweedFS (`weed`, conda-forge package seaweedfs)")
    with seaweedfs(tmp_path_factory.mktemp("s3"), FILES) as endpoint:
        yield endpoint


def treat_server_as_public(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(client, "is_public", lambda address: address == "127.0.0.1")


@pytest.mark.parametrize(("ranges", "lengths"), [(True, True), (False, True), (False, False)])
def test_http(server: FileServer, ranges: bool, lengths: bool) -> None:
    server.ranges, server.lengths = ranges, lengths
    for path, expected in SELECTIONS.items():
        assert contents(find(f"{server.url}/{path}?key=1")) == expected
    assert all(path.endswith("?key=1") for path, _ in server.requests)


@pytest.mark.parametrize("name", ["a.jsonl", "a.txt", "a.parquet", "a.jsonl.gz"])
def test_traffic_is_proportional_to_the_range(server: FileServer, name: str) -> None:
    rows = [{"text": random.Random(n).randbytes(1000).hex()} for n in range(2000)]
    data = parquet(rows) if "parquet" in name else gzip.compress(jsonl(rows), 1) if "gz" in name else jsonl(rows)
    write(server.folder, {name: data})
    (file,) = find(f"{server.url}/{name}").train
    step = file.extent // 500
    with closing(Reader(Location(server.url))) as reader:
        server.sent = 0
        assert all(list(reader.read(file, n * step, (n + 1) * step)) for n in range(400, 410, 2))
    assert server.sent <= (file.size if file.compression else file.size / 5)
    assert file.weight == pytest.approx(4e6, rel=0.1)


def test_many_shards_are_sampled(hub: FileServer) -> None:
    write(hub.folder, {f"many/{n:03}.parquet": parquet(ROWS[n:]) for n in range(100)})
    corpus = find("hf://datasets/owner/corpus/many")
    assert len(hub.requests) < 40
    with closing(Reader(Location(corpus.root))) as reader:
        assert [len(list(reader.read(file, 0, file.extent))) for file in corpus.train] == [*range(120, 20, -1)]
    assert [file.name for file in find(hub.url + "/many/{009..010}.parquet").train] == ["009.parquet", "010.parquet"]


def test_outage_is_distinct_from_a_missing_file_and_can_be_retried(server: FileServer) -> None:
    corpus = find(f"{server.url}/data/")
    with closing(Reader(Location(corpus.root))) as reader:
        for file in corpus.train:
            for server.status, expected in [(503, SourceUnavailable), (429, SourceUnavailable), (404, DataError)]:
                with pytest.raises(DataError, match=f"HTTP {server.status}") as caught:
                    list(reader.read(file, 0, file.extent))
                assert caught.type is expected
            server.status, server.cuts = 0, 2
            assert [record.content for record in reader.read(file, 0, file.extent)] == DOCUMENTS


@pytest.mark.parametrize("name", ["a.parquet", "a.arrow", "a.jsonl.zst"])
def test_outage_in_the_middle_of_a_file(server: FileServer, name: str) -> None:
    rows = [{"text": random.Random(n).randbytes(1000).hex()} for n in range(1500)]
    data = parquet(rows) if "parquet" in name else arrow(rows) if "arrow" in name else zstandard.compress(jsonl(rows))
    write(server.folder, {name: data})
    (file,) = find(f"{server.url}/{name}").train
    with closing(Reader(Location(server.url))) as reader:
        next(records := reader.read(file, 0, file.extent))
        server.status = 503
        with pytest.raises(SourceUnavailable):
            list(records)
        server.status, server.ranges = 0, False
        assert [{"text": record.content} for record in reader.read(file, 0, file.extent)] == rows


def test_web_page_is_not_a_corpus(server: FileServer) -> None:
    write(server.folder, {"input.txt": b"\n<!DOCTYPE html><html>Sign in</html>"})
    with pytest.raises(DataError, match="web page"):
        find(f"{server.url}/input.txt")


def test_hub_revision_is_pinned(hub: FileServer) -> None:
    for path, expected in SELECTIONS.items():
        corpus = find(f"hf://datasets/owner/corpus/{path}")
        assert corpus.root == f"hf://datasets/owner/corpus@{COMMIT}/{path.split('/')[0]}"
        assert contents(corpus) == expected
    assert contents(find("hf://datasets/owner/corpus@refs/convert/parquet/**/*.parquet")) == DOCUMENTS
    with pytest.raises(DataError, match="404"):
        find("hf://datasets/owner/absent")


def test_hub_token_is_not_forwarded_or_used_when_restricted(hub: FileServer, monkeypatch: pytest.MonkeyPatch) -> None:
    with file_server(hub.folder) as storage:
        hub.redirect = storage.url
        corpus = find("hf://datasets/owner/corpus/data/c.parquet")
        assert hub.requests[-1][1] == "Bearer secret"
        hub.requests.clear()
        treat_server_as_public(monkeypatch)
        assert contents(corpus, restricted=True) == DOCUMENTS
        assert {token for _, token in hub.requests + storage.requests} == {None}


def test_public_s3_bucket(s3: str, monkeypatch: pytest.MonkeyPatch) -> None:
    treat_server_as_public(monkeypatch)
    for path, expected in SELECTIONS.items():
        assert (
            contents(find(f"s3://public/{path}?endpoint_override={s3}&region=us-east-1"), restricted=True) == expected
        )


def test_private_s3_bucket_needs_consent(s3: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("AWS_ENDPOINT_URL", s3)
    monkeypatch.setenv("AWS_REGION", "us-east-1")
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", S3_KEYS["accessKey"])
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", S3_KEYS["secretKey"])
    for path, expected in SELECTIONS.items():
        corpus = find(f"s3://private/{path}")
        assert s3 in corpus.root
        assert contents(corpus) == expected
    treat_server_as_public(monkeypatch)
    with pytest.raises(ConsentError, match=r"needs credentials.*--allow-private-urls"):
        contents(corpus, restricted=True)


def test_restricted_location_reaches_nothing_local(hub: FileServer) -> None:
    for source in [
        f"{hub.url}/data/",
        f"http://localhost:{hub.server_port}/data/",
        f"s3://data/?endpoint_override={hub.url}&region=us-east-1",
        "hf://datasets/owner/corpus",
        f"simplecache::{hub.url}/data/",
        hub.folder.as_uri(),
        str(hub.folder),
    ]:
        with pytest.raises(ConsentError, match="--allow-private-urls"):
            discover(Location(source, restricted=True), DataSpec())
    assert not hub.requests


def test_redirect_to_a_private_address_is_refused(server: FileServer, monkeypatch: pytest.MonkeyPatch) -> None:
    corpus = find(f"{server.url}/data/c.parquet")
    treat_server_as_public(monkeypatch)
    with file_server(server.folder, "127.0.0.2") as private:
        server.redirect = private.url
        with pytest.raises(ConsentError, match=r"127\.0\.0\.2"):
            contents(corpus, restricted=True)
        assert not private.requests
        assert contents(corpus) == DOCUMENTS


def test_public_addresses() -> None:
    public = ["1.2.3.4", "2600::1", "::ffff:1.2.3.4", "64:ff9b::102:304"]
    private = "0.0.0.0 10.0.0.1 100.64.0.1 127.0.0.1 169.254.0.1 172.16.0.1 192.168.0.1 224.0.0.1 :: ::1 fe80::1%1"
    private += " fd00::1 fec0::1 ::ffff:10.0.0.1 ::10.0.0.1 64:ff9b::a00:1 2002:a00:1::"
    assert list(filter(client.is_public, public + private.split())) == public
