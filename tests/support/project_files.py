"""List the project's own files, without the logs, runs and exports that a user leaves in a checkout."""

from __future__ import annotations

import subprocess
import tomllib
from pathlib import Path

ALWAYS_SHIPPED = ("pyproject.toml", "README.md", "LICENSE")
"""The files that a source distribution has without listing them."""


def project_files(repository: Path) -> list[Path]:
    """Return the files that git tracks, or else those that the source distribution would ship."""
    return [path for path in _listed(repository) if path.is_file()]


def dead_links(repository: Path) -> list[Path]:
    return [path for path in _listed(repository) if path.is_symlink() and not path.exists()]


def _listed(repository: Path) -> list[Path]:
    return _tracked_files(repository) or _shipped_files(repository)


def _tracked_files(repository: Path) -> list[Path]:
    try:
        listed = subprocess.run(["git", "ls-files", "-z"], cwd=repository, capture_output=True, text=True, check=True)
    except (OSError, subprocess.CalledProcessError):
        return []
    return [repository / name for name in listed.stdout.split("\0") if name]


def _shipped_files(repository: Path) -> list[Path]:
    project = tomllib.loads((repository / "pyproject.toml").read_text("utf-8"))
    included = project["tool"]["hatch"]["build"]["targets"]["sdist"]["include"]
    roots = [repository / name for name in (*ALWAYS_SHIPPED, *included)]
    found = [path for root in roots for path in (root, *sorted(root.rglob("*")))]
    return [path for path in found if path.suffix not in (".log", ".pyc")]
