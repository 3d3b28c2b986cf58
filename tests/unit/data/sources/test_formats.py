"""Every stored form gives the same documents, and bad content is reported with its place."""

from __future__ import annotations

import bz2
import csv
import gzip
import io
import json
import lzma
import struct
from contextlib import closing
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pytest
import zstandard

from geo_diloco.data.sources import Location, Reader
from geo_diloco.errors import DataError
from tests.support.corpora import DOCUMENTS, ROWS, arrow, contents, find, jsonl, parquet, table, workbook, write, zipped
from tests.support.lab_corpora import long_window_frame

BOM = b"\xef\xbb\xbf"
IDS = np.random.default_rng(0).integers(0, 50257, 3000)
RUSSIAN = "Уровень воды измерили дважды.\n" * 200


def dumps(value: Any, **options: Any) -> bytes:
    return json.dumps(value, ensure_ascii=False, **options).encode()


def renamed(name: str) -> list[dict[str, str]]:
    return [{"url": "somewhere", name: text} for text in DOCUMENTS]


def npy(array: Any) -> bytes:
    out = io.BytesIO()
    np.save(out, array)
    return out.getvalue()


def llmc(magic: int, version: int, dtype: str) -> bytes:
    return struct.pack("<3i", magic, version, len(IDS)).ljust(1024, b"\0") + IDS.astype(dtype).tobytes()


FORMS = {
    "a.jsonl": jsonl(),
    "WINDOWS.JSONL": BOM + jsonl().replace(b"\n", b"\r\n\r\n").rstrip(),
    "cr.jsonl": jsonl().replace(b"\n", b"\r"),
    "lines.json.gz": gzip.compress(jsonl()),
    "frames.jsonl.zst": zstandard.compress(jsonl(ROWS[:50])) + zstandard.compress(jsonl(ROWS[50:])),
    "skippable.jsonl.zst": b"\x5e\x2a\x4d\x18\x01\0\0\0x" + zstandard.compress(jsonl()),
    "later-window.jsonl.zst": zstandard.compress(jsonl(ROWS[:50])) + long_window_frame(jsonl(ROWS[50:])),
    "a.ndjson.bz2": bz2.compress(jsonl()),
    "a.jsonl.XZ": lzma.compress(jsonl()),
    "unpacked-by-browser.jsonl.gz": jsonl(),
    "a.zip": zipped({"a.jsonl": jsonl(ROWS[:50]), "b.parquet": parquet(ROWS[50:]), "test.jsonl": jsonl()}),
    "part-00000": jsonl(),
    "array.json": dumps(ROWS),
    "arrays.jsonl": jsonl([ROWS[:50], ROWS[50:]]),
    "pretty.json": BOM + dumps(ROWS, indent=2),
    "pretty.jsonl": b"\n".join(dumps(row, indent=2) for row in ROWS),
    "strings.json": dumps(DOCUMENTS),
    "strings.jsonl": jsonl(DOCUMENTS),
    "wrapper.json": dumps({"version": 1.5, "tags": ["x"], "data": ROWS, "count": 120}),
    "splits.json": dumps({"test": ROWS[:3], "train": ROWS}),
    "columns.json": dumps({"id": list(range(120)), "text": DOCUMENTS}),
    "pandas.json": dumps({"text": dict(enumerate(DOCUMENTS))}),
    "by-number.json": dumps(dict(enumerate(ROWS))),
    "content.jsonl": jsonl(renamed("content")),
    "a.csv": table(),
    "excel.csv": BOM + b"sep=;\r\n" + table(renamed(" Text "), delimiter=";", quoting=csv.QUOTE_ALL),
    "title.csv": b"Gauge logs,\n\n" + table(),
    "title-review.csv": b"Gauge logs,\n,\n" + table(renamed("review")),
    "tabs.tsv": table(delimiter="\t"),
    "spark.csv.gz": gzip.compress(table(doublequote=False, escapechar="\\")),
    "joined.csv": table(ROWS[:50]) + BOM + table(ROWS[50:]),
    "review.csv": table(renamed("review"), delimiter="|"),
    "one-column.csv": table([{"text": text} for text in DOCUMENTS]),
    "a.parquet": parquet(),
    "a.parquet.gz": gzip.compress(parquet(renamed("TEXT"))),
    "binary.parquet": parquet([{"text": text.encode()} for text in DOCUMENTS]),
    "a.arrow": arrow(),
    "dictionary.arrow": arrow(schema=pa.schema({"text": pa.dictionary(pa.int32(), pa.string())})),
    "a.feather": arrow(new=pa.ipc.new_file),
}


@pytest.mark.parametrize("name", FORMS)
def test_every_form_gives_the_documents(tmp_path: Path, name: str) -> None:
    assert contents(find(write(tmp_path, {name: FORMS[name]}))) == DOCUMENTS


def test_folder_written_by_save_to_disk() -> None:
    corpus = find(Path(__file__).parent / "saved_dataset")  # DatasetDict.save_to_disk of datasets 5.2.0
    assert contents(corpus) == [f"train {n}" for n in range(4)]
    assert [file.name for file in corpus.heldout] == ["validation/data-00000-of-00001.arrow"]


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-32"])
def test_text_loses_no_character(tmp_path: Path, encoding: str) -> None:
    texts = ["\r\n".join(DOCUMENTS), "水位🌊" * 3000, "word " * 2000, "x" * 2047 + "\n", "x" * 1024, "x" * 1025, "x"]
    write(tmp_path, {f"{n}.txt": text.encode(encoding) for n, text in enumerate(texts)})
    assert contents(find(tmp_path, encoding=encoding)) == texts


ENCODED = {
    "cp1254": "Mağaza saat onda açılır",
    "cp1250": "Sklep będzie otwarty",
    "cp1252": "café",
    "windows-1251": "Уровень воды",
    "shift_jis": "水位の表示",
    "utf-16": "café",
    "utf-16-le": "plain",
    "utf-16-be": "Уровень воды",
}
WRITERS = {"a.txt": lambda rows: "\n".join(row["text"] for row in rows).encode(), "a.csv": table, "a.jsonl": jsonl}


@pytest.mark.parametrize("name", WRITERS)
@pytest.mark.parametrize("encoding", ENCODED)
def test_another_encoding_is_refused_until_it_is_named(tmp_path, name, encoding):
    texts = ["plain"] * 40 + [ENCODED[encoding]]
    write(tmp_path, {name: WRITERS[name]([{"text": each} for each in texts]).decode().encode(encoding)})
    line = 1 if "16" in encoding else 41 + (name == "a.csv")
    with pytest.raises(DataError, match=rf"{name}, line {line}: .*data\.encoding"):
        find(tmp_path)
    assert "\n".join(contents(find(tmp_path, encoding=encoding))) == "\n".join(texts)


@pytest.mark.parametrize(
    ("data", "given", "message"),
    [
        (b"plain\n" * 30000 + b"caf\xe9", None, "line 30001: not valid utf-8"),
        (b"plain\n" * 30000 + "appended".encode("utf-16-le"), None, "line 30001: has a zero byte"),
        ("ééééé".encode()[:-1], None, "line 1: not valid utf-8"),
        (b"plain\n" * 30000 + "café".encode(), "cp1252", "is UTF-8, but"),
        (BOM + b"plain", "cp1252", "is UTF-8, but"),
        (b"plain\n", "utf-16-le", "is UTF-8, but"),
        ("plain".encode("utf-16"), "cp1252", "line 1: has a zero byte"),
        ("plain\n".encode("utf-16-le"), "utf-16", "line 1: not valid utf-16"),
        ("plain\n".encode("utf-16-le"), "utf-16-be", "another byte order"),
        (gzip.compress("水位\n".encode("shift_jis") * 900_000 + b"\x81 "), "shift_jis", "line 900001: not valid shift"),
    ],
    ids=range(10),
)
def test_no_file_is_read_in_a_wrong_encoding(tmp_path, data, given, message):
    with pytest.raises(DataError, match=rf"{message}.*data\.encoding"):
        contents(find(write(tmp_path, {"a.txt": data}), encoding=given))


def test_a_workbook_has_no_use_for_an_encoding(tmp_path):
    assert contents(find(write(tmp_path, {"a.xlsx": workbook(ROWS)}), encoding="cp1250")) == DOCUMENTS


SMALL = {
    "null.jsonl": (b'{"text":null}\n{"text":NaN}\n{"id":"a"}\n{"text":" "}\n{"text":"a"}', ["", "", "", "", "a"]),
    "null.parquet": (parquet([{"text": None}, {"text": "a"}]), ["", "a"]),
    "null.csv": (b"id,text\n1,\n2,NA\n3,007\n", ["", "NA", "007"]),
    "surrogate.jsonl": (rb'{"text":"a\ud83d"}', ["a\ufffd"]),
    "one.json": (b'{"authors":[{"name":"x"}],"text":"a"}', ["a"]),
    "unquoted.tsv": (b'id\ttext\n1\t"So\n2\tit "is" so"\n', ['"So', 'it "is" so"']),
    "commas.csv": (b"text\na, b\nc\n", ["a, b", "c"]),
    "titled.csv": (b"Prices, March\nid;text\n1;Pears, ripe\n2;Nails, long\n", ["Pears, ripe", "Nails, long"]),
    "padded.csv": (b'id, text\n1, "a, b"\n', ["a, b"]),
}


@pytest.mark.parametrize("name", SMALL)
def test_unusual_rows(tmp_path: Path, name: str) -> None:
    assert contents(find(write(tmp_path, {name: SMALL[name][0]}))) == SMALL[name][1]


@pytest.mark.parametrize(("suffix", "encode"), [("csv", table), ("json", dumps), ("jsonl", jsonl), ("arrow", arrow)])
def test_large_files_with_long_rows_are_seekable(tmp_path: Path, suffix: str, encode: Any) -> None:
    texts = [text * (6000 if n == 60 else 200) for n, text in enumerate(DOCUMENTS)]
    corpus = find(write(tmp_path, {f"a.{suffix}": encode([{"text": text} for text in texts])}))
    assert corpus.train[0].granule < corpus.train[0].extent / 2
    assert contents(corpus) == texts


def test_parquet_weight_counts_repeated_text(tmp_path: Path) -> None:
    (file,) = find(write(tmp_path, {"a.parquet": parquet([{"text": "x" * 1000}] * 1000, group=1000)})).train
    assert file.weight == pytest.approx(1e6, rel=0.1)


def test_ranges_of_one_position_and_abandoned_reads(tmp_path: Path) -> None:
    (file,) = find(write(tmp_path, {"a.jsonl": jsonl(ROWS[:3])})).train
    with closing(Reader(Location(str(tmp_path)))) as reader:
        backwards = [r.content for at in reversed(range(file.extent)) for r in reader.read(file, at, at + 1)]
        assert backwards == DOCUMENTS[2::-1]
        next(reader.read(file, 0, file.extent))
        assert [record.content for record in reader.read(file.replace(extent=5), 0, 5)] == DOCUMENTS[:3]


TOKENS = {
    "nanogpt.bin": IDS.astype("<u2").tobytes(),
    "wide.bin": IDS.astype("<u4").tobytes(),
    "long.bin": IDS.astype("<i8").tobytes(),
    "dolma.npy": IDS.astype("<u2").tobytes(),
    "rows.npy": npy(IDS.reshape(30, 100).astype(">i4")),
    "a.npy.gz": gzip.compress(npy(IDS)),
    "gpt2.bin": llmc(20240520, 1, "<u2"),
    "llama.bin": llmc(20240801, 7, "<u4"),
    "fork.bin": llmc(20240520, 1, "<u4"),
    "ids.parquet": parquet([{"input_ids": row} for row in IDS.reshape(30, 100).tolist()]),
}


@pytest.mark.parametrize("name", TOKENS)
def test_token_shards(tmp_path: Path, name: str) -> None:
    assert contents(find(write(tmp_path, {name: TOKENS[name]}), 50257, text_field="input_ids")) == IDS.tolist()


def test_megatron_index_gives_dtype_and_length(tmp_path: Path) -> None:
    index = struct.pack("<9sQBQQ2i2q3q", b"MMIDIDX", 1, 4, 2, 3, 2, 1, 0, 8, 0, 1, 2)
    assert contents(find(write(tmp_path, {"a.bin": struct.pack("<3i", 5, 6, 7), "a.idx": index}))) == [5, 6, 7]
    with pytest.raises(DataError, match="do not hold 3 tokens"):
        find(write(tmp_path, {"a.bin": struct.pack("<2i", 5, 6)}))


def test_token_width_is_not_guessed(tmp_path: Path) -> None:
    write(tmp_path, {"dna.bin": (IDS % 4).astype("<u2").tobytes(), **TOKENS})
    assert contents(find(tmp_path / "dna.bin", token_dtype="uint16")) == (IDS % 4).tolist()
    for name, vocabulary, dtype in [
        ("dna", 4, None),
        ("nanogpt", 128256, None),
        ("wide", None, "uint16"),
        ("gpt2", 256, None),
    ]:
        with pytest.raises(DataError, match=r"data\.token_dtype"):
            find(tmp_path / f"{name}.bin", vocabulary, token_dtype=dtype)


@pytest.mark.parametrize(("name", "given"), [("nanogpt", None), ("nanogpt", "uint32"), ("wide", "uint16")])
def test_a_refusal_offers_only_the_token_width_that_works(tmp_path: Path, name: str, given: str | None) -> None:
    path = write(tmp_path, TOKENS) / f"{name}.bin"
    with pytest.raises(DataError) as refusal:
        find(path, 128256, token_dtype=given)
    (offered,) = (each for each in ("uint16", "uint32") if f'"{each}"' in str(refusal.value))
    assert contents(find(path, 128256, token_dtype=offered)) == IDS.tolist()


BAD = {
    "broken.jsonl": (jsonl() + b'{"text": "a\n', ", line 121: not valid JSON"),
    "number.jsonl": (jsonl() + b'{"text": 5}\n', ", line 121: 'text' is 5"),
    "other-key.jsonl": (jsonl() + b'{"body": "a"}\n', ", line 121: .*data.text_field"),
    "cut.json": (dumps(ROWS)[:-1], ", line 1: .*ends early"),
    "two.json": (dumps({"a": ROWS, "b": ROWS}), ": several lists"),
    "pairs.jsonl": (jsonl([{"claim": "a", "reason": "b"}]), ": .*'claim', 'reason'.*data.text_field"),
    "wide.csv": (b"id,text\n1,a\n2,b, c\n", ", line 3: the row has 3 fields"),
    "open.csv": (b'id,text\n1,"a\n2,b\n', ", line 2: not valid CSV"),
    "headless.csv": (b"1,The gauge was read.\n2,It was low.\n", ", line 1: .*header"),
    "cut.jsonl.gz": (gzip.compress(jsonl())[:-30], ": cannot be read"),
    "cut.txt.zst": (zstandard.compress(jsonl())[:-30], ": cannot be read"),
    "cut.zip": (FORMS["a.zip"][:-30], ": cannot be read"),
    "cut.parquet": (parquet()[:-30], ": not a readable parquet"),
    "cut.arrow": (arrow()[:-300], ": cannot be read"),
    "cut.bin": (TOKENS["gpt2.bin"][:-30], ": .*do not hold 3,000 tokens"),
    "floats.npy": (npy(IDS / 2), ": an array of float64"),
    "labels.npy": (npy(IDS - 1000), ": a negative"),
    "lfs.parquet": (b"version https://git-lfs.github.com/spec/v1\n", ": .*git lfs pull"),
    "russian.txt": (RUSSIAN.encode("cp1251"), ", line 1: .*data.encoding"),
    "binary.txt": (TOKENS["wide.bin"], ", line 1: .*data.encoding"),
}


@pytest.mark.parametrize("name", BAD)
def test_errors_name_file_place_and_cause(tmp_path: Path, name: str) -> None:
    with pytest.raises(DataError, match=name + BAD[name][1]):
        contents(find(write(tmp_path, {name: BAD[name][0]})))


def test_a_chosen_field_is_never_replaced(tmp_path: Path) -> None:
    with pytest.raises(DataError, match="no column 'body'"):
        find(write(tmp_path, {"a.jsonl": jsonl()}), text_field="body")
