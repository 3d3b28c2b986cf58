"""A volunteer's one line takes an empty home into a real run. It downloads the package's dependencies."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from importlib import metadata
from pathlib import Path

import pytest
import torch

import geo_diloco
from geo_diloco.common.join_command import PackageSource, commands_from
from geo_diloco.manifest import DataSpec, ModelSpec, RunManifest, StopSpec, SyncSpec
from geo_diloco.version import TORCH_VERSION
from tests.support.forks import REPOSITORY
from tests.support.model_folders import LLAMA
from tests.support.peers import Peers
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.integration, pytest.mark.slow]

MANIFEST = RunManifest(
    model=ModelSpec(config=LLAMA | {"vocab_size": 256}),
    data=DataSpec(sequence_length=32, batch_size=2),
    sync=SyncSpec(interval_steps=4, num_fragments=2, overlap_steps=1),
    stop=StopSpec(minutes=60.0),
)
INSTALL_S = 800.0


def repository_of_package(folder: Path) -> PackageSource:
    shutil.copytree(Path(REPOSITORY, "geo_diloco"), folder / "geo_diloco", ignore=shutil.ignore_patterns("__pycache__"))
    for name in ("pyproject.toml", "README.md", "LICENSE"):
        shutil.copy(Path(REPOSITORY, name), folder)
    git = ["git", "-C", folder, "-c", "user.name=test", "-c", "user.email=test@example.org"]
    for words in (["init", "-q"], ["add", "."], ["commit", "-qm", "The package"]):
        subprocess.run([*git, *words], check=True)
    commit = subprocess.check_output([*git, "rev-parse", "HEAD"], text=True).strip()
    return PackageSource(f"git+{folder.as_uri()}@{commit}")


def new_user(root: Path) -> dict[str, str]:
    """Return the environment of a user who has only Python and git, with this machine's way to the package index."""
    (root / "home").mkdir()
    routes = ("PIP_", "UV_", "SSL_", "HTTP_PROXY", "HTTPS_PROXY", "NO_PROXY")
    environment = {name: value for name, value in os.environ.items() if name.upper().startswith(routes)}
    environment |= {"HOME": str(root / "home"), "PATH": f"{Path(sys.base_prefix, 'bin')}:/usr/bin:/bin"}
    if "PIP_FIND_LINKS" in os.environ:  # such a machine may not reach PyTorch's index, from which uv chooses a build
        environment["UV_OVERRIDE"] = str(pips_build_of_torch(root / "wheels"))
    return environment


def pips_build_of_torch(folder: Path) -> Path:
    """Download the wheels that uv would look for in PyTorch's index, and return a file of overrides that names them."""
    names = {each.name for each in metadata.distributions()} & {"torch", "triton"}
    pins = [f"{name}=={metadata.version(name)}" for name in names]
    subprocess.run([sys.executable, "-m", "pip", "download", "-q", "--no-deps", "-d", folder, *pins], check=True)
    lines = [f"{wheel.name.partition('-')[0]} @ {wheel.as_uri()}\n" for wheel in folder.glob("*.whl")]
    (folder / "overrides.txt").write_text("".join(lines))
    return folder / "overrides.txt"


@pytest.mark.timeout(2 * INSTALL_S)
def test_one_line_installs_and_joins_and_the_same_line_resumes(tmp_path, monkeypatch):
    monkeypatch.setattr("tests.support.waiting.LIMIT_S", INSTALL_S)
    source, environment = repository_of_package(tmp_path / "repository"), new_user(tmp_path)
    home = Path(environment["HOME"])

    def installed(*words):
        return subprocess.check_output(words, env=environment, cwd=home, text=True)

    def contribute(name):
        commits = founder.status()["commits"]
        process = peers.launch(name, "sh", "-c", line, environment=environment, cwd=home)

        def has_contributed():
            assert process.poll() is None
            return founder.status()["commits"] >= commits + 4

        wait_until(has_contributed, "the volunteer's work")

    def leave(name):
        installed(home / ".local/bin/geo-diloco", "leave")
        assert peers.ended(name) == 0

    with geo_diloco.found(MANIFEST, run_dir=tmp_path / "founder") as founder, Peers(tmp_path) as peers:
        line = commands_from(source, founder.invite)["Linux or macOS"].replace("--name NAME", "--name Ada")
        contribute("first")
        command = re.findall(r"where a message names it, type (.*)", peers.log("first"))[0]
        assert "Ada" in installed("sh", "-c", f"{command} status {founder.invite}")
        leave("first")
        contribute("second")
        leave("second")
        print(peers.last_output())
        assert "is already installed" in peers.log("second")
        assert "resuming after step" in peers.log("second")
    python = (home / ".local/bin/geo-diloco").resolve().with_name("python")
    packages = installed(python, "-m", "pip", "list", "--format", "freeze")  # remedies name this pip
    assert f"torch=={TORCH_VERSION}" in packages and "hivemind==" in packages
    was_given_cuda = "UV_OVERRIDE" in environment and torch.version.cuda is not None
    assert shutil.which("nvidia-smi") or was_given_cuda or "nvidia" not in packages
