"""Repeated commands, run folders in git, and advice that works as it is printed."""

import re
import shutil
import subprocess
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from urllib.error import HTTPError

import pytest
from typer.testing import CliRunner

from geo_diloco import found
from geo_diloco.cli import init, start
from geo_diloco.cli.app import app
from geo_diloco.cli.monitor.dashboard import DASHBOARD_FILE
from geo_diloco.config import default_root, load_manifest
from geo_diloco.config.manifests import template_text
from geo_diloco.errors import DirectoryError, RunDirError
from geo_diloco.manifest import LoraSpec
from geo_diloco.node.folder.evaluators import EVALUATORS_FILE
from geo_diloco.node.folder.finished import HISTORY_FILE, OPEN_PAGE_FILE, model_text
from geo_diloco.node.folder.rundir import PEER_FILES, RunDir, hold
from geo_diloco.node.folder.samples import SAMPLES_FILE
from geo_diloco.planning import plan
from geo_diloco.runtime.storage.description import DESCRIPTION_FILE
from geo_diloco.runtime.wire.invite import Invite
from geo_diloco.runtime.wire.status import RunStatus
from geo_diloco.tools.admin import status
from geo_diloco.tools.admin.runs import local_runs, remove_run
from geo_diloco.tools.admin.stopped import is_only_server_stopped
from tests.support.forks import REPOSITORY
from tests.support.node.finished_folder import MANIFEST, folder
from tests.support.small_model import FACTORY
from tests.support.stored_runs import copy_run
from tests.support.urls import open_url


@pytest.fixture(autouse=True)
def _own_folders(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")


@pytest.mark.skipif(not shutil.which("git"), reason="needs git")
def test_git_sees_the_users_files_and_none_of_a_peers():
    for path in map(Path, ("shared/notes.txt", "theirs/.gitignore")):
        path.parent.mkdir()
        path.write_text("key.pem\nlock\n")
    for root in map(Path, ("founder2", "shared", "theirs", ".")):
        hold(root).release()
        (root / "key.pem").write_text("secret")
    for name in ("group-member.key", "group-invite.txt"):
        Path("shared", name).write_text("secret")
    subprocess.run(["git", "init", "-q"], check=True)
    seen = subprocess.check_output(["git", "ls-files", "--others", "--exclude-standard"], text=True)
    assert seen.split() == ["shared/notes.txt", "theirs/.gitignore"]
    assert Path("founder2/.gitignore").read_text().endswith("\n*\n")
    assert {DESCRIPTION_FILE, EVALUATORS_FILE, SAMPLES_FILE} <= set(PEER_FILES)
    assert {DASHBOARD_FILE, HISTORY_FILE, OPEN_PAGE_FILE} <= set(PEER_FILES)


def test_remove_deletes_only_our_gitignore():
    ours = folder(Path("ours"))
    theirs = folder(Path("theirs"))
    hold(ours).release()
    (theirs / ".gitignore").write_text("*\n")
    remove_run(*local_runs(ours, theirs))
    assert not ours.exists() and [each.name for each in theirs.iterdir()] == [".gitignore"]


def test_remove_deletes_every_file_that_the_manual_names():
    manual = (REPOSITORY / "docs/reference/formats.md").read_text("utf-8")
    table = manual.partition("| Path | Contents |")[2].partition("\n\n")[0]
    names = [name for row in table.splitlines()[2:] for name in re.findall("`(.+?)`", row.split("|")[1])]
    assert "people.jsonl" in names
    ours = folder(Path("ours"))
    (run,) = local_runs(ours)
    for name in names:
        path = ours / name.replace("N", "1").replace("*", "chain.jsonl")
        path.mkdir(exist_ok=True) if name.endswith("/") else path.touch()
    shared = RunDir(default_root(run.run))
    shared.root.mkdir(parents=True)
    shared.contacts.touch()
    assert remove_run(run) == []
    assert not ours.exists() and not shared.root.exists()


def test_a_stopped_founder_is_reported_at_once_and_its_own_command_resumes_it(capsys, monkeypatch):
    manifest, root = Path("run.toml"), Path("founder")
    manifest.write_text(f'[model]\nfactory = "{FACTORY}"\n[data]\nown = "script"\n[sync]\nnum_fragments = 1\n')
    with found(manifest, run_dir=root, port=0) as founder:
        invite = Invite.parse(founder.invite)
        assert not is_only_server_stopped(RunDir(root))
        assert not founder.info.is_public
        with pytest.raises(HTTPError, match="403"):
            open_url(f"http://{founder.info.http}/v1/run")
    monkeypatch.setattr(status, "_keep_searching", lambda *_: pytest.fail("searched"))
    for ask in (lambda: status.folder_status(root), lambda: status.fetch_status(invite)):
        with pytest.raises(DirectoryError, match=r"founder is stopped.*geo-diloco start"):
            ask()
    assert start._source_to_serve(manifest, root) == root
    manifest.write_text('admission = "open"\n' + manifest.read_text())
    with pytest.raises(RunDirError, match="already holds a run with other settings"):
        start._source_to_serve(manifest, root)
    assert "new run" not in capsys.readouterr().err


def test_an_open_run_resumes_from_its_file_unless_that_now_asks_for_a_private_one():
    """Earlier releases founded an open run from a file that does not say."""
    manifest = Path("run.toml")
    root = Path("founder")
    manifest.write_text(f'[model]\nfactory = "{FACTORY}"\n[data]\nown = "script"\n[sync]\nnum_fragments = 1\n')
    with found(replace(load_manifest(manifest), admission="open"), run_dir=root, port=0) as founder:
        assert founder.info.is_public
    assert start._source_to_serve(manifest, root) == root
    manifest.write_text('admission = "token"\n' + manifest.read_text())
    with pytest.raises(RunDirError, match="already holds a run with other settings"):
        start._source_to_serve(manifest, root)


def test_a_run_with_a_standby_is_still_searched_for(tmp_path):
    assert not is_only_server_stopped(RunDir(copy_run("revision3", tmp_path) / "founder"))


def test_a_lora_run_is_exported_with_merge(monkeypatch):
    lora = replace(MANIFEST, model=replace(MANIFEST.model, lora=LoraSpec()))
    for manifest, has_adapter in ((MANIFEST, False), (lora, True)):
        monkeypatch.setattr("geo_diloco.node.folder.rundir.read_manifest", lambda _, given=manifest: given)
        assert start._export_command(Path("founder")).endswith("--merge") == has_adapter
        assert model_text(RunStatus(from_folder="founder", has_adapter=has_adapter)).endswith("--merge") == has_adapter


@pytest.mark.parametrize("admission", ["open", "token"])
def test_a_run_from_any_earlier_run_is_private(admission, monkeypatch):
    earlier = folder(Path("earlier"))
    RunDir(earlier).manifest.write_bytes(replace(MANIFEST, admission=admission).canonical_bytes())
    monkeypatch.setattr(init, "_model_of_run", lambda *_: Path("model"))
    monkeypatch.setattr(plan, "_recipe_plan", lambda *_: plan.RunPlan(manifest=MANIFEST, to_toml=template_text))
    init.init(from_run="earlier", device="cpu")
    assert load_manifest(Path("run.toml")).admission == "token"


def test_start_remembers_its_dashboard_until_it_is_turned_off(monkeypatch):
    ours = folder(Path("ours")).absolute()
    asked = []

    def optional_dashboard(enabled, listen):
        asked.append((enabled, listen))
        page = SimpleNamespace(listen=listen or "", watch_on_demand=lambda folder: None)
        return nullcontext(page if enabled or listen else None)

    monkeypatch.setattr(start, "optional_dashboard", optional_dashboard)
    monkeypatch.setattr(start, "_group_for", lambda *_, **__: "lab")
    ready = SimpleNamespace(run_dir=ours)
    monkeypatch.setattr(start, "serve_to_group", lambda source, group, settings, on_ready, **_: on_ready(ready))
    for flags in ("--dashboard", "", "--dashboard-listen 8123", "", "--no-dashboard", ""):
        assert CliRunner().invoke(app, ["start", str(ours), *flags.split()], catch_exceptions=False).exit_code == 0
    assert asked[1::2] == [(True, None), (True, "8123"), (False, None)]
