"""What a run can make a learner read through --data-dir."""

import os
import shutil
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from geo_diloco.config import PeerConfig, load_peer_config
from geo_diloco.errors import ConsentError, DataError
from geo_diloco.groups.membership import MemberFolder
from geo_diloco.manifest import SourceSpec
from geo_diloco.node.corpus_index import all_origins
from geo_diloco.node.startup.consent import record_member
from tests.support.indexed_run import ROWS, Run, rows_in, write

RUNS_ROWS = ROWS[:300]
LENT_ROWS = [row.replace("<0", "<l") for row in RUNS_ROWS]
PRIVATE_ROWS = [row.replace("<0", "<p") for row in RUNS_ROWS]


def mixed_run(tmp_path):
    paths = [write(tmp_path / "owner" / name / "a.jsonl", RUNS_ROWS).parent for name in ("first", "second")]
    return Run(tmp_path, "stdlib", mix=tuple(SourceSpec(source=str(each), serve=True) for each in paths))


def restate(run, **data):
    """An owner can write any string into a manifest."""
    run.manifest = replace(run.manifest, data=replace(run.manifest.data, **data))


def hub_snapshot(tmp_path, rows):
    """Return a folder as the Hugging Face cache has it."""
    write(tmp_path / "hub/blobs/0123", rows)
    snapshot = tmp_path / "hub/snapshots/abcd"
    snapshot.mkdir(parents=True)
    (snapshot / "a.jsonl").symlink_to("../../blobs/0123")
    return snapshot


@pytest.mark.parametrize("follow_links", [False, True])
@pytest.mark.parametrize("source", ["../priv*/*.jsonl", "..", "/", "/**/private/*.jsonl", "x/~"])
def test_the_name_of_a_source_selects_nothing_beside_the_folder(tmp_path, monkeypatch, source, follow_links):
    run = mixed_run(tmp_path)
    write(tmp_path / "home/private/a.jsonl", PRIVATE_ROWS)
    for name in ("second", "~"):
        write(tmp_path / "home/lent" / name / "a.jsonl", LENT_ROWS[:200])
    monkeypatch.setenv("HOME", str(tmp_path / "home/private"))
    monkeypatch.chdir(tmp_path / "home/lent")
    first, second = run.manifest.data.mix
    restate(run, mix=(replace(first, source=source), second))
    rows = set(run.epoch(data_dir=".", follow_links=follow_links))
    assert rows & set(LENT_ROWS) and not rows & set(PRIVATE_ROWS)


@pytest.mark.parametrize("is_member", [False, True])
@pytest.mark.parametrize(("link", "target"), [("more", "../private"), ("b.jsonl", "../private/a.jsonl")])
def test_own_data_behind_a_link_is_trained_only_on_request(tmp_path, is_member, link, target):
    run = Run(tmp_path, "stdlib", own="files")
    restate(run, leased_shares=8)
    if is_member:
        record_member(run.folder)
    write(tmp_path / "private/a.jsonl", PRIVATE_ROWS)
    lent = write(tmp_path / "lent/a.jsonl", LENT_ROWS).parent
    (lent / link).symlink_to(target)
    with pytest.raises(ConsentError, match=f"{link} leads out of --data-dir.*--follow-links"):
        run.epoch(data_dir=lent)
    assert set(run.epoch(data_dir=lent, follow_links=True)) & set(PRIVATE_ROWS)


def test_a_link_out_that_no_run_would_read_does_no_harm(tmp_path):
    run = Run(tmp_path, "stdlib", own="files")
    restate(run, leased_shares=8)
    lent = write(tmp_path / "lent/a.jsonl", LENT_ROWS).parent
    rows = run.epoch(data_dir=lent)
    (lent / "README.md").symlink_to(write(tmp_path / "private/a.txt", PRIVATE_ROWS))
    (lent / ".cache").symlink_to("../private")
    assert run.epoch(data_dir=lent) == rows


@pytest.mark.parametrize("guess", ["a", "b"])
@pytest.mark.parametrize(("link", "pattern"), [("up", "u*/private"), (".hidden", ".h*/private")])
def test_a_glob_learns_nothing_through_a_link_that_is_left_out(tmp_path, guess, link, pattern):
    run = Run(tmp_path, write(tmp_path / "owner/a.jsonl", RUNS_ROWS), serve=True)
    write(tmp_path / "private/a.jsonl", PRIVATE_ROWS)
    lent = write(tmp_path / "lent/own.jsonl", LENT_ROWS).parent
    (lent / link).symlink_to("..")
    restate(run, source=f"{pattern}/{guess}.jsonl")
    assert set() < set(run.epoch(data_dir=lent)) <= set(LENT_ROWS)


@pytest.mark.parametrize("is_member", [False, True])
def test_a_hub_cache_gives_the_runs_rows_on_request_and_no_others_before(tmp_path, is_member):
    run = Run(tmp_path, write(tmp_path / "owner/a.jsonl", RUNS_ROWS).parent)
    rows = run.epoch(data_cache=0)
    shutil.rmtree(tmp_path / "owner")
    snapshot = hub_snapshot(tmp_path, RUNS_ROWS)
    if is_member:
        record_member(run.folder)
    with pytest.raises(ConsentError, match="--follow-links"):
        run.epoch(data_dir=snapshot)
    assert run.epoch(data_dir=snapshot, follow_links=True) == rows
    assert run.epoch(data_dir=snapshot / "a.jsonl") == rows  # the user has named the link itself


def test_a_member_downloads_what_it_has_only_behind_links_and_says_why(tmp_path):
    run = Run(tmp_path, write(tmp_path / "owner/a.jsonl", RUNS_ROWS).parent, serve=True)
    rows = run.epoch(data_cache=0)
    run.fetched.clear()
    record_member(run.folder)
    assert run.epoch(data_dir=hub_snapshot(tmp_path, RUNS_ROWS)) == rows
    assert run.fetched and "--follow-links" in run.output.getvalue()


@pytest.mark.parametrize("is_member", [False, True])
def test_the_lent_folder_may_itself_be_a_link(tmp_path, is_member):
    run = Run(tmp_path, write(tmp_path / "owner/a.jsonl", RUNS_ROWS).parent)
    rows = run.epoch(data_cache=0)
    shutil.move(tmp_path / "owner", tmp_path / "disk")
    (tmp_path / "lent").symlink_to("disk")
    if is_member:
        record_member(run.folder)
    assert run.epoch(data_dir=tmp_path / "lent") == rows


def test_a_login_repeats_the_request_to_follow_links(tmp_path, monkeypatch):
    started = []
    monkeypatch.setattr("geo_diloco.system.autostart.add", lambda name, arguments: started.extend(arguments))
    invite = SimpleNamespace(name="lab", group="a" * 64)
    MemberFolder(invite, tmp_path).login.add("gd1-a", PeerConfig(data_dir=tmp_path, follow_links=True))
    assert load_peer_config({}, environment={}, file=Path(started[started.index("--config") + 1])).follow_links


def test_a_founder_follows_its_own_links(tmp_path):
    run = Run(tmp_path, write(tmp_path / "owner/a.jsonl", RUNS_ROWS).parent)
    run.folder.key.touch()
    assert run.epoch(data_dir=hub_snapshot(tmp_path, RUNS_ROWS)) == run.epoch()


def test_a_run_without_an_index_is_confined_too(tmp_path):
    run = Run(tmp_path, "stdlib", num_shares=1)
    restate(run, leased_shares=0)
    snapshot = hub_snapshot(tmp_path, PRIVATE_ROWS)
    with pytest.raises(ConsentError, match="--follow-links"):
        run.data(data_dir=snapshot).looping_stream(share=0, cursor=0, pass_number=0)
    stream = run.data(data_dir=snapshot, follow_links=True).looping_stream(share=0, cursor=0, pass_number=0)
    assert set() < set(rows_in(stream.next_batch())) <= set(PRIVATE_ROWS)


@pytest.mark.parametrize("is_member", [False, True])
def test_a_source_with_brackets_has_one_name_and_its_path_is_not_looked_up(tmp_path, monkeypatch, is_member):
    paths = [write(tmp_path / "owner" / name, RUNS_ROWS) for name in ("talk [2].jsonl", "b.jsonl")]
    run = Run(tmp_path, "stdlib", mix=tuple(SourceSpec(source=str(each)) for each in paths))
    rows = run.epoch(data_cache=0)
    shutil.move(tmp_path / "owner", tmp_path / "lent")
    if is_member:
        record_member(run.folder)
    asked = []
    stat = os.stat
    monkeypatch.setattr(os, "stat", lambda path, **options: asked.append(str(path)) or stat(path, **options))
    assert run.epoch(data_dir=tmp_path / "lent") == rows
    assert [each for each in asked if each.startswith(str(tmp_path / "owner"))] == []
    names = [each.name_of(each.files.train[0]) for each in all_origins(run.manifest, run.folder.assets)]
    assert names == ["talk [2].jsonl", "b.jsonl"]


def test_a_folder_without_any_source_is_refused(tmp_path):
    with pytest.raises(DataError, match=r"holds none of the run's data sources \('first', 'second'\)"):
        mixed_run(tmp_path).epoch(data_dir=write(tmp_path / "lent/a.jsonl", LENT_ROWS).parent)
