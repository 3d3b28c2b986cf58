"""The code of the released commits, from git history."""

import io
import subprocess
import tarfile

import pytest

from tests.support.forks import REPOSITORY
from tests.support.prepared import prepared

WIRE_5, WIRE_6 = "3869055", "c9e630b"
"""The released commits. Both call themselves 0.1.0."""
RELEASE_050 = "e0f6b37b"
RELEASE_060 = "c32b5bb6"
RELEASE_012 = "b96b66f7"
"""0.12.0, the first release with groups."""
RELEASE_013 = "da1106c0"
"""0.13.0, the first release with trusted members."""
RELEASE_014 = "43c5393c"
"""0.14.0, the first release with kept snapshots, cooldowns and several relays."""
RELEASE_015 = "3b72225a"
"""0.15.0, the first release with credit, places and masked documents."""


def released_code(commit):
    """Return a folder with a commit's package, or skip the test if the checkout does not have it.

    All tests share the folder, so Python compiles each module once.
    """
    return prepared(f"release-{commit}", lambda folder: _extract(commit, folder))


def _extract(commit, folder):
    command = ["git", "-C", str(REPOSITORY), "archive", commit, "geo_diloco"]
    try:
        archive = subprocess.run(command, capture_output=True, check=True).stdout
    except (OSError, subprocess.CalledProcessError):
        pytest.skip(f"needs git and a checkout whose history has the released commit {commit}")
    with tarfile.open(fileobj=io.BytesIO(archive)) as tar:
        tar.extractall(folder, filter="data")
