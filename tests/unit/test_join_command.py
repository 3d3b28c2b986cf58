"""The lines that install this package and join a run. `tests/integration/hosting/test_one_command.py` runs one."""

import json
import shlex
from importlib import metadata
from pathlib import Path

import pytest

from geo_diloco.cli import start
from geo_diloco.common.join_command import commands_from, install_advice, join_commands, public_source
from geo_diloco.node.startup.found import FounderInfo

COMMIT = "0123456789" * 4
GIT = {"vcs_info": {"vcs": "git", "commit_id": COMMIT, "requested_revision": "main"}}
WHEEL = {"archive_info": {"hashes": {"sha256": "ab" * 32}}}
PLAIN = {"With geo-diloco installed": "geo-diloco join INVITE --volunteer --name NAME"}


def commands(url, fields, invite="INVITE"):
    return commands_from(public_source(json.dumps({"url": url, **fields})), invite)


def test_every_line_installs_the_commit_that_this_copy_came_from(tmp_path, monkeypatch):
    (tmp_path / "direct_url.json").write_text(json.dumps({"url": "https://example.org/lab/repo", **GIT}))
    monkeypatch.setattr(metadata, "distribution", lambda name: metadata.PathDistribution(tmp_path))
    lines = join_commands("INVITE")
    assert f"git+https://example.org/lab/repo@{COMMIT}" in shlex.split(lines["Linux or macOS"])
    assert f"git+https://example.org/lab/repo@{COMMIT}" in lines["Windows PowerShell"]
    assert f"https://example.org/lab/repo.git#{COMMIT}" in shlex.split(lines["Docker"])
    assert all(line.endswith(" INVITE --volunteer --name NAME") for line in lines.values())


@pytest.mark.parametrize(
    ("url", "fields", "requirement"),
    [
        ("https://example.org/lab/repo", GIT, "git+https://example.org/lab/repo@v2.0.0"),
        (
            "https://github.com/lab/repo/releases/download/v1.0/geo_diloco-1.0-py3-none-any.whl",
            WHEEL,
            "https://github.com/lab/repo/releases/download/v2.0.0/geo_diloco-2.0.0-py3-none-any.whl",
        ),
        ("https://user:secret@example.org/repo.git", GIT, "-c constraints.txt ."),
    ],
)
def test_another_release_comes_from_the_same_place(tmp_path, monkeypatch, url, fields, requirement):
    (tmp_path / "direct_url.json").write_text(json.dumps({"url": url, **fields}))
    monkeypatch.setattr(metadata, "distribution", lambda name: metadata.PathDistribution(tmp_path))
    assert install_advice("2.0.0", python="python").endswith(f"with: python -m pip install {requirement}")


def test_a_wheel_is_named_with_its_digest_and_only_a_released_one_has_an_image():
    url = "https://example.org/geo_diloco-1.0-py3-none-any.whl"
    lines = commands(url, WHEEL)
    assert f"geo-diloco @ {url}#sha256={'ab' * 32}" in shlex.split(lines["Linux or macOS"])
    assert "Docker" not in lines
    released = commands("https://github.com/Lab/Repo/releases/download/v1.0/geo_diloco-1.0-py3-none-any.whl", WHEEL)
    assert "ghcr.io/lab/repo:v1.0" in shlex.split(released["Docker"])


@pytest.mark.parametrize(
    ("url", "fields"),
    [
        (Path.cwd().as_uri(), {"dir_info": {"editable": True}}),
        (Path.cwd().as_uri(), GIT),
        ("ssh://git@example.org/repo.git", GIT),
        ("https://user:secret@example.org/repo.git", GIT),
        ("https://example.org/a.whl?signature=secret", WHEEL),
        ("https://example.org/$(date)", GIT),
        ("https://example.org/repo", {"vcs_info": {"vcs": "git", "commit_id": "; date"}}),
        ("https://example.org/repo", {"vcs_info": None}),
        (None, GIT),
    ],
    ids=["folder", "local git", "ssh", "password", "signed", "odd url", "odd commit", "no commit", "no url"],
)
def test_a_local_private_or_odd_source_is_not_shown(url, fields):
    assert commands(url, fields) == PLAIN


@pytest.mark.parametrize(("system", "separator"), [("Linux or macOS", " && "), ("Windows PowerShell", "; ")])
def test_the_package_chooses_the_build_of_torch_before_it_joins(system, separator):
    *_, install, choose, _ = commands("https://example.org/repo", GIT)[system].split(separator)
    assert " --torch-backend cpu " in install
    assert choose.endswith("geo-diloco install-torch")


def test_an_invite_stays_one_argument():
    invite = "it's; $(date)"
    lines = commands("https://example.org/repo", GIT, invite)
    assert shlex.split(lines["Linux or macOS"])[-4] == shlex.split(lines["Docker"])[-4] == invite
    assert " 'it''s; $(date)' " in lines["Windows PowerShell"]


@pytest.mark.parametrize(("address", "is_shown"), [("example.org:31340", True), ("127.0.0.1:31340", False)])
def test_start_shows_the_lines_if_others_can_reach_the_run(monkeypatch, capsys, tmp_path, address, is_shown):
    lines = commands("https://example.org/repo", GIT)
    monkeypatch.setattr(start, "join_commands", lambda invite: lines)
    peer = {"run": "r", "name": "run", "peer": "p", "served_by": "p", "maddrs": (), "run_dir": tmp_path}
    start._print_text(FounderInfo(invite="SECRET", learner_invite="PUBLIC", http=address, **peer), detach=False)
    said = capsys.readouterr().out
    assert [line in said for line in lines.values()] == [is_shown] * 3
