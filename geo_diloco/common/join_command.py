"""The command lines that take a volunteer's machine from nothing into a run.

They install this package from where this copy of it came, which its installer has recorded as PEP 610 describes.
"""

from __future__ import annotations

import json
import re
import shlex
from collections.abc import Callable
from dataclasses import dataclass
from importlib import metadata

from geo_diloco.system.shell import powershell_quote, python_command
from geo_diloco.version import PYTHON_VERSION, TORCH_VERSION

_PUBLIC_URL = re.compile(r"https?://[\w.-]+(:\d+)?/[\w.~%+/-]+", re.ASCII)
"""It has no room for a user, a password or a signed query."""
_HEX = re.compile(r"[0-9a-f]{40,64}")
_RELEASED_WHEEL = re.compile(r"https://github\.com/([\w.-]+/[\w.-]+)/releases/download/(v[\w.-]+)/[^/]+")
"""`.github/workflows/package.yml` publishes an image beside each of these."""
_UV_INSTALL = f"tool install --python {PYTHON_VERSION} --torch-backend cpu --with pip --with torch=={TORCH_VERSION}"
"""`install-torch` then replaces the small build for the CPU, with pip.

uv's own choice ignores the age of an NVIDIA card, takes integrated graphics for a GPU, and lacks the build for ROCm.
"""
_DOCKER_RUN = "docker run --rm -it --gpus all --stop-timeout 30 -v geo-diloco:/var/lib/geo-diloco"
NAME_FLAG = " --name NAME"
_BUILT_IMAGE = "geo-diloco-learner"


@dataclass(frozen=True)
class PackageSource:
    """Where anybody can get this package."""

    requirement: str
    """The argument for an installer."""
    build_context: str = ""
    """The argument for `docker build`, if the source is a repository."""
    image: str = ""


def join_commands(invite: str) -> dict[str, str]:
    """Return a command line for each kind of machine, by its label. A volunteer replaces NAME in it.

    If this package came from a folder or a private address, the only line assumes that it is installed.
    """
    return commands_from(public_source(_own_record()), invite)


def _own_record() -> str:
    try:
        return metadata.distribution("geo-diloco").read_text("direct_url.json") or "{}"
    except metadata.PackageNotFoundError:
        return "{}"


def install_advice(version: str, *, python: str = "") -> str:
    """Say how to install a release from the place that this copy came from, with `python` or else this Python.

    A peer supplies only the version, so it cannot make its users install another package. `.ci/tags` checks that each
    release has its tag. A version that is still in development has none.
    """
    advice = _release_advice(version, python)
    return f"ask the run's owner for its commit if {version} is not released yet, and otherwise {advice}"


def _release_advice(version: str, python: str) -> str:
    pip = f"{python or python_command()} -m pip install"
    source = public_source(_own_record())
    requirement = source.requirement if source else ""
    if release := _RELEASED_WHEEL.search(requirement):
        wheel = f"https://github.com/{release[1]}/releases/download/v{version}/geo_diloco-{version}-py3-none-any.whl"
        return f"install {version} with: {pip} {wheel}"
    if requirement.startswith("git+"):
        return f"install {version} with: {pip} {requirement.rpartition('@')[0]}@v{version}"
    return f"check out the tag v{version} of geo-diloco, and install it with: {pip} -c constraints.txt ."


def public_source(record: str) -> PackageSource | None:
    """Return the source that the text of a `direct_url.json` names, unless it is local or needs credentials."""
    try:
        fields = json.loads(record)
        url = fields["url"]
        if not _PUBLIC_URL.fullmatch(url) or "subdirectory" in fields:
            return None
        if "vcs_info" in fields:
            return _repository(url, fields["vcs_info"]["commit_id"])
        return _archive(url, fields["archive_info"].get("hashes", {}).get("sha256", ""))
    except ValueError, KeyError, TypeError, AttributeError:
        return None


def _repository(url: str, commit: str) -> PackageSource | None:
    if not _HEX.fullmatch(commit):
        return None
    context = f"{url.rstrip('/').removesuffix('.git')}.git#{commit}"  # Docker knows a repository by its suffix
    return PackageSource(f"git+{url}@{commit}", build_context=context)


def _archive(url: str, sha256: str) -> PackageSource:
    requirement = f"{url}#sha256={sha256}" if _HEX.fullmatch(sha256) else url
    release = _RELEASED_WHEEL.fullmatch(url)
    image = f"ghcr.io/{release[1].lower()}:{release[2]}" if release else ""
    return PackageSource(f"geo-diloco @ {requirement}", image=image)


def commands_from(source: PackageSource | None, invite: str) -> dict[str, str]:
    """Like `join_commands`, for a given source. A line can be run again, and then installs nothing."""
    arguments = _arguments(invite, shlex.quote)
    if source is None:
        return {"With geo-diloco installed": f"geo-diloco join {arguments}"}
    posix = [
        "python3 -m venv ~/.geo-diloco-uv",
        "~/.geo-diloco-uv/bin/pip install -q uv",
        f"~/.geo-diloco-uv/bin/uv {_UV_INSTALL} {shlex.quote(source.requirement)}",
        "~/.local/bin/geo-diloco install-torch",
        f"~/.local/bin/geo-diloco join {arguments}",
    ]
    windows = [
        "py -m pip install -q uv",
        f"py -m uv {_UV_INSTALL} {powershell_quote(source.requirement)}",
        "& $HOME\\.local\\bin\\geo-diloco install-torch",
        f"& $HOME\\.local\\bin\\geo-diloco join {_arguments(invite, powershell_quote)}",
    ]
    commands = {"Linux or macOS": " && ".join(posix), "Windows PowerShell": "; ".join(windows)}
    if source.image:
        commands["Docker"] = f"{_DOCKER_RUN} {source.image} {arguments}"
    elif source.build_context:
        build = f"docker build -t {_BUILT_IMAGE} -f examples/rented/Dockerfile {shlex.quote(source.build_context)}"
        commands["Docker"] = f"{build} && {_DOCKER_RUN} {_BUILT_IMAGE} {arguments}"
    return commands


def _arguments(invite: str, quote: Callable[[str], str]) -> str:
    return f"{quote(invite)} --volunteer{NAME_FLAG}"
