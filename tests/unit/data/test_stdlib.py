"""A run on the built-in corpus reads its founder's text, whichever Python a peer has."""

from dataclasses import replace

import pytest
import torch

import geo_diloco
from geo_diloco.data.chunks import compress, encode_chunk
from geo_diloco.data.sources import CorpusRecord
from geo_diloco.data.stdlib import STDLIB_ASSET, run_documents
from geo_diloco.errors import DataError
from geo_diloco.planning.recipes.presets import demo_manifest
from tests.fixtures.next_tokens import as_stdlib
from tests.support.indexed_run import Run


def python_with(word, tmp_path):
    """Stand in for an interpreter whose standard library repeats one word."""
    library = tmp_path / word
    library.mkdir(exist_ok=True)
    for number in range(200):
        (library / f"module{number}.py").write_text(f"{word} {number} é\n" * 40, "utf-8")
    (library / "sitecustomize.py").write_text("")
    return as_stdlib(library)


def rows_of(run):
    """Return some training rows, and the held-out rows."""
    data = run.data()
    if run.manifest.data.leased_shares:
        training = [row.tolist() for row, _ in data.open().sequences(0, 0, 0)]
    else:
        training = data.looping_stream(share=0, cursor=0, pass_number=0).next_batch().tolist()
    return training, torch.cat(data.heldout()).tolist()


@pytest.mark.parametrize("leased_shares", [0, 8], ids=["lockstep", "leased"])
def test_another_python_reads_the_founders_rows(tmp_path, leased_shares):
    with python_with("old", tmp_path):
        run = Run(tmp_path, "stdlib")
        run.manifest = replace(run.manifest, data=replace(run.manifest.data, leased_shares=leased_shares))
        rows = rows_of(run)
    with python_with("new", tmp_path):
        assert rows_of(run) == rows
        run.manifest = replace(run.manifest, assets=())
        assert rows_of(run) != rows


def test_the_asset_is_the_library_without_the_machines_own_settings(tmp_path):
    with python_with("old", tmp_path):
        run = Run(tmp_path, "stdlib")
    stored = [(each.name, each.read()) for each in run_documents(run.manifest, run.folder.assets)]
    assert stored == sorted((path.name, path.read_bytes()) for path in (tmp_path / "old").glob("module*"))


def test_a_name_without_a_text_is_refused(tmp_path):
    with python_with("old", tmp_path):
        run = Run(tmp_path, "stdlib")
    (run.folder.assets / STDLIB_ASSET).write_bytes(compress(encode_chunk([CorpusRecord("a.py", False)])))
    with pytest.raises(DataError, match="malformed"):
        run.data().heldout()


@pytest.mark.slow
@pytest.mark.usefixtures("direct_peers")
def test_a_learner_with_another_python_downloads_the_founders_text(tmp_path):
    with python_with("old", tmp_path):
        founder = geo_diloco.found(demo_manifest(), run_dir=tmp_path / "founder")
    with founder, python_with("new", tmp_path), geo_diloco.join(founder.invite, run_dir=tmp_path / "learner") as peer:
        model = peer.build_model()
        peer.learner(model, torch.optim.AdamW(model.parameters()))
        for batch in (next(iter(peer.data())), peer.heldout_batches()[0]):
            text = bytes(batch.flatten().tolist())
            assert b"old" in text and b"new" not in text
