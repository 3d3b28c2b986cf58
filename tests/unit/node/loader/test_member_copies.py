"""A member's --data-dir lends a run its copy of the corpus, and nothing else."""

import shutil
from contextlib import closing
from dataclasses import replace
from unittest.mock import Mock

import pytest

from geo_diloco.errors import ConsentError
from geo_diloco.manifest import SourceSpec
from geo_diloco.node.startup import copies
from geo_diloco.node.startup.consent import record_member
from tests.support.indexed_run import ROWS, Run, write

OTHER_ROWS = [row.replace("<0", "<x") for row in ROWS]


def members_run(tmp_path, **data):
    """Return a run, and the rows of its first epoch. The folder `site` has a copy."""
    run = Run(tmp_path, write(tmp_path / "corpus/a.jsonl").parent, **data)
    rows = run.epoch(data_cache=0)
    run.fetched.clear()
    shutil.copytree(tmp_path / "corpus", tmp_path / "site/corpus")
    record_member(run.folder)
    return run, rows


@pytest.mark.parametrize("serve", [False, True])
@pytest.mark.parametrize("lent", ["site", "site/corpus", "site/corpus/a.jsonl"])
def test_a_copy_gives_the_runs_rows_without_a_download(tmp_path, serve, lent):
    run, rows = members_run(tmp_path, serve=serve)
    write(tmp_path / "site/corpus/private.jsonl", OTHER_ROWS)
    shutil.rmtree(tmp_path / "corpus")
    assert run.epoch(data_dir=tmp_path / lent) == rows
    assert not run.fetched


def test_other_files_of_the_same_size_are_never_trained(tmp_path):
    run, rows = members_run(tmp_path, serve=True)
    write(tmp_path / "site/corpus/a.jsonl", OTHER_ROWS)
    assert run.epoch(data_dir=tmp_path / "site") == rows
    assert "but other contents" in run.output.getvalue()
    assert "no verified copy of corpus" in run.output.getvalue()


@pytest.mark.parametrize("source", [None, "..", "/"])
def test_no_copy_outside_the_lent_folder_is_read(tmp_path, source):
    run, _ = members_run(tmp_path)
    lent = tmp_path / "site/corpus/empty"
    lent.mkdir()
    data = replace(run.manifest.data, source=source or run.manifest.data.source)
    run.manifest = replace(run.manifest, data=data)
    with pytest.raises(ConsentError, match=r"no identical copy of its 1 file.*a\.jsonl"):
        run.epoch(data_dir=lent)


def test_a_copy_is_read_for_its_digest_once_until_it_changes(tmp_path, monkeypatch):
    run, _ = members_run(tmp_path)
    monkeypatch.setattr(copies, "files_digest", Mock(wraps=copies.files_digest))
    for _ in range(2):
        run.data(data_dir=tmp_path / "site").open().close()
    assert copies.files_digest.call_count == 1
    write(tmp_path / "site/corpus/a.jsonl", OTHER_ROWS)
    with pytest.raises(ConsentError):
        run.epoch(data_dir=tmp_path / "site")


def test_a_mixture_takes_one_source_from_the_copy_and_downloads_the_other(tmp_path):
    local = SourceSpec(source=str(write(tmp_path / "corpus/a.jsonl").parent))
    served = SourceSpec(source=str(write(tmp_path / "extra/b.jsonl", OTHER_ROWS)), serve=True)
    run = Run(tmp_path, "stdlib", mix=(local, served))
    rows = run.epoch(data_cache=0)
    shutil.move(tmp_path / "corpus", tmp_path / "site/corpus")
    record_member(run.folder)
    assert run.epoch(data_dir=tmp_path / "site") == rows


def test_only_a_run_of_own_data_trains_on_the_members_files(tmp_path):
    lent = write(tmp_path / "site/a.jsonl", OTHER_ROWS).parent
    own = Run(tmp_path / "own", "stdlib", own="files")
    built_in = Run(tmp_path / "built_in", "stdlib")
    absent = Run(tmp_path / "absent", tmp_path / "nowhere")
    for each in (own, built_in, absent):
        record_member(each.folder)
    assert set() < set(own.epoch(data_dir=lent)) <= set(OTHER_ROWS)
    with closing(built_in.data(data_dir=lent).open()) as source:
        assert type(source).__name__ == "StdlibSource"
    with pytest.raises(ConsentError, match="--own-data"):
        absent.epoch(data_dir=lent)
