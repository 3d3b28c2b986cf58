"""A stored list of files gives the records that it gave to the release that wrote it."""

import io
import json
import random
from contextlib import closing

import pyarrow as pa
import pytest
import zstandard

from geo_diloco.data.chunks import compress
from geo_diloco.data.index import FileList
from geo_diloco.data.sources import Location, Reader, streams
from geo_diloco.errors import DataError
from tests.support.corpora import jsonl, parquet

PASSAGE = "Pears grow on trees in the orchard."
PAIR = {"prompt": "q", "answer": "a"}


def chat(question, answer, system=None, **more):
    turns = zip(("system", "user", "assistant"), (system, question, answer), strict=True)
    messages = [{"role": role, "content": text} for role, text in turns if text is not None]
    return json.dumps({"messages": messages, **more}, separators=(",", ":")).encode()


CASES = {
    "other spellings": (PAIR, {"q": "Q", "a": "A", "Input": "I", "System Prompt": "S"}, chat("Q\n\nI", "A", "S")),
    "blank question": (PAIR, {"q": "", "a": "A"}, chat("", "A")),
    "blank row": (PAIR, {"q": "", "a": ""}, ""),
    "repeated context": (PAIR, {"q": PASSAGE, "a": "A", "context": PASSAGE}, chat(PASSAGE, "A")),
    "repeated input of an instruction": (
        {"prompt": "instruction", "answer": "a"},
        {"instruction": PASSAGE, "a": "A", "input": PASSAGE},
        chat(f"{PASSAGE}\n\n{PASSAGE}", "A"),
    ),
    "prompt with a context's name": ({"prompt": "Input", "answer": "a"}, {"Input": "Q", "a": "A"}, chat("Q", "A")),
    "several answers": ({"prompt": "q", "answer": "Answers"}, {"q": "Q", "Answers": ["A", "B"]}, chat("Q", "A")),
    "options": (
        PAIR | {"options": ["choices"], "first_option": 1},
        {"q": "Q", "choices": ["nail", "pear"], "a": 2},
        chat("Q\n\nA. nail\nB. pear", "B. pear"),
    ),
    "unwanted row": (PAIR | {"keep": ["score>3"]}, {"q": "Q", "a": "A", "score": 1}, ""),
    "messages": ({"messages": "m"}, {"m": json.loads(chat("Q", "A"))["messages"]}, chat("Q", "A")),
    "lists in lists": ({"text": "parts.lines"}, {"parts": [{"lines": ["a", "b"]}, {"lines": ["c"]}]}, "a\nb\nc"),
}


def stored_records(folder, data, **stored):
    (folder / "data").write_bytes(data)
    entry = {"name": "data", "size": len(data), "extent": len(data), "weight": len(data), **stored}
    files = FileList.from_bytes(compress(json.dumps({"root": str(folder), "train": [entry], "heldout": []}).encode()))
    with closing(Reader(Location(files.root))) as reader:
        return [each.content for each in reader.read(files.train[0], 0, len(data))]


@pytest.mark.parametrize("write", [jsonl, parquet])
@pytest.mark.parametrize("case", CASES)
def test_stored_columns_give_their_record(tmp_path, case, write):
    columns, row, expected = CASES[case]
    stored = {"format": write.__name__, "field": next(iter(row)), "columns": columns}
    assert stored_records(tmp_path, write([row]), **stored) == [expected]


def test_stored_columns_respell_a_number(tmp_path):
    assert stored_records(tmp_path, b'{"q": "Q", "a": 2.50}', format="jsonl", columns=PAIR) == [chat("Q", "2.5")]


@pytest.mark.parametrize(("field", "second"), [("<words>", " two\n"), ("text", "one two\n")])
def test_a_stored_text_keeps_its_cuts(tmp_path, field, second):
    assert stored_records(tmp_path, b"one two\n" * 256, format="text", field=field)[1].startswith(second)


@pytest.mark.parametrize("columns", [[], {"answer": 1}, {"keep": "score>3"}])
def test_malformed_columns_are_refused(tmp_path, columns):
    with pytest.raises(DataError, match="can't be read"):
        stored_records(tmp_path, b"{}", format="jsonl", columns=columns)


def test_a_run_without_a_list_keeps_the_estimate_that_pyarrow_gave(monkeypatch):
    data = zstandard.compress(random.Random(0).randbytes(700_000).hex().encode())

    def estimate(*, is_released):
        return streams.decompressed_size(io.BytesIO(data), "zstd", len(data), 1 << 18, is_released=is_released)

    kept = estimate(is_released=True)
    assert kept != estimate(is_released=False)
    monkeypatch.setattr(streams, "_decompressor", pa.CompressedInputStream)
    assert kept == estimate(is_released=False)
