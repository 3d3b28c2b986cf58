"""Read all records of a corpus."""

import json
from contextlib import closing

from geo_diloco.data.sources import Location, Reader


def records_of(corpus, pieces=1):
    """Return the contents that are not empty. Each file is read in this many ranges, each by a new reader."""
    found = []
    for file in corpus.train:
        for piece in range(pieces):
            with closing(Reader(Location(corpus.root))) as reader:
                start, stop = (file.extent * each // pieces for each in (piece, piece + 1))
                found += [each.content for each in reader.read(file, start, stop) if len(each.content)]
    return found


def conversations_of(corpus, pieces=1):
    return list(map(json.loads, records_of(corpus, pieces)))
