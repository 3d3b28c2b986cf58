"""Damage run folders, and carry out the remedies that the product names."""

from __future__ import annotations

import re
import shlex
import shutil
from contextlib import suppress

from typer.testing import CliRunner

from geo_diloco.cli.app import app
from geo_diloco.protocol.messages import Commit
from geo_diloco.runtime.storage.chain import read_entries
from tests.support.waiting import wait_until


def flip(path):
    data = bytearray(path.read_bytes() or b"\0")
    data[len(data) // 2] ^= 1
    path.write_bytes(data)


def truncate(path):
    data = path.read_bytes()
    path.write_bytes(data[: len(data) // 2])


def delete(path):
    path.unlink()


def commits_in(folder):
    return [entry for entry in read_entries(folder / "chain.jsonl") if isinstance(entry, Commit)]


def update_path(folder, commit):
    return folder / "blobs" / commit.update.digest


def save_snapshot(server):
    node = server.handle._node
    node.ctx.snapshots.mark_due()
    server.handle._thread.wait(node.keeper.save())


def crash_image(server, to):
    """Copy a server's folder as a crash would leave it. Its event loop waits meanwhile."""

    def ignored(folder, names):
        return shutil.ignore_patterns(".*", "*.sock")(folder, names) - {".gitignore"}

    def copy():
        with suppress(shutil.Error):  # another thread may delete a merged contribution
            shutil.copytree(server.folder, to, ignore=ignored)

    server.handle._thread.call(copy, timeout_s=60.0)
    return to


def train(learner, commits, founder, *others):
    """Wait until the only learner has seen that many commits beyond the founder's log. Raises what ends a peer."""
    goal = len(commits_in(founder.folder)) + commits

    def is_done():
        for peer in (learner, founder, *others):
            if peer.error is not None:
                raise peer.error
        return min(learner.commits, founder.commits) >= goal

    wait_until(is_done, f"{commits} merges of the learner's work")


def run_remedy(remedy, command, folder, *more):
    """Run the command that a remedy quotes, as written."""
    [line] = re.findall(rf"`geo-diloco ({command} [^`]*)`", remedy)
    arguments = [str(folder) if each == "RUN_DIR" else each for each in shlex.split(line)]
    result = CliRunner().invoke(app, [*arguments, *more], catch_exceptions=False)
    assert result.exit_code == 0, result.output
    return result.output
