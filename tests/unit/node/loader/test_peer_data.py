"""From a founder's corpus to a learner's sequences: coverage, cursors, the cache, and what a manifest may read."""

import json
import shutil
from collections import Counter
from contextlib import closing
from dataclasses import replace

import numpy as np
import pytest

from geo_diloco.common.observability import EventLog
from geo_diloco.config import PeerConfig, manifest_from_bytes
from geo_diloco.data.order import permutation
from geo_diloco.data.sources import Reader
from geo_diloco.errors import ConsentError, DataError, ManifestError, RunDirError
from geo_diloco.manifest import Asset, SourceSpec
from geo_diloco.node.corpus_index import INDEX_ASSET, read_index
from geo_diloco.node.folder.corpus_summary import read_summary, write_summary
from geo_diloco.node.folder.rundir import RunDir
from geo_diloco.node.loader.data import PeerData
from geo_diloco.node.startup.consent import record_founder, record_learner
from geo_diloco.node.startup.corpus import check_served_corpus, served_blobs
from geo_diloco.runtime.storage.assets import AssetStore
from tests.support.indexed_run import ROWS, Run, jsonl, rows_in, write
from tests.support.stored_runs import FIXTURES


@pytest.mark.parametrize("serve", [False, True])
@pytest.mark.parametrize("name", ["input.txt", "a.jsonl", "a.json.gz", "a.parquet"])
def test_one_file_is_split_into_disjoint_shares_and_held_out_data(tmp_path, name, serve):
    path = write(tmp_path / "corpus" / name)
    run = Run(tmp_path, path, serve=serve)
    if serve:
        path.unlink()
    first, second, heldout = run.epoch(0), run.epoch(1), run.heldout()
    assert run.manifest.data.leased_shares > 30
    assert max(Counter(first).values()) == 1 and first != second
    assert len({*first, *second}) > 0.92 * len(ROWS)
    assert len(heldout) > 100 and not {*first, *second} & set(heldout)


def test_the_order_of_stored_indexes_never_changes():
    assert permutation(6, 2**40, 1).tolist() == [4, 3, 0, 2, 1, 5]


def test_every_cursor_resumes_exactly_across_chunks(tmp_path):
    run = Run(tmp_path, write(tmp_path / "a.jsonl"), serve=True)
    run.manifest = replace(run.manifest, data=replace(run.manifest.data, leased_shares=50))
    source = run.data().open()
    whole = [(row.tolist(), cursor) for row, cursor in source.sequences(3, 1, 0)]
    assert 1 < len(run.fetched) < 12  # only the chunks of this share
    for i, (_, cursor) in enumerate(whole):
        assert [(row.tolist(), after) for row, after in source.sequences(3, 1, cursor)] == whole[i + 1 :]


def test_the_built_in_corpus_has_disjoint_shares(tmp_path):
    source = Run(tmp_path, "stdlib").data().open()
    places = [row.ctypes.data for share in range(20) for row, _ in source.sequences(share, 0, 0)]
    assert len(set(places)) == len(places) > 1000


def test_the_cache_saves_downloads_survives_damage_and_keeps_its_limit(tmp_path):
    run = Run(tmp_path, write(tmp_path / "a.jsonl"), serve=True)
    first, downloads = run.epoch(), len(run.fetched)
    (run.folder.cache / "tokens" / "chunk-0").write_bytes(b"torn")
    assert run.epoch() == first and len(run.fetched) == downloads + 1
    assert run.epoch(data_cache="2kB") == first
    assert 0 < sum(path.stat().st_size for path in (run.folder.cache / "tokens").iterdir()) <= 2000


def test_without_serve_only_the_index_can_be_fetched(tmp_path):
    run = Run(tmp_path, write(tmp_path / "a.jsonl"))
    assert [asset.name for asset in run.manifest.assets] == [
        "data/files.json.zst",
        INDEX_ASSET,
        "data/rows.json",
        "data/summary.json",
    ]
    assert run.store.blobs.sweep({asset.digest for asset in run.manifest.assets}) == 0


def test_empty_rows_are_counted_and_a_validation_split_is_held_out(tmp_path):
    write(tmp_path / "c" / "train.jsonl", [each for row in ROWS[:1000] for each in (row, None, "")])
    write(tmp_path / "c" / "validation.jsonl", ["<valid>"] * 100)
    run = Run(tmp_path, tmp_path / "c")
    assert "2,000 empty rows skipped" in run.output.getvalue()
    assert set(run.heldout()) == {"<valid>"} and "<valid>" not in run.epoch()


@pytest.mark.parametrize("line", [3, 3000, 5999])
def test_founding_reports_a_bad_row_anywhere(tmp_path, line):
    (tmp_path / "a.jsonl").write_bytes(jsonl(ROWS[:line]) + b"{broken\n" + jsonl(ROWS[line:]))
    with pytest.raises(DataError, match=r"a\.jsonl"):
        Run(tmp_path, tmp_path / "a.jsonl")


def test_founding_refuses_too_little_data_and_unknown_tokens(tmp_path):
    with pytest.raises(DataError, match="too little data"):
        Run(tmp_path, write(tmp_path / "a.txt", ROWS[:2]))
    np.save(tmp_path / "a.npy", np.array([1] * 50_000 + [300] + [1] * 70_000, np.uint16))
    with pytest.raises(DataError, match=r"a\.npy.*300"):
        Run(tmp_path, tmp_path / "a.npy")


def test_a_lost_chunk_is_rebuilt_from_the_source(tmp_path):
    run = Run(tmp_path, write(tmp_path / "a.jsonl"), serve=True)
    lost = served_blobs(run.manifest, run.folder.assets, mirror=True)[5]
    run.store.blobs.delete(lost)
    check_served_corpus(run.manifest, run.store, run.log)
    assert run.store.blobs.has(lost)


@pytest.mark.parametrize("private", [["<hello>"] * len(ROWS), ["<short>"]])
def test_a_named_path_is_used_only_if_it_has_the_runs_content(tmp_path, monkeypatch, private):
    monkeypatch.setenv("HOME", str(write(tmp_path / "founder" / "notes.txt").parent))
    run = Run(tmp_path, "~")
    monkeypatch.setenv("HOME", str(shutil.move(tmp_path / "founder", tmp_path / "volunteer")))
    assert run.epoch()
    write(tmp_path / "volunteer" / "notes.txt", private)
    for read in (run.epoch, run.heldout):
        with pytest.raises(ConsentError, match="--data-dir"):
            read()


def refusal(run, **settings):
    with pytest.raises(ConsentError) as caught:
        run.epoch(**settings)
    return str(caught.value)


def test_a_named_file_is_not_parsed_before_its_digest_is_checked(tmp_path, monkeypatch):
    path = write(tmp_path / "a.jsonl")
    run = Run(tmp_path, path)
    monkeypatch.setattr(Reader, "read", lambda *_: pytest.fail("the file was parsed"))
    write(path, [*ROWS[:-1], "<other>"])
    if_different = refusal(run)
    path.unlink()
    assert refusal(run) == if_different


def test_a_run_without_a_digest_of_its_files_needs_the_flag(tmp_path):
    path = write(tmp_path / "a.jsonl")
    run = Run(tmp_path, path)
    rows = run.epoch()
    write_summary(run.folder.assets, read_summary(run.folder.assets).model_copy(update={"file_digests": []}))
    assert "--data-dir" in refusal(run)
    assert run.epoch(data_dir=path) == rows


def test_a_url_cannot_stand_for_local_files(tmp_path):
    run = Run(tmp_path, write(tmp_path / "a.jsonl"))
    run.manifest = replace(run.manifest, data=replace(run.manifest.data, source="https://rows.invalid/a.jsonl"))
    assert refusal(run)


@pytest.mark.parametrize("key", ["mix", "tokenizer"])
def test_data_dir_allows_no_other_path_of_the_manifest(tmp_path, key):
    run = Run(tmp_path, write(tmp_path / "own" / "a.jsonl"))
    private = write(tmp_path / "private" / "b.jsonl")
    write_summary(run.folder.assets, read_summary(run.folder.assets).model_copy(update={"sequences": [100, 100]}))
    named = {"mix": (SourceSpec(source="a.jsonl"), SourceSpec(source=str(private))), "tokenizer": str(private.parent)}
    assets = tuple(each for each in run.manifest.assets if each.name != "data/rows.json")
    run.manifest = replace(run.manifest, assets=assets, data=replace(run.manifest.data, **{key: named[key]}))
    assert "is not read on this machine" in refusal(run, data_dir=tmp_path / "own")


def test_a_learner_ignores_a_test_source_in_the_manifest(tmp_path):
    run = Run(tmp_path, write(tmp_path / "a.jsonl"), serve=True)
    own = write(tmp_path / "own" / "b.jsonl")
    private = write(tmp_path / "private.jsonl", ["<mine1>"] * 900)
    run.manifest = replace(run.manifest, data=replace(run.manifest.data, test_source=str(private)))
    heldout = rows_in(row for batch in run.data(data_dir=own).heldout() for row in batch)
    assert heldout
    assert "<mine1>" not in heldout


def test_an_index_without_digests_opens_no_local_path(tmp_path):
    run = Run(tmp_path, write(tmp_path / "a.txt"))
    index = read_index(run.manifest, run.folder.assets).model_copy(update={"chunks": []})
    (run.folder.assets / INDEX_ASSET).write_bytes(index.to_bytes())
    with pytest.raises(ConsentError):
        run.epoch()


def test_a_run_without_an_index_needs_the_flag_or_the_founders_machine(tmp_path):
    run = Run(tmp_path, tmp_path / "later")
    assert "every learner needs --data-dir" in run.output.getvalue()
    run.manifest = replace(run.manifest, data=replace(run.manifest.data, leased_shares=8))
    write(tmp_path / "later" / "a.jsonl")
    record_learner(run.folder)
    (run.folder.checkpoint / "save-00000009").mkdir(parents=True)  # trained, but with --data-dir
    for read in (run.epoch, run.heldout, lambda: run.data().looping_stream(share=0, cursor=0, pass_number=0)):
        with pytest.raises(ConsentError, match="--data-dir"):
            read()
    own = run.epoch(data_dir=tmp_path / "later")
    record_founder(run.manifest.run_id())
    assert run.epoch() == own != []


def test_a_learner_that_trained_before_consent_was_recorded_keeps_its_data(tmp_path):
    run = Run(tmp_path, tmp_path / "later")
    write(tmp_path / "later" / "train.jsonl")
    write(tmp_path / "later" / "test.jsonl", ["<tests>"] * 6000)
    (run.folder.checkpoint / "save-00000009").mkdir(parents=True)
    record_learner(run.folder)
    rows = rows_in(run.data().looping_stream(share=0, cursor=0, pass_number=0).next_batch())
    assert len(rows) == 16 and "<tests>" not in rows


def test_data_dir_selects_a_copy_or_own_data_and_keeps_the_glob(tmp_path):
    write(tmp_path / "c" / "part-1.jsonl")
    run = Run(tmp_path, tmp_path / "c" / "part*.jsonl", serve=True)
    write(tmp_path / "copy" / "part-1.jsonl")
    write(tmp_path / "copy" / "other.jsonl", ["<other>"] * 500)
    assert run.epoch(data_dir=tmp_path / "copy") == run.epoch()
    assert set(run.epoch(data_dir=write(tmp_path / "own" / "a.txt", ["<mine1>"] * 900).parent)) == {"<mine1>"}


@pytest.mark.parametrize("name", ["../key.pem", "model/../../key.pem", "/etc/x", ".blobs/x", "model/.."])
def test_an_asset_cannot_name_a_file_outside_its_folder(tmp_path, name):
    manifest = Run(tmp_path, write(tmp_path / "a.txt")).manifest
    assert manifest_from_bytes(manifest.canonical_bytes()) == manifest
    with pytest.raises(ManifestError, match="assets"):
        manifest_from_bytes(replace(manifest, assets=(Asset(name=name, digest="0" * 64, size=1),)).canonical_bytes())


def test_damaged_assets_are_found_and_foreign_files_are_never_published(tmp_path):
    run = Run(tmp_path, write(tmp_path / "c" / "a.txt"))
    files, index, *_ = run.manifest.assets
    (run.folder.assets / files.name).unlink()
    (run.folder.assets / index.name).write_bytes(b"x" * index.size)
    assert run.store.restore(run.manifest.assets) == [index]
    with pytest.raises(RunDirError, match="other files"):
        AssetStore.create(tmp_path / "c")


@pytest.mark.parametrize("name", ["served", "local"])
def test_a_stored_index_gives_the_sequences_that_it_gave_when_written(monkeypatch, name):
    root = FIXTURES / "indexes"
    monkeypatch.chdir(root)
    folder = RunDir(root / name)
    manifest = manifest_from_bytes(folder.manifest.read_bytes())
    config = PeerConfig(data_cache=0, data_dir=root / "corpus" if name == "local" else None)
    data = PeerData(manifest, folder, config, EventLog(), AssetStore(folder.assets).blobs.get)
    with closing(data.open()) as source:
        rows = rows_in(row for share in range(manifest.data.leased_shares) for row, _ in source.sequences(share, 0, 0))
    assert rows[::16] == json.loads((folder.root / "rows.json").read_text())


def test_files_keep_the_encoding_that_a_run_recorded(tmp_path):
    run = Run(tmp_path, "stdlib", own="files", encoding="cp1252")
    run.manifest = replace(run.manifest, data=replace(run.manifest.data, leased_shares=2))
    (tmp_path / "own").mkdir()
    (tmp_path / "own/a.txt").write_text("\n".join([*ROWS, "café"]), "cp1252")
    expected = run.epoch(data_dir=tmp_path / "own")
    run.manifest = replace(run.manifest, data=replace(run.manifest.data, encoding=None))  # as if it was detected
    assert run.epoch(data_dir=tmp_path / "own") == expected


def test_masks_are_refused_for_tokens_that_lack_the_end_token(tmp_path):
    np.save(tmp_path / "a.npy", np.arange(9000) % 200)
    with pytest.raises(DataError, match=r"no end token \(id 201\) to mask at; set data\.end_token"):
        Run(tmp_path, tmp_path / "a.npy", mask_documents=True, end_token=201)
    assert Run(tmp_path / "again", tmp_path / "a.npy", mask_documents=True, end_token=199).manifest.data.leased_shares
