"""Commands take the folder of a standby that also trains, whose serving peer is in a folder inside it."""

import json
import os
import shutil
from unittest.mock import AsyncMock

import pytest

from geo_diloco.cli.runs import OWNER, SERVERS, locate
from geo_diloco.errors import RunDirError
from geo_diloco.node import export, hand_over, list_snapshots, rollback
from geo_diloco.node.folder.registry import register_folder
from geo_diloco.node.folder.rundir import RunDir, read_manifest, serving_folder
from geo_diloco.tools.admin import handover
from geo_diloco.tools.admin.owner import load_owned_run
from geo_diloco.tools.admin.status import StatusTarget
from tests.support.stored_runs import copy_run


@pytest.fixture
def folder(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    root = copy_run("released", tmp_path)
    return (root / "standby").rename(root / "learner/standby").parent


@pytest.fixture
def with_snapshots(tmp_path):
    """A learner's folder, and inside it that of a standby with the snapshots 0 and 6. The owner's key is beside it."""
    standby = copy_run("revision3/recovered", tmp_path) / "first"
    (folder := tmp_path / "learner").mkdir()
    shutil.copy(standby / "manifest.json", folder)
    shutil.copy(standby / "key.pem", tmp_path)
    (standby / "key.pem").rename(standby / "identity.key")
    standby.rename(folder / "standby")
    return folder


def test_snapshots_are_listed_exported_and_offered_for_a_rollback(with_snapshots, tmp_path, as_if_running):
    assert [each["snapshot"] for each in list_snapshots(with_snapshots)] == [0, 6]
    exported = export(with_snapshots, tmp_path / "out", snapshot="best")
    assert json.loads((exported / "geo_diloco.json").read_text())["commit"] == 6
    assert rollback(with_snapshots, key=tmp_path / "key.pem", confirm=lambda plan: False) == "nothing is rolled back"


def test_orders_and_status_go_to_the_standby(folder, monkeypatch):
    """`amend`, `finish` and `reform` all begin with `load_owned_run`."""
    run = load_owned_run(str(folder), folder.parent / "founder/key.pem")
    assert run.folder == folder / "standby" and run.local_url in StatusTarget.of(folder, ()).urls()
    monkeypatch.setattr(handover, "_hand_over", sent := AsyncMock())
    hand_over(folder)
    assert sent.call_args.args[2] == run.local_url


def test_the_runs_name_stands_for_the_folder(folder):
    register_folder(folder)
    name = read_manifest(RunDir(folder)).name
    assert locate(name, SERVERS) == str(folder.resolve())
    with pytest.raises(RunDirError, match="has no founder"):
        locate(name, OWNER)


def test_the_standby_that_listened_last_counts(folder):
    shutil.copy(folder / "standby/ports.json", folder)
    os.utime(folder / "ports.json", (0, 1))
    assert serving_folder(folder).root == folder / "standby"
    os.utime(folder / "standby/ports.json", (0, 0))
    assert serving_folder(folder).root == folder


def test_a_founder_or_another_run_is_not_taken_for_its_inner_folder(folder, tmp_path):
    for outer in (folder.parent / "founder", copy_run("sparse", tmp_path) / "learner"):
        shutil.copytree(folder / "standby", outer / "standby", copy_function=shutil.copyfile)
        assert serving_folder(outer).root == outer
