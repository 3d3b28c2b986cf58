"""What other trainers write is read as they read it, or refused by name."""

import gzip
import io
import json
import pickle
import struct
from contextlib import closing
from itertools import accumulate, pairwise

import numpy as np
import pytest

from geo_diloco.data.sources import Location, Reader, discover
from geo_diloco.data.sources.context import READING_REVISION, SpecialTokens
from geo_diloco.data.sources.discovery import holds_token_files
from geo_diloco.data.sources.formats import tokens
from geo_diloco.errors import DataError
from geo_diloco.manifest import DataSpec
from tests.support.corpora import DOCUMENTS, ROWS, arrow, contents, jsonl, parquet, write
from tests.support.lab_corpora import CLOSED, END, OPEN, joined, long_window_frame, mds, megatron

PAD = 7
SPECIAL = SpecialTokens(END, frozenset({END, 1, 2, PAD}), PAD, is_of_run=True)
TEXT_COLUMNS = {"id": "int", "text": "str"}
HASH = "0f" * 16


def find(source, special=SPECIAL, revision=READING_REVISION, **spec):
    spec = DataSpec(source=str(source), **spec)
    return discover(Location(str(source)), spec, revision=revision, special_tokens=lambda: special)


def npy(values):
    out = io.BytesIO()
    np.save(out, np.array(values, "<i4"))
    return out.getvalue()


def id_rows(documents, name="input_ids"):
    return [{name: each} for each in documents]


def padded(documents, pad=PAD, *, left=False, mask=True):
    rows = []
    for each in documents:
        room = 420 - len(each)
        order = slice(None, None, -1 if left else 1)
        row = {"input_ids": joined([each, [pad] * room][order])}
        rows.append(row | {"attention_mask": joined([[1] * len(each), [0] * room][order])} if mask else row)
    return rows


@pytest.mark.parametrize("compression", [None, "zstd"])
def test_mds_gives_its_text(tmp_path, compression):
    corpus = find(write(tmp_path, mds(TEXT_COLUMNS, ROWS, compression)))
    assert contents(corpus) == DOCUMENTS
    assert "index.json: left out: an index or a cache of another loader" in corpus.notes


@pytest.mark.parametrize("encoding", ["ndarray", "ndarray:uint16", "json", "bytes"])
def test_mds_gives_its_tokens(tmp_path, encoding):
    documents = [np.array(each, "<i8").tobytes() for each in OPEN] if encoding == "bytes" else OPEN
    write(tmp_path, mds({"tokens": encoding}, id_rows(documents, "tokens"), "zstd"))
    assert contents(find(tmp_path)) == joined(CLOSED)
    assert holds_token_files(DataSpec(source=str(tmp_path)))


def test_mds_gives_conversations_and_keeps_rows(tmp_path):
    chat = [{"role": "user", "content": "Hi"}, {"role": "assistant", "content": "Hello"}]
    rows = [{"messages": chat, "level": n} for n in range(4)]
    corpus = find(write(tmp_path, mds({"messages": "json", "level": "int"}, rows)), keep_rows=("level>=3",))
    with closing(Reader(Location(corpus.root))) as reader:
        records = [each.content for each in reader.read(corpus.train[0], 0, 4) if each.content]
    assert [json.loads(each)["messages"] for each in records] == [chat]


def test_rows_that_are_whole_sequences_get_no_end_token(tmp_path):
    rows = np.array(joined(OPEN)[:6400]).reshape(-1, 64).tolist()
    write(tmp_path, mds({"tokens": "ndarray:int32:64"}, id_rows(rows, "tokens")))
    assert contents(find(tmp_path)) == joined(rows)


TOKEN_ROWS = {
    "closed": id_rows(CLOSED),
    "open": id_rows(OPEN),
    "partly closed": id_rows([*OPEN[:40], *CLOSED[40:]]),
    "with addresses": [{"url": f"https://example.org/{n}", "input_ids": each} for n, each in enumerate(CLOSED)],
    "padded": padded(CLOSED),
    "padded and open": padded(OPEN),
    "padded on the left": padded(CLOSED, left=True),
    "padded with the end token": padded(CLOSED, END),
    "padded without a mask": padded(CLOSED, mask=False),
    "padded by batch, without a mask": id_rows([[*each, *[9] * (8 + n // 10)] for n, each in enumerate(CLOSED)]),
    "padded rarely, without a mask": id_rows([[*each, *[PAD] * (n % 50 == 9) * 2] for n, each in enumerate(CLOSED)]),
    "padded with the end token, without a mask": padded(CLOSED, END, mask=False),
}


@pytest.mark.parametrize("rows", TOKEN_ROWS)
@pytest.mark.parametrize(("name", "writer"), [("a.parquet", parquet), ("a.arrow", arrow), ("a.jsonl", jsonl)])
def test_rows_of_tokens_give_each_document_with_one_end_token(tmp_path, rows, name, writer):
    corpus = find(write(tmp_path, {name: writer(TOKEN_ROWS[rows])}))
    assert contents(corpus) == joined(CLOSED)
    if rows in ("open", "closed"):
        assert any("adding the end token (id 0)" in each for each in corpus.notes) == (rows == "open")


def test_an_end_token_before_each_document_is_kept_as_it_is(tmp_path):
    documents = [[END, *each] for each in OPEN]
    assert contents(find(write(tmp_path, {"a.jsonl": jsonl(id_rows(documents))}))) == joined(documents)


@pytest.mark.parametrize("store", [lambda documents: {"a.jsonl": jsonl(id_rows(documents))}, megatron])
def test_documents_end_with_the_runs_token_or_are_refused(tmp_path, store):
    documents = [[*each, 2] for each in OPEN]
    with pytest.raises(DataError, match="end with id 2, but the model's end token is 0") as refusal:
        find(write(tmp_path, store(documents)))
    assert refusal.value.alternatives[0].options == {"end_token": 2}
    assert contents(find(tmp_path, SPECIAL._replace(end=2))) == joined(documents)
    assert contents(find(tmp_path, revision=1)) == joined(documents)
    with pytest.raises(DataError, match=r"no token ends its documents.*data\.end_token"):
        find(write(tmp_path, store(OPEN)), SPECIAL._replace(end=None))


def test_a_full_stop_is_no_separator(tmp_path):
    documents = [[*each, 13] for each in OPEN]
    assert contents(find(write(tmp_path, megatron(documents)))) == joined([*each, END] for each in documents)


def labels(ids):
    return [-100] * 2 + ids[2:]


def answer_mask(ids):
    return [0] * 2 + [1] * (len(ids) - 2)


def examples(corpus):
    """Return the ids of each example, with its mask. Ranges must give the same in any order."""
    (file,) = corpus.train
    middle = file.extent // 2
    with closing(Reader(Location(corpus.root))) as reader:
        later, earlier = (list(reader.read(file, *each)) for each in [(middle, file.extent), (0, middle)])
    return [(each["ids"], each["trained"]) for each in (json.loads(record.content) for record in earlier + later)]


MASKED = [(each, answer_mask(each)) for each in CLOSED]
LOSS_MASKS = {
    "labels": lambda ids: {"labels": labels(ids)},
    "shifted labels": lambda ids: {"labels": [*labels(ids)[1:], -100]},
    "completion_mask": lambda ids: {"completion_mask": answer_mask(ids)},
    "assistant_masks beside copied labels": lambda ids: {"labels": ids, "assistant_masks": answer_mask(ids)},
    "beside the text": lambda ids: {"text": "The same as text.", "loss_mask": list(map(bool, answer_mask(ids)))},
    "padded with the end token": lambda ids: {"input_ids": [*ids, *[END] * 9], "labels": [*labels(ids), *[-100] * 9]},
    "padded": lambda ids: {
        "input_ids": [PAD, *ids],
        "attention_mask": [0] + [1] * len(ids),
        "labels": [-100, *labels(ids)],
    },
}


@pytest.mark.parametrize("kind", LOSS_MASKS)
@pytest.mark.parametrize(("name", "writer"), [("a.parquet", parquet), ("a.jsonl", jsonl)])
def test_a_rows_loss_mask_is_honoured(tmp_path, kind, name, writer):
    write(tmp_path, {name: writer([{"input_ids": each} | LOSS_MASKS[kind](each) for each in CLOSED])})
    assert examples(find(tmp_path)) == MASKED


def test_rows_are_documents_if_their_mask_hides_nothing_or_is_ignored(tmp_path):
    write(tmp_path / "copied", {"a.parquet": parquet([{"input_ids": each, "labels": each} for each in OPEN])})
    write(tmp_path / "masked", {"a.parquet": parquet([{"input_ids": each, "labels": labels(each)} for each in OPEN])})
    assert contents(find(tmp_path / "copied")) == joined(CLOSED)
    assert contents(find(tmp_path / "masked", ignored_fields=("labels",))) == joined(CLOSED)
    assert contents(find(tmp_path / "masked", revision=1)) == joined(CLOSED)
    with pytest.raises(DataError, match="unlike other files of its source"):
        find(tmp_path)


@pytest.mark.parametrize(("last", "message"), [([-100, -100, 32], "hides tokens"), ([5, 6, 7], "has other tokens")])
def test_a_later_row_whose_mask_would_be_lost_is_refused(tmp_path, last, message):
    rows = [{"input_ids": each, "labels": each} for each in (CLOSED * 2)[:100]]
    write(tmp_path, {"a.jsonl": jsonl([*rows, {"input_ids": [30, 31, 32], "labels": last}])})
    with pytest.raises(DataError, match=rf"line 101: .*{message}.*data\.ignored_fields"):
        contents(find(tmp_path))


ENDS = list(accumulate(map(len, CLOSED)))
MASK = bytes(joined(map(answer_mask, CLOSED)))
MASK_FILES = {
    "open-instruct": {
        "token_ids_part_0000.npy": np.array(joined(CLOSED), "<u4").tobytes(),
        "labels_mask_part_0000.npy": MASK,
        "token_ids_part_0000.csv.gz": gzip.compress(b"".join(b"%d,%d\n" % each for each in pairwise([0, *ENDS]))),
    },
    "datatrove": {
        "0.ds": np.array(joined(CLOSED), "<u2").tobytes(),
        "0.ds.loss": MASK,
        "0.ds.index": np.array(ENDS, "<u8").tobytes(),
    },
}


@pytest.mark.parametrize("writer", MASK_FILES)
def test_a_mask_file_is_honoured_or_refused(tmp_path, writer):
    ids, mask, index = MASK_FILES[writer]
    assert examples(find(write(tmp_path, MASK_FILES[writer]))) == examples(find(tmp_path / ids)) == MASKED
    (tmp_path / index).unlink()
    with pytest.raises(DataError, match=f"no {index} says where its examples end"):
        find(tmp_path)
    with pytest.raises(DataError, match="one byte for each token"):
        find(write(tmp_path, {mask: MASK * 2}))
    assert contents(find(write(tmp_path, {mask: b"\1" * len(MASK)}))) == joined(CLOSED)


def test_a_mask_of_unknown_tokens_is_refused(tmp_path):
    with pytest.raises(DataError, match=r"label_mask_0\.npy: is named like a loss mask"):
        find(write(tmp_path, {"part-0.npy": npy(joined(CLOSED)), "label_mask_0.npy": MASK}))


def test_a_mask_of_another_length_names_its_row(tmp_path):
    rows = [*padded(CLOSED[:3]), {"input_ids": [30, 31], "attention_mask": [1]}]
    with pytest.raises(DataError, match="line 4: the row has no number in 'attention_mask' for each of its 2 ids"):
        contents(find(write(tmp_path, {"a.jsonl": jsonl(rows)})))


@pytest.mark.parametrize("sentence", [None, 30])
@pytest.mark.parametrize("documents", [OPEN, CLOSED, [*CLOSED[:20], *OPEN[20:]]])
def test_megatrons_index_ends_each_document(tmp_path, monkeypatch, documents, sentence):
    monkeypatch.setattr(tokens, "_WINDOW_TOKENS", 1024)
    corpus = find(write(tmp_path, megatron(documents, sentence=sentence)))
    assert contents(corpus) == joined(CLOSED)
    with closing(Reader(Location(corpus.root))) as reader:
        (file,) = corpus.train
        spans = [reader.read_ids(file, at, at + 1000).tolist() for at in range(0, file.extent, 1000)]
    assert joined(spans) == joined(CLOSED)


@pytest.mark.parametrize("whole", [400, 50])
def test_megatrons_documents_are_cut_only_if_they_are_long(tmp_path, monkeypatch, whole):
    monkeypatch.setattr(tokens, "_WINDOW_TOKENS", 1024)
    monkeypatch.setattr(tokens, "WHOLE_DOCUMENT_TOKENS", whole)
    corpus = find(write(tmp_path, megatron(OPEN)))
    (file,) = corpus.train
    ranges = [(at, at + 300) for at in range(0, file.extent, 300)]
    with closing(Reader(Location(corpus.root))) as reader:
        spans = [reader.read_ids(file, *each).tolist() for each in ranges]
        assert [joined(record.content.tolist() for record in reader.read(file, *each)) for each in ranges] == spans
    assert joined(spans) == joined(CLOSED)
    assert max(map(len, spans)) < 2 * tokens.RECORD_TOKENS + whole + 20
    assert all(span[-1] == END for span in spans if span) == (whole == 400)


def test_a_copy_without_megatrons_index_is_refused(tmp_path):
    corpus = find(write(tmp_path, megatron(OPEN)))
    (tmp_path / "web_text_document.idx").unlink()
    with pytest.raises(DataError, match=r"web_text_document\.idx says; copy that file too"):
        contents(corpus)


@pytest.mark.parametrize("source", ["", "web_text_document"])
def test_megatrons_prefix_and_folder_give_no_cache(tmp_path, source):
    cache = f"web_text_document/cache/GPTDataset_indices/{HASH}-GPTDataset-train-"
    caches = {f"{cache}{kind}_index.npy": npy(range(300)) for kind in ("document", "sample", "shuffle")}
    write(tmp_path, megatron(CLOSED) | caches | {f"{cache}description.txt": b"{}"})
    assert contents(find(tmp_path / source)) == joined(CLOSED)


@pytest.mark.parametrize(
    "name",
    [
        "web_train_indexmap_1000ns_2048sl_1234s_doc_idx.npy",
        f"index-cache/{HASH}_sample_idx.npy",
        f"{HASH}-BlendedDataset-train-dataset_index.npy",
        "web.jsonl.idx.npy",
        "global_indices.npy",
        "offsets.npy",
        "attention_mask_part_0.npy",
        "part-0.ds.index",
    ],
)
def test_an_index_beside_token_files_is_left_out(tmp_path, name):
    write(tmp_path, {"part-0.npy": npy(joined(CLOSED)), name: npy(range(200))})
    assert contents(find(tmp_path)) == joined(CLOSED)


def test_files_that_are_only_named_like_an_index_are_data(tmp_path):
    assert contents(find(write(tmp_path / "a", {"shard_idx_0.npy": npy(joined(CLOSED))}))) == joined(CLOSED)
    assert contents(find(write(tmp_path / "b", {"index.json": json.dumps(ROWS).encode()}))) == DOCUMENTS
    assert contents(find(write(tmp_path / "c", {"manifest.jsonl": jsonl()}))) == DOCUMENTS


SHARDS = mds(TEXT_COLUMNS, ROWS)
FIRST = "shard.00000.mds"
IDS = np.array(joined(CLOSED), "<u2").tobytes()
REFUSED = {
    "LitData chunks": {"index.json": b'{"chunks": [{"chunk_bytes": 9}], "config": {}}', "chunk-0-0.bin": IDS},
    "a LitData chunk": {"chunk-0-0.bin": struct.pack("<3I", 1, 12, 12 + len(IDS)) + IDS},
    "lit-gpt": {"train_0.bin": b"LITPKDS" + struct.pack("<QBQ", 1, 8, len(IDS) // 2) + IDS},
    "of llm.c": {"train.bin": IDS, "gpt2_tokenizer.bin": struct.pack("<2i", 20240328, 2) + IDS},
    "whole numbers": {"a.jsonl": jsonl(id_rows([[30.0, 31.0]] * 3))},
    "Zarr": {"input_ids/data/zarr.json": b"{}", "input_ids/data/c/0": IDS},
    "compression 'br'": mds(TEXT_COLUMNS, ROWS, "br"),
    "'tokens' is pickled": mds({"tokens": "pkl"}, [{"tokens": pickle.dumps([1])}]),
    "names 3 MDS shard": {"index.json": SHARDS["index.json"]},
    "not a complete MDS shard": SHARDS | {FIRST: SHARDS[FIRST][:-5]},
    "damaged index": SHARDS | {"index.json": SHARDS["index.json"][:-5]},
    "of its bytes are in .tfrecord files": {"a.tfrecord": IDS, "notes.txt": b"How the corpus was made"},
}


@pytest.mark.parametrize("message", REFUSED)
def test_what_cannot_be_read_is_refused_by_name(tmp_path, message):
    with pytest.raises(DataError, match=message):
        find(write(tmp_path, REFUSED[message]))


def test_an_index_alone_is_refused(tmp_path):
    with pytest.raises(DataError, match="name the folder"):
        find(write(tmp_path, SHARDS) / "index.json")


@pytest.mark.parametrize(
    ("files", "expected"),
    [
        ({name: data for name, data in SHARDS.items() if name != FIRST}, DOCUMENTS[50:]),
        ({"a.h5": IDS * 9, "more/b.jsonl": jsonl()}, DOCUMENTS),
    ],
)
def test_the_glob_that_a_refusal_offers_works(tmp_path, files, expected):
    with pytest.raises(DataError) as refusal:
        find(write(tmp_path, files))
    source, glob = refusal.value.alternatives[0].options["glob"]
    assert contents(find(f"{source}/{glob}")) == expected


def test_pictures_and_hidden_files_do_not_count_as_left_out(tmp_path):
    assert contents(find(write(tmp_path, {"a.jsonl": jsonl(), "a.png": IDS * 9, ".pack": IDS * 9}))) == DOCUMENTS


def test_no_damage_to_a_shard_or_an_index_gives_another_error(tmp_path):
    chance = np.random.default_rng(0)
    for files in (mds({"tokens": "ndarray", "id": "int"}, [{"tokens": [30, 31], "id": 1}] * 3), megatron(OPEN[:4])):
        name = FIRST if FIRST in files else "web_text_document.idx"
        for _ in range(150):
            damaged = bytearray(files[name])
            damaged[chance.integers(len(damaged))] = chance.integers(256)
            try:
                read = contents(find(write(tmp_path / name, files | {name: bytes(damaged)})))
            except DataError as error:
                assert ";" in str(error)
            else:
                assert len(read) < 2000


def test_an_existing_run_reads_its_files_as_before(tmp_path):
    assert contents(find(write(tmp_path / "a", megatron(OPEN)), revision=0)) == joined(OPEN)
    rows = padded(CLOSED)
    corpus = find(write(tmp_path / "b", {"a.parquet": parquet(rows)}), revision=0, text_field="input_ids")
    assert contents(corpus) == joined(each["input_ids"] for each in rows)


def test_zstd_frames_with_a_long_window_open_and_must_be_whole(tmp_path):
    data = long_window_frame(jsonl(ROWS[:70])) + long_window_frame(jsonl(ROWS[70:]))
    assert contents(find(write(tmp_path, {"a.jsonl.zst": data}))) == DOCUMENTS
    with pytest.raises(DataError, match="ends early"):
        find(write(tmp_path, {"a.jsonl.zst": data[:-9]}))
