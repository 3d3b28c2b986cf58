"""One small corpus in many stored forms, and a reader that checks ranges against each other."""

from __future__ import annotations

import csv
import io
import json
import random
import zipfile
from contextlib import closing
from itertools import pairwise
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq

from geo_diloco.data.sources import Corpus, DataFile, Location, Reader, discover
from geo_diloco.manifest import DataSpec

DOCUMENTS = [f'Log {n}: a "naïve" gauge, read twice;\nit cost {n * 13} €\tat most.' * (1 + n % 4) for n in range(120)]
ROWS = [{"id": n, "text": text} for n, text in enumerate(DOCUMENTS)]


def jsonl(rows: Any = ROWS) -> bytes:
    return "".join(json.dumps(row, ensure_ascii=False) + "\n" for row in rows).encode()


def table(rows: Any = ROWS, **dialect: Any) -> bytes:
    out = io.StringIO()
    csv.writer(out, **dialect).writerows([rows[0], *(row.values() for row in rows)])
    return out.getvalue().encode()


def parquet(rows: Any = ROWS, group: int = 25) -> bytes:
    out = io.BytesIO()
    pq.write_table(pa.Table.from_pylist(rows), out, row_group_size=group)
    return out.getvalue()


def arrow(rows: Any = ROWS, new: Any = pa.ipc.new_stream, schema: Any = None) -> bytes:
    out, content = io.BytesIO(), pa.Table.from_pylist(rows, schema)
    with new(out, content.schema) as writer:
        writer.write_table(content, max_chunksize=25)
    return out.getvalue()


def zipped(files: dict[str, bytes]) -> bytes:
    out = io.BytesIO()
    with zipfile.ZipFile(out, "w", zipfile.ZIP_DEFLATED) as archive:
        for name, content in files.items():
            archive.writestr(name, content)
    return out.getvalue()


def write(folder: Path, files: dict[str, bytes]) -> Path:
    for name, content in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(content)
    return folder


def find(source: object, vocabulary: int | None = None, **spec: Any) -> Corpus:
    return discover(Location(str(source)), DataSpec(source=str(source), **spec), vocabulary=vocabulary)


def contents(corpus: Corpus, *, restricted: bool = False) -> list[Any]:
    """The training documents or token ids. Reading in ranges, forwards and backwards, must give the same."""
    records = []
    with closing(Reader(Location(corpus.root, restricted=restricted))) as reader:

        def read(file: DataFile, start: int, stop: int) -> list[Any]:
            return [(c if isinstance(c, str) else c.tolist(), ends) for c, ends in reader.read(file, start, stop)]

        for found in corpus.train:
            file = DataFile.model_validate_json(found.model_dump_json(exclude_defaults=True))
            whole = read(file, 0, file.extent)
            ranges = list(pairwise([0, *sorted(random.Random(0).choices(range(file.extent + 1), k=6)), file.extent]))
            forwards = [read(file, *each) for each in ranges]
            assert [record for part in forwards for record in part] == whole
            assert [read(file, *each) for each in reversed(ranges)] == forwards[::-1]
            records += whole
    result, text = [], ""
    for content, ends in records:
        if isinstance(content, list):
            result += content
        elif ends:
            result.append(text + content)
            text = ""
        else:
            text += content
    return result


def workbook(rows, **sheets):
    """Return an Excel file with a sheet of these rows, after the sheets given as lists of lists."""
    import openpyxl

    book = openpyxl.Workbook(write_only=True)
    for name, lines in (*sheets.items(), ("Rows", [list(rows[0]), *(list(row.values()) for row in rows)])):
        sheet = book.create_sheet(name)
        for line in lines:
            sheet.append(line)
    out = io.BytesIO()
    book.save(out)
    return out.getvalue()
