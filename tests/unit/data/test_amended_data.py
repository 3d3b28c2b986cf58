"""What a loader reads after amendments of the weights, and with files left out."""

import hashlib
import json
from collections import Counter
from contextlib import closing
from dataclasses import replace

import numpy as np
import pytest

from geo_diloco.common.observability import EventLog
from geo_diloco.config import PeerConfig
from geo_diloco.config.manifests import manifest_from_toml
from geo_diloco.data.chunks import encode_chunk
from geo_diloco.data.index import Chunk, CorpusIndex
from geo_diloco.data.mixture import Mixture
from geo_diloco.data.sources import CorpusRecord
from geo_diloco.data.streaming import LEFT_OUT, ChunkSource
from geo_diloco.data.tokenizer import Encoder
from geo_diloco.errors import ConfigError
from geo_diloco.manifest import DataSpec, SourceSpec
from geo_diloco.node.folder.rundir import RunDir
from geo_diloco.node.loader.ahead import ReadAhead
from geo_diloco.node.loader.data import PeerData
from geo_diloco.node.startup.corpus import prepare_corpus
from geo_diloco.protocol.amendments import DataChanges, Reweighting
from geo_diloco.runtime.storage.assets import AssetStore
from geo_diloco.tools.admin.exclusion import RunFiles
from tests.support.chats import chat_tokenizer

SHARES = 16
ROWS = 20
CHUNKS = (40, 23, 6)


def mixture(weights, chunks=CHUNKS):
    """Each sequence names its source, chunk and row."""
    mix = tuple(SourceSpec(source=str(number), weight=weight) for number, weight in enumerate(weights))
    spec = DataSpec(sequence_length=8, leased_shares=SHARES, mix=mix)

    def source(name, count):
        def read(number):
            return encode_chunk(CorpusRecord(f"{name}{number:03}:{row:02}", True) for row in range(ROWS))

        ranges = {"train": Chunk(0, count), "heldout": Chunk(0, 0), "chunks": []}
        index = CorpusIndex(block_bytes=1, num_chunks=count, num_shares=SHARES, random_access=True, **ranges)
        return ChunkSource(spec, index, read, Encoder())

    return Mixture(spec, list(map(source, "abc", chunks, strict=True)), [count * ROWS for count in chunks])


def rows_of(source, numbers, shares=SHARES):
    rows = (row for number in numbers for row, _ in source.sequences(number % shares, number // shares, 0))
    return [bytes(row.tolist()).decode() for row in rows if row[0] != LEFT_OUT]


def follow(source, *changes):
    source.follow(DataChanges(tuple(Reweighting(*each) for each in changes)))
    return source


def test_weights_whose_sum_is_rounded_give_the_stream_that_they_gave_on_python_3_11():
    def digest(source):
        return hashlib.sha256(" ".join(rows_of(source, range(SHARES))).encode()).hexdigest()[:16]

    assert digest(mixture((0.1, 0.2, 0.3))) == "353655252efc0944"
    assert digest(follow(mixture((1, 1, 1)), (2, (0.7, 0.2, 0.1)))) == "c6da656bb7e012a8"


@pytest.mark.parametrize("chunks", [CHUNKS, (5, 30, 9)], ids=["many chunks", "sliced chunks"])
@pytest.mark.parametrize("first", [0, 11])
@pytest.mark.parametrize("weights", [(1, 3, 0), (0, 0, 1), (2, 1, 1)])
def test_new_shares_follow_the_weights_and_use_up_a_source_before_they_repeat_it(chunks, first, weights):
    original = (0.6, 0.3, 0)
    earlier = rows_of(mixture(original, chunks), range(first))
    source = follow(mixture(original, chunks), (first, (1, 1, 1)), (first + 1, weights))
    between = rows_of(follow(mixture(original, chunks), (first, (1, 1, 1))), [first])
    shares = []
    while sum(map(len, shares)) < 5 * ROWS * max(chunks):
        shares.append(rows_of(source, [first + 1 + len(shares)]))
    later = [row for rows in shares for row in rows]
    counts = Counter(row[0] for row in later)
    for name, weight, count in zip("abc", weights, chunks, strict=True):
        assert counts[name] / len(later) == pytest.approx(weight / sum(weights), abs=0.01)
        read = Counter(row for row in earlier + between if row[0] == name)
        unread = iter(shares)
        while weight and len(read) < 0.8 * count * ROWS:
            assert max(read.values(), default=1) == 1
            read.update(row for row in next(unread) if row[0] == name)
        assert not weight or len({row for row in earlier + between + later if row[0] == name}) == count * ROWS


def test_a_source_with_several_passes_in_an_epoch_ends_one_before_the_next():
    source = follow(mixture((1, 1, 0), (40, 10, 6)), (0, (0, 1, 0)))
    rows = rows_of(source, range(2))
    assert len(set(rows)) == len(rows) == 10 * ROWS


def test_earlier_shares_stay_as_they_were_but_for_a_source_that_is_left_out():
    before = rows_of(mixture((3, 2, 1)), range(5))
    assert rows_of(follow(mixture((3, 2, 1)), (5, (1, 1, 5))), range(5)) == before
    assert rows_of(follow(mixture((3, 2, 1)), (5, (0, 1, 1))), range(5)) == [row for row in before if row[0] != "a"]


def test_a_buffer_follows_a_change_that_arrives_after_its_forecast():
    with closing(ReadAhead(mixture((3, 2, 1)))) as buffer:
        rows_of(buffer, range(6))
        assert rows_of(follow(buffer, (4, (1, 2, 3))), range(6)) == rows_of(
            follow(mixture((3, 2, 1)), (4, (1, 2, 3))), range(6)
        )


def write_file(path, letter):
    if path.suffix == ".npy":
        np.save(path, np.full(30_000, ord(letter), np.uint16))
    elif path.suffix == ".jsonl":
        path.write_text("".join(json.dumps({"text": letter * (20 + 7 * row % 300)}) + "\n" for row in range(400)))
    else:
        path.write_text(f"{letter * 50}\n" * 1200)


def founded(root, suffix, *, serve=True, keys=""):
    """Return a run whose files are one letter each, and its folder."""
    (root / "corpus").mkdir()
    for letter in "abcd":
        write_file(root / "corpus" / f"{letter}{suffix}", letter)
    source = f"source = {json.dumps(str(root / 'corpus'))}, serve = {str(serve).lower()}"
    model = 'model = { config = { model_type = "llama", vocab_size = 512 } }'
    manifest = manifest_from_toml(f"{model}\ndata = {{ {source}, sequence_length = 16{keys} }}")
    folder = RunDir(root / "run")
    store = AssetStore.create(folder.assets)
    if "bos" in keys:
        chat_tokenizer().save_pretrained(folder.assets / "tokenizer")
    manifest = prepare_corpus(manifest, store, None, EventLog())
    return replace(manifest, assets=store.register()), folder, store


def letters(manifest, folder, store, excluded):
    """Return the tokens of an epoch, and its cursors."""
    data = PeerData(manifest, folder, PeerConfig(), EventLog(), store.blobs.get)
    with closing(data.open()) as source:
        source.follow(DataChanges(excluded=frozenset(excluded)))
        items = [each for share in range(manifest.data.leased_shares) for each in source.sequences(share, 0, 0)]
    tokens = np.concatenate([row for row, _ in items if row[0] != LEFT_OUT])
    return Counter(tokens.tolist()), [cursor for _, cursor in items]


@pytest.mark.parametrize("serve", [True, False])
@pytest.mark.parametrize("suffix", [".jsonl", ".txt", ".npy"])
def test_an_excluded_file_is_left_out_and_the_others_stay(tmp_path, suffix, serve):
    run = founded(tmp_path, suffix, serve=serve)
    names = RunFiles(run[0], run[1].root).resolve(str(tmp_path / "corpus" / f"b{suffix}"))
    assert names == [f"b{suffix}"] and RunFiles(run[0], run[1].root).check(names) == []
    before, cursors = letters(*run, [])
    after, same_cursors = letters(*run, names)
    assert cursors == same_cursors
    assert before[ord("b")] > 20_000 and after[ord("b")] == after[LEFT_OUT] == 0
    assert all(after[ord(each)] > 0.97 * before[ord(each)] for each in "acd")


def test_with_bos_tokens_the_other_sequences_keep_their_places(tmp_path):
    run = founded(tmp_path, ".jsonl", keys=', tokenizer = "stored", bos = true')
    before, cursors = letters(*run, [])
    after, same_cursors = letters(*run, ["b.jsonl"])
    assert cursors == same_cursors
    assert len(before.keys() - after.keys()) >= 1 and 0.7 < after.total() / before.total() < 0.8


def test_a_run_without_counts_loses_whole_chunks_and_says_so(tmp_path):
    manifest, folder, store = founded(tmp_path, ".jsonl")
    assets = tuple(each for each in manifest.assets if "spans" not in each.name)
    manifest = replace(manifest, assets=assets)
    after, _ = letters(manifest, folder, store, ["b.jsonl"])
    assert after[ord("b")] == 0 < after[ord("a")]
    assert "only whole chunks" in RunFiles(manifest, folder.root).check(["b.jsonl"])[0]


def test_unknown_files_and_a_whole_source_are_refused(tmp_path):
    manifest, folder, _ = founded(tmp_path, ".txt")
    files = RunFiles(manifest, folder.root)
    with pytest.raises(ConfigError, match=r"no such file.*c\.txt"):
        files.resolve("a.txt,c.text")
    with pytest.raises(ConfigError, match="would leave nothing"):
        files.check(files.resolve("a.txt, b.txt,c.txt,d.txt"))
    with pytest.raises(ConfigError, match="an invite does not list"):
        RunFiles(manifest, None)
