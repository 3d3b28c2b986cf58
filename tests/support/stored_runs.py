"""Working copies of the run folders in the archives of tests/fixtures."""

from __future__ import annotations

import json
import shutil
from pathlib import Path
from typing import Any

from geo_diloco.runtime.storage.chain import read_entries
from tests.fixtures.archives import unpack_all
from tests.support.prepared import prepared

FIXTURES = prepared("stored", unpack_all)
NAMES = sorted(path.parent.name for path in FIXTURES.glob("*/invite.txt"))
ROLES = ("founder", "standby", "learner")


def copy_run(name: str, to: Path) -> Path:
    """Copy a fixture into a folder and make its keys private, which an archive does not record."""
    root = shutil.copytree(FIXTURES / name, to / name)
    for key in (*root.rglob("*.key"), *root.rglob("*.pem")):
        key.chmod(0o600)
    return root


def founder_at(name: str, port: int, to: Path) -> Path:
    """Copy a fixture, and return its founder's folder, which says that the founder listens at this loopback port."""
    folder = copy_run(name, to) / "founder"
    (folder / "ports.json").write_text(json.dumps({"http": port, "dht": 0, "host": "127.0.0.1"}))
    return folder


def commits_of(folder: Path) -> list[Any]:
    return [entry for entry in read_entries(folder / "chain.jsonl") if entry.kind == "commit"]


def stored_status(name: str, role: str = "founder") -> dict[str, Any]:
    """Return the last status of a fixture's peer, as its release served it."""
    return json.loads((FIXTURES / name / role / "summary.json").read_text())
