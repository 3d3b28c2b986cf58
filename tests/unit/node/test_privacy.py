"""What a peer keeps from strangers, from web pages and from the other accounts of its machine."""

import http.client
import json
import os
import socket
import sys
from contextlib import closing

import pytest
from yarl import URL

from geo_diloco import found, system
from geo_diloco.config import PeerConfig, state_root
from geo_diloco.demo.files import create_demo_files
from geo_diloco.groups.folder import GroupFolder
from geo_diloco.manifest import RunManifest
from geo_diloco.node.backup.repository import BackupRepository
from geo_diloco.node.folder.rundir import hold
from geo_diloco.node.machine.hardware import shown_name
from geo_diloco.node.publishing.location import PublicLocation
from geo_diloco.serving.pending import PendingRun
from tests.support.threaded_peers import tiny_manifest

HOST = "adas-laptop"
posix_only = pytest.mark.skipif(sys.platform == "win32", reason="needs modes")


@pytest.fixture(autouse=True)
def machine(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.setattr(socket, "gethostname", lambda: HOST)
    before = os.umask(0o022)
    yield
    os.umask(before)


def mode_of(path):
    return path.stat().st_mode & 0o777


def get(url, host):
    with closing(http.client.HTTPConnection("127.0.0.1", URL(url).port)) as connection:
        connection.request("GET", URL(url).path, headers={"Host": host})
        response = connection.getresponse()
        return response.status, response.read().decode()


@pytest.mark.usefixtures("direct_peers")
def test_an_open_run_shows_no_host_name_and_answers_no_web_page(tmp_path):
    settings = {"port": 0, "metrics": "0", "announce": "run.example.org", "port_mapping": False}
    with found(tiny_manifest(admission="open"), run_dir=tmp_path / "founder", **settings) as founder:
        port = json.loads((tmp_path / "founder/ports.json").read_text())["http"]
        status_url = f"http://127.0.0.1:{port}/v1/status"
        code, status = get(status_url, "run.example.org")
        assert code == 200
        assert "machine-" in status
        assert HOST not in status
        for url in (status_url, founder.metrics_url):
            assert {get(url, host)[0] for host in ("localhost", "127.0.0.1:80", HOST)} == {200}
            assert get(url, "some-web-site.example")[0] == 421


@pytest.mark.parametrize(
    ("admission", "volunteer", "shows_host"), [("open", False, False), ("token", True, False), ("token", False, True)]
)
def test_only_invited_peers_learn_a_host_name(admission, volunteer, shows_host):
    manifest = RunManifest(admission=admission)
    assert (HOST in shown_name(manifest, PeerConfig(volunteer=volunteer))) == shows_host
    assert shown_name(manifest, PeerConfig(volunteer=volunteer, name="Ada")) == "Ada"


def test_the_name_that_replaces_a_host_name_differs_between_runs():
    runs = [RunManifest(admission="open", nonce=digit * 32) for digit in "001"]
    first, again, other = (shown_name(each, PeerConfig()) for each in runs)
    assert first == again != other


@posix_only
@pytest.mark.parametrize("exists", [False, True])
@pytest.mark.parametrize(
    "use",
    [lambda root: hold(root).release(), create_demo_files, lambda root: BackupRepository(str(root)).claim("ab" * 20)],
    ids=["run", "demo", "backup"],
)
def test_a_folder_with_data_is_for_its_user_alone(tmp_path, use, exists):
    root = tmp_path / "parent/folder"
    (root if exists else root.parent).mkdir(parents=True)
    use(root)
    assert (mode_of(root), mode_of(root.parent)) == (0o700, 0o755)


def edit_group():
    with GroupFolder("lab")._locked():
        pass


@posix_only
@pytest.mark.parametrize(
    "use",
    [lambda: hold(state_root() / "runs/new").release(), edit_group, lambda: PendingRun({}, [])],
    ids=["run", "group", "finetune"],
)
def test_the_state_folder_is_closed_with_the_runs_that_it_already_has(use):
    (state_root() / "runs/old").mkdir(parents=True)
    use()
    assert mode_of(state_root()) == 0o700


@posix_only
def test_a_folder_for_publishing_stays_readable(tmp_path):
    PublicLocation(str(tmp_path / "www")).check("ab" * 20)
    assert mode_of(tmp_path / "www") == 0o755


@posix_only
def test_a_folder_that_others_use_too_is_left_as_it_is(tmp_path, monkeypatch):
    sticky = tmp_path / "tmp"
    foreign = tmp_path / "project"
    sticky.mkdir()
    sticky.chmod(0o1777)
    system.make_private_folder(sticky)
    foreign.mkdir()
    monkeypatch.setattr(os, "geteuid", lambda: foreign.stat().st_uid + 1)
    system.make_private_folder(foreign)
    assert (mode_of(sticky), mode_of(foreign)) == (0o777, 0o755)
