"""`runs`, `remove`, and run names in other commands, on stored run folders."""

import json
import shutil

import pytest
import yaml
from typer.testing import CliRunner

from geo_diloco.cli.app import app
from geo_diloco.config import load_manifest
from geo_diloco.errors import ConfigError, RunDirError
from geo_diloco.node.folder.registry import register_folder
from geo_diloco.node.folder.rundir import hold
from tests.support.stored_runs import ROLES, copy_run


def command(*arguments):
    return CliRunner().invoke(app, list(map(str, arguments)), catch_exceptions=False).stdout


@pytest.fixture
def root(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    copied = copy_run("revision2", tmp_path)
    for role in ROLES:
        register_folder(copied / role)
    return copied


def test_runs_lists_each_run_once_and_forgets_deleted_folders(root):
    (run,) = json.loads(command("runs", "--json"))
    assert (run["name"], run["roles"], run["state"]) == ("fixture", list(ROLES), "stopped") and run["bytes"] > 10_000
    assert command("runs").splitlines()[1].split()[:2] == [run["run"][:8], "fixture"]
    shutil.rmtree(root)
    assert "no runs yet" in command("runs")


def test_a_name_or_no_argument_selects_the_run_until_it_is_ambiguous(root, tmp_path):
    assert command("snapshots", "--json") == command("snapshots", "fixture", "--json")
    other = copy_run("secured", tmp_path)
    register_folder(other / "founder")
    for arguments in ((), ("fixture",)):
        with pytest.raises(RunDirError, match="2 runs on this machine match; give the id"):
            command("snapshots", *arguments)
    for run in json.loads(command("runs", "--json")):
        assert command("snapshots", run["run"][:8]) == command("snapshots", run["folders"][0])


def test_a_name_exports_the_newest_folder_if_the_founder_died_early(root, tmp_path):
    command("export", root / "standby", "--to", tmp_path / "standby")
    chain = root / "founder/chain.jsonl"
    chain.write_text("".join(chain.read_text().splitlines(keepends=True)[:3]))
    shutil.rmtree(root / "founder/state")
    command("export", "fixture", "--to", tmp_path / "named")
    named, standby = (json.loads((tmp_path / each / "geo_diloco.json").read_text()) for each in ("named", "standby"))
    assert named["commit"] == standby["commit"] > 0


def test_remove_asks_before_a_loss_and_keeps_the_users_files(root):
    (root / "founder/notes.txt").write_text("mine")
    with pytest.raises(ConfigError, match=r"owner's key.*never exported.*--yes"):
        command("remove", "fixture")
    held = hold(root / "learner")
    with pytest.raises(RunDirError, match="geo-diloco leave"):
        command("remove", "fixture", "--yes")
    held.release()
    assert (root / "founder/key.pem").exists()
    assert "stays, because it holds other files" in command("remove", "fixture", "--yes")
    assert [path.name for role in ROLES for path in (root / role).rglob("*")] == ["notes.txt"]
    assert not (root / "learner").exists() and command("runs", "--json").strip() == "[]"


def test_an_export_has_a_card_that_loads_it_and_is_remembered(root, tmp_path, monkeypatch):
    command("export", "--to", tmp_path / "model")
    _, header, body = (tmp_path / "model/README.md").read_text().split("---\n", 2)
    assert yaml.safe_load(header)["library_name"] == "transformers" and "| Trained on |" in body
    monkeypatch.chdir(tmp_path / "model")
    exec(body.split("```python")[1].split("```")[0], loaded := {})
    assert loaded["model"](loaded["tokens"]).logits.shape == (1, 9, 256)
    with pytest.raises(ConfigError) as refused:
        command("remove", "fixture")
    assert "export" not in str(refused.value).partition("; to go on")[0].partition("deletes")[2]


def test_init_begins_a_run_from_anothers_model(root, tmp_path):
    (tmp_path / "new.txt").write_text("".join(f"line {n} of the new corpus\n" for n in range(3000)))
    command("init", tmp_path / "next.toml", "--from", "fixture", "--data", tmp_path / "new.txt", "--device", "cpu")
    (base,) = tmp_path.glob("next-from-*")
    assert load_manifest(tmp_path / "next.toml").model.pretrained == str(base)
    assert json.loads((base / "geo_diloco.json").read_text())["commit"] > 0
