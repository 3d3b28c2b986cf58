"""What is in the repository: nothing of one machine, and an install that is the one that was tested."""

from __future__ import annotations

import re
import shutil
import subprocess
from pathlib import Path
from typing import Any

import pytest

from tests.fixtures.archives import read_all
from tests.support.project_files import dead_links, project_files

# Written so that this file does not contain what it looks for.
OF_ONE_MACHINE = re.compile(r"/(?:home|Users|root)/\w|/wor[k]/|/opt/\w|file:/{2}/")
PACKAGE_INDEX = re.compile(r"index-ur[l]|find-link[s]|pypi\.or[g]|pythonhosted\.or[g]|download\.pytorch")
TORCH_BUILDS = re.compile(r"--index-ur[l] https://download\.pytorch\.org/whl/")
ALLOWED = {
    # Most GPU builds of torch are published only there.
    "docs/guides/install.md": TORCH_BUILDS,
    "geo_diloco/node/machine/torch_builds.py": TORCH_BUILDS,
    # It passes pip's own setting and a temporary folder to uv.
    ".ci/wheels": re.compile(r"(?:index-ur[l]|find-link[s])(?:=\{|['\"])"),
}


@pytest.fixture(scope="module")
def texts(repository: Path, tracked: list[Path]) -> list[tuple[str, str]]:
    """Of every tracked text file its path and what is in it, also within the archives of stored folders."""
    files = [(path.relative_to(repository).as_posix(), path.read_bytes()) for path in tracked]
    found = []
    for name, data in [*files, *read_all()]:
        try:
            found.append((name, data.decode()))
        except UnicodeDecodeError:
            continue
    assert len(found) > 30
    return found


def test_no_tracked_file_names_a_path_of_one_machine(texts: list[tuple[str, str]]) -> None:
    found = [f"{name}: {m[0]}" for name, text in texts for m in OF_ONE_MACHINE.finditer(text)]
    assert not found


def test_no_tracked_file_names_a_package_index(texts: list[tuple[str, str]]) -> None:
    texts = [(name, ALLOWED[name].sub("", text) if name in ALLOWED else text) for name, text in texts]
    found = [f"{name}: {m[0]}" for name, text in texts for m in PACKAGE_INDEX.finditer(text)]
    assert not found


@pytest.mark.parametrize("state", ["checkout", "unpacked", "without git"])
def test_stray_files_are_not_checked(
    repository: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, state: str
) -> None:
    def write(names: set[str]) -> None:
        for name in names:
            (tmp_path / name).parent.mkdir(exist_ok=True)
            (tmp_path / name).touch()

    own = {"pyproject.toml", "README.md", "docs/a page.md", ".ci/run"}
    write(own)
    shutil.copy(repository / "pyproject.toml", tmp_path)
    if state == "checkout":
        if shutil.which("git") is None:
            pytest.skip("needs git")
        subprocess.run(["git", "init", "--quiet"], cwd=tmp_path, check=True)
        subprocess.run(["git", "add", "."], cwd=tmp_path, check=True)
    if state == "without git":
        monkeypatch.setenv("PATH", str(tmp_path))
    write({"test.log", "nohup.out", "docs/build.log", "my-model/README.md"})
    assert set(project_files(tmp_path)) == {tmp_path / name for name in own}


def test_versions_that_were_tested_are_pinned_plainly(repository: Path) -> None:
    lines = (repository / "constraints.txt").read_text(encoding="utf-8").splitlines()
    pins = [line for line in lines if line and not line.startswith("#")]
    assert "hivemind==1.1.12" in pins
    assert not [pin for pin in pins if not re.fullmatch(r"[a-z0-9-]+==[0-9][0-9a-z.]*", pin)]


def test_the_borders_have_no_drawer_for_everything(sources: list[Any]) -> None:
    drawers = {"utils.py", "common.py", "helpers.py", "types.py", "misc.py"}
    assert not [source.path for source in sources if source.path.rpartition("/")[2] in drawers]


def test_every_symbolic_link_has_a_target(repository):
    assert not dead_links(repository)
