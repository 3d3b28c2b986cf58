"""A corpus of small chunks, for the tests of reading ahead."""

from geo_diloco.data.chunks import encode_chunk
from geo_diloco.data.index import Chunk, CorpusIndex
from geo_diloco.data.sources import CorpusRecord
from geo_diloco.data.streaming import ChunkSource
from geo_diloco.data.tokenizer import Encoder
from geo_diloco.manifest import DataSpec

ROWS = 4


def chunks(on_read=lambda number: None, *, count=400, shuffled=False, concurrent=True):
    """Return four shares, in which each sequence names its chunk and row."""

    def read(number):
        on_read(number)
        return encode_chunk(CorpusRecord(f"{count % 10}{number:04}:{row}", True) for row in range(ROWS))

    ranges = {"train": Chunk(0, count), "heldout": Chunk(0, 0), "chunks": []}
    index = CorpusIndex(block_bytes=1, num_chunks=count, num_shares=4, random_access=shuffled, **ranges)
    return ChunkSource(DataSpec(sequence_length=8, leased_shares=4), index, read, Encoder(), concurrent=concurrent)


def listed(source, shares):
    return [(row.tolist(), cursor) for share in shares for row, cursor in source.sequences(*share)]
