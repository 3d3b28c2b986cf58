"""Corpora over HTTP, from a mock hub and from SeaweedFS, and the limits of a restricted location."""

from __future__ import annotations

import gzip
import os
import random
import shutil
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import zstandard
from huggingface_hub import constants

from geo_diloco.data.sources import Location, Reader, SourceUnavailable, discover
from geo_diloco.data.sources.stores import client, retries
from geo_diloco.data.sources.stores import s3 as s3_store
from geo_diloco.data.sources.stores.retries import Retries
from geo_diloco.errors import ConsentError, DataError
from geo_diloco.manifest import DataSpec
from tests.support.corpora import DOCUMENTS, ROWS, arrow, contents, find, jsonl, parquet, table, write, zipped
from tests.support.corpus_servers import COMMIT, S3_KEYS, FileServer, file_server, seaweedfs
from tests.support.waiting import wait_until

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
    monkeypatch.setattr(retries, "RETRY_DELAYS_S", (0, 0))


@pytest.fixture
def waits(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    """The pauses for rate limits, which take no time."""
    seconds: list[float] = []

    def wait(self: Retries, wait_s: float) -> bool:
        seconds.extend([wait_s] if wait_s else [])
        return True

    monkeypatch.setattr(Retries, "_wait", wait)
    return seconds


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


@pytest.mark.usefixtures("waits")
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


@pytest.mark.parametrize(
    ("status", "headers", "expected"),
    [
        (429, {"Retry-After": "20"}, [20] * 4),
        (503, {"Retry-After": "20"}, [20] * 4),
        (429, {"RateLimit": '"resolvers";r=0;t=55'}, [55] * 4),
        (429, {"Retry-After": "Thu, 01 Jan 1970 00:00:30 GMT"}, [1, 2, 4, 8]),
        (429, {"Retry-After": "nan"}, [1, 2, 4, 8]),
        (429, {}, [1, 2, 4, 8]),
    ],
)
def test_a_rate_limit_is_waited_out(
    server: FileServer, waits: list[float], status: int, headers: dict[str, str], expected: list[float]
) -> None:
    server.refusals = [(status, headers)] * 4
    corpus = find(f"{server.url}/data/c.parquet")
    server.refusals = [(status, headers)] * 4
    assert contents(corpus) == DOCUMENTS
    assert waits == expected * 2


def test_a_date_in_retry_after_is_read_by_the_servers_clock() -> None:
    headers = {"Date": "Thu, 01 Jan 2015 00:00:00 GMT", "Retry-After": "Thu, 01 Jan 2015 00:00:30 GMT"}
    with pytest.raises(retries.RateLimited) as caught:
        retries.check_transient(503, "Service Unavailable", headers)
    assert caught.value.wait_s == 30


@pytest.mark.parametrize("restricted", [False, True])
def test_the_hubs_listing_waits_too_and_says_so(
    hub: FileServer,
    waits: list[float],
    restricted: bool,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture,
) -> None:
    treat_server_as_public(monkeypatch)
    hub.refusals = [(429, {"Retry-After": "9"})]
    corpus = discover(Location("hf://datasets/owner/corpus/data/c.parquet", restricted=restricted), DataSpec())
    assert (len(corpus.train), waits) == (1, [9])
    assert "limiting requests (HTTP 429 Too Many Requests); retrying in 9 s" in capsys.readouterr().err


def test_the_wait_is_bounded(server: FileServer, waits: list[float]) -> None:
    server.refusals = [(429, {"Retry-After": "9" * 400})] * 9
    with pytest.raises(DataError, match=r"HTTP 429.*after waiting 10 minutes; try again later"):
        find(f"{server.url}/data/c.parquet")
    assert waits == [300, 300]


def test_leaving_or_an_interrupt_ends_the_wait(server: FileServer) -> None:
    server.refusals = [(429, {"Retry-After": "300"})] * 9
    with pytest.raises(retries.RateLimited, match=r"Requests$"):
        Location(server.url, retries=Retries(is_cancelled=lambda: bool(server.requests))).open("data/c.parquet")
    location = Location(server.url)

    def read(name: str) -> None:
        if name:
            location.open(name)
        wait_until(lambda: len(server.requests) == 2, "the other thread's request")
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        location.retries.map(read, ["", "data/c.parquet"])
    assert len(server.requests) == 2


@pytest.mark.parametrize("restricted", [False, True])
def test_a_resolved_link_is_reused_until_it_expires(
    hub: FileServer, restricted: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    treat_server_as_public(monkeypatch)
    location = Location(f"hf://datasets/owner/corpus@{COMMIT}", restricted=restricted)

    def read_three_times() -> None:
        for _ in range(3):
            with location.open("data/c.parquet") as file:
                assert file.read() == FILES["data/c.parquet"]

    with file_server(hub.folder) as first, file_server(hub.folder) as second:
        hub.redirect = first.url
        read_three_times()
        assert (len(hub.requests), len(first.requests)) == (1, 6)
        hub.redirect, first.status = second.url, 403
        read_three_times()
        assert (len(hub.requests), len(first.requests), len(second.requests)) == (2, 7, 6)
        assert {token for _, token in first.requests + second.requests} == {None}


def test_a_link_that_no_longer_counts_as_public_is_not_reused(
    server: FileServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    location = Location(server.url, restricted=True)
    with file_server(server.folder, "127.0.0.2") as storage:
        server.redirect = storage.url
        monkeypatch.setattr(client, "is_public", lambda address: address in ("127.0.0.1", "127.0.0.2"))
        location.open("data/c.parquet").close()
        treat_server_as_public(monkeypatch)
        with pytest.raises(ConsentError, match=r"127\.0\.0\.2"):
            location.open("data/c.parquet")
        assert len(storage.requests) == 1


@pytest.fixture
def regions(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[tuple[FileServer, FileServer]]:
    """Two regions of a mock S3. The bucket is in the second."""
    folder = write(tmp_path, {"bucket/a.jsonl": jsonl(), "bucket/b.jsonl": jsonl()})
    with file_server(folder) as wrong, file_server(folder, "127.0.0.2") as right:
        wrong.bucket_region = right.bucket_region = right.region = "eu-west-1"
        urls = {"": wrong.url, "us-east-1": wrong.url, "eu-west-1": right.url}
        monkeypatch.setattr(s3_store, "_aws_url", lambda bucket, region: f"{urls[region]}/{bucket}")
        yield wrong, right


def test_a_bucket_is_followed_to_its_region(regions: tuple[FileServer, FileServer]) -> None:
    corpus = find("s3://bucket?region=us-east-1")
    assert corpus.root == "s3://bucket/?region=eu-west-1"
    assert contents(replace(corpus, root="s3://bucket/")) == DOCUMENTS * 2
    assert len(regions[0].requests) == 2


def test_a_region_is_checked_like_any_redirect(
    regions: tuple[FileServer, FileServer], monkeypatch: pytest.MonkeyPatch
) -> None:
    treat_server_as_public(monkeypatch)
    with pytest.raises(ConsentError, match=r"127\.0\.0\.2"):
        discover(Location("s3://bucket", restricted=True), DataSpec())
    regions[0].bucket_region = "a.b/"
    with pytest.raises(DataError, match="invalid region"):
        discover(Location("s3://bucket", restricted=True), DataSpec())
    assert not regions[1].requests


def test_signed_requests_follow_the_bucket_too(
    regions: tuple[FileServer, FileServer], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", S3_KEYS["accessKey"])
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", S3_KEYS["secretKey"])
    corpus = find(f"s3://bucket/a.jsonl?endpoint_override={regions[0].url}&region=us-east-1")
    assert corpus.root.endswith("&region=eu-west-1")
    assert contents(corpus) == DOCUMENTS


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
