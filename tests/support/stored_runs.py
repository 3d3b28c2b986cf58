"""Working copies of the run folders in tests/fixtures."""

from __future__ import annotations

import shutil
from pathlib import Path

FIXTURES = Path(__file__).parent.parent / "fixtures"
NAMES = sorted(path.parent.name for path in FIXTURES.glob("*/invite.txt"))
ROLES = ("founder", "standby", "learner")


def copy_run(name: str, to: Path) -> Path:
    """Copy a fixture into a folder and make its keys private, which git does not record."""
    root = shutil.copytree(FIXTURES / name, to / name)
    for key in (*root.rglob("*.key"), *root.rglob("*.pem")):
        key.chmod(0o600)
    return root
