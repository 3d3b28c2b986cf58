"""Corpora in the layouts that other trainers write."""

import json
import struct

import numpy as np
import zstandard

END = 0
_CHANCE = np.random.default_rng(0)
OPEN = [_CHANCE.integers(20, 250, _CHANCE.integers(5, 400)).tolist() for _ in range(120)]
CLOSED = [[*each, END] for each in OPEN]


def joined(documents):
    return [token for each in documents for token in each]


def _cell(encoding, value):
    kind, *arguments = encoding.split(":")
    if kind == "ndarray":
        array = np.array(value, arguments[0] if arguments else "int32")
        dtype = b"" if arguments else bytes([33])
        shape = b"" if len(arguments) == 2 else struct.pack("<BH", 1 << 2 | 1, len(array))
        return dtype + shape + array.tobytes()
    if kind == "int":
        return struct.pack("<q", value)
    if kind == "json":
        return json.dumps(value).encode()
    return value.encode() if isinstance(value, str) else value


def mds_shard(columns, rows):
    names = sorted(columns)
    cells = [[_cell(columns[name], row[name]) for name in names] for row in rows]
    is_fixed = [columns[name] == "int" or columns[name].count(":") == 2 for name in names]
    sizes = [len(cell) if fixed else None for cell, fixed in zip(cells[0], is_fixed, strict=True)]
    described = {"column_encodings": [columns[name] for name in names], "column_names": names, "column_sizes": sizes}
    text = json.dumps(described | {"format": "mds", "version": 2}).encode()
    bodies = []
    for row in cells:
        lengths = [len(cell) for cell, fixed in zip(row, is_fixed, strict=True) if not fixed]
        bodies.append(np.array(lengths, "<u4").tobytes() + b"".join(row))
    offsets = np.cumsum([8 + 4 * len(rows) + len(text), *map(len, bodies)])
    return np.array([len(rows), *offsets], "<u4").tobytes() + text + b"".join(bodies)


def mds(columns, rows, compression=None, per_shard=50):
    """Return the files of a folder by name."""
    files = {}
    shards = []
    for number, start in enumerate(range(0, len(rows), per_shard)):
        name = f"shard.{number:05}.mds"
        data = mds_shard(columns, rows[start : start + per_shard])
        packed = compression and {"basename": f"{name}.{compression}"}
        files[packed["basename"] if packed else name] = zstandard.compress(data) if packed else data
        shards.append({"column_names": sorted(columns), "raw_data": {"basename": name}, "zip_data": packed})
    return files | {"index.json": json.dumps({"shards": shards, "version": 2}).encode()}


def megatron(documents, prefix="web_text_document", sentence=None):
    """With `sentence`, each document is stored as sequences of that length."""
    pieces = [
        [each[at : at + (sentence or len(each))] for at in range(0, len(each), sentence or len(each))]
        for each in documents
    ]
    lengths = np.array([len(each) for each in joined(pieces)], "<i4")
    offsets = (2 * (np.cumsum(lengths) - lengths)).astype("<i8")
    firsts = np.cumsum([0, *map(len, pieces)]).astype("<i8")
    header = b"MMIDIDX\0\0" + struct.pack("<QBQQ", 1, 8, len(lengths), len(firsts))
    index = header + lengths.tobytes() + offsets.tobytes() + firsts.tobytes()
    return {f"{prefix}.bin": np.array(joined(documents), "<u2").tobytes(), f"{prefix}.idx": index}


def long_window_frame(data):
    """A zstd frame as `zstd --long=31` writes it from a pipe."""
    parameters = zstandard.ZstdCompressionParameters(window_log=17, write_content_size=False)
    stream = zstandard.ZstdCompressor(compression_params=parameters).compressobj()
    frame = bytearray(stream.compress(data) + stream.flush())
    frame[5] = (31 - 10) << 3
    return bytes(frame)
