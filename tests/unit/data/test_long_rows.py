"""Books as rows are read like text files: whole, in chunks of like size, and with few passes over their bytes."""

import gzip
import json
from contextlib import closing

import pytest

from geo_diloco.data.index import FileList, IndexBuilder
from geo_diloco.data.sources import Location, discover
from geo_diloco.data.sources.formats import json as json_format
from geo_diloco.data.survey import survey
from geo_diloco.data.tokenizer import Encoder
from geo_diloco.manifest import DataSpec, RowSpec, RunManifest
from geo_diloco.planning.recipes.inspection import Inspection, SampledSource
from tests.support.corpora import contents, find, jsonl, parquet, write


def books(count, size):
    return [(f'Chapter {n}: "tides" at the café.\n' * size)[:size] for n in range(count)]


def rows(texts):
    return [{"text": each} for each in texts]


WRITERS = {
    "a.jsonl": jsonl,
    "a.jsonl.gz": lambda found: gzip.compress(jsonl(found)),
    "a.json": lambda found: json.dumps(found).encode(),
}


@pytest.mark.parametrize("described", [(), (RowSpec(text="{text}"),)])
@pytest.mark.parametrize("name", WRITERS)
def test_the_pieces_of_long_rows_give_their_texts(tmp_path, name, described):
    texts = [*books(3, 200_000), "A short one.", "", "水" * 70_000]
    corpus = find(write(tmp_path, {name: WRITERS[name](rows(texts))}), rows=described)
    assert corpus.train[0].has_long_rows
    assert contents(corpus) == texts


def test_an_existing_run_keeps_its_rows_whole(tmp_path):
    write(tmp_path, {"a.jsonl": jsonl(rows(books(3, 200_000)))})
    (file,) = discover(Location(str(tmp_path)), DataSpec(), revision=1).train
    assert (file.has_long_rows, file.granule) == (None, 1)


@pytest.mark.parametrize(("count", "size"), [(1, 3_000_000), (6, 500_000), (20, 150_000)])
def test_long_rows_give_many_shares_in_few_passes(tmp_path, monkeypatch, count, size):
    files = FileList.of(find(write(tmp_path, {"a.jsonl": jsonl(rows(books(count, size)))})))
    sizes, read = [], json_format._rows

    def counted(*given):
        for position, data in read(*given):
            sizes.append(len(data))
            yield position, data

    monkeypatch.setattr(json_format, "_rows", counted)
    builder = IndexBuilder(files, DataSpec())
    with closing(builder.reader):
        index = builder.build(8, scan=True)
    assert index.num_shares >= 256
    assert count * size <= sum(sizes) < 6 * count * size
    assert survey(files, DataSpec(), Encoder(), length=128).tokens == pytest.approx(count * size, rel=0.1)


def test_init_finds_a_sequence_among_the_empty_chunks_of_whole_rows(tmp_path):
    files = FileList.of(find(write(tmp_path, {"a.parquet": parquet(rows(books(4, 500_000)))})))
    source = SampledSource("a", files, survey(files, DataSpec(), Encoder(), length=128))
    assert Inspection(RunManifest(), Encoder(), [source]).examples(source, 1, RunManifest())
