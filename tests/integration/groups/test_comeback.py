"""A site of two torchrun nodes comes back after faults, and frees its nodes when it cannot."""

import os
import shutil
import signal
import subprocess
from collections import defaultdict
from contextlib import suppress
from itertools import pairwise

import psutil
import pytest

from geo_diloco.runtime.storage.chain import read_entries
from tests.support import impatient_member
from tests.support.forks import FORK_CHILDREN, PYTHON, REPOSITORY, start_of
from tests.support.full_disk import fill
from tests.support.ports import free_port
from tests.support.sites import OwnedRun
from tests.support.torchrun import AGENT

pytestmark = [pytest.mark.integration, pytest.mark.slow]
NODES = ("first", "second")


class SiteRun(OwnedRun):
    def start_site(self, folder, *flags, restarts=0):
        (self.root / "batches").touch()
        environment = os.environ | {"PYTHONPATH": str(REPOSITORY), "GLOO_SOCKET_IFNAME": "lo"}
        environment[impatient_member.BATCHES_VARIABLE] = str(self.root / "batches")
        agent = PYTHON, FORK_CHILDREN, "-c", AGENT, "--nnodes=2", "--master-addr=127.0.0.1"
        agent += (f"--master-port={free_port()}", f"--max-restarts={restarts}")
        join = "--no-python", PYTHON, FORK_CHILDREN, "-m", impatient_member.__name__, "join", self.root / "invite.txt"
        flags += "--parallel=fsdp", "--device=cpu", "--threads=1", "--pace=100", "--save-every-s=1", "--run-dir", folder
        for index, name in enumerate(NODES):
            self.launch(name, *agent, f"--node-rank={index}", *join, *flags, environment=environment)

    def rank_of(self, node):
        for each in psutil.Process(self.processes[node].pid).children(recursive=True):
            with suppress(psutil.Error, OSError):
                if start_of(each).words[-1:] == [impatient_member.__name__]:
                    return each
        pytest.fail(f"{node} has no rank")

    def batches(self):
        """Return, for each start of the ranks, the digest of each step's batch."""
        starts = defaultdict(dict)
        for pid, step, digest in map(str.split, (self.root / "batches").read_text().splitlines()):
            starts[pid][int(step)] = digest
        return list(starts.values())

    def failures(self):
        return self.log("first").count("trying again in")

    def break_rank(self, node, number):
        """Return the last step that was merged when the member noticed."""
        before = self.failures()
        self.rank_of(node).send_signal(number)
        self.wait(lambda: self.failures() > before, "the member to notice")
        commits = [each for each in read_entries(self.root / "owner/chain.jsonl") if each.kind == "commit"]
        return max(each.last_step for commit in commits for each in commit.participants)

    def wait_training(self, starts):
        self.wait(lambda: len(self.batches()) == starts, f"start {starts} of the ranks")
        self.wait_merged()


@pytest.fixture(autouse=True)
def own_groups(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))


@pytest.fixture
def disk(tmp_path):
    path = tmp_path / "disk"
    path.mkdir()
    command = "mount", "-t", "tmpfs", "-o", "size=200m", "tmpfs", path
    if not shutil.which("mount") or subprocess.run(command, capture_output=True).returncode:
        pytest.skip("needs the right to mount")
    yield path
    subprocess.run(["umount", "--lazy", path], check=True)


def test_a_site_trains_again_after_crashes_a_full_disk_and_stopped_ranks(tmp_path, disk):
    with SiteRun(tmp_path) as run:
        run.open()
        run.start_site(disk, "--exit-with-run")
        run.wait_training(1)
        merged = []
        for index, number in enumerate([signal.SIGKILL] * 10 + [signal.SIGSTOP] * 2):
            merged.append(run.break_rank(NODES[index % 2], number))
            run.wait_training(index + 2)
        assert all("its process has hung" in run.log(name) for name in NODES)

        merged.append(run.break_rank("first", signal.SIGKILL))
        fill(disk / "filler")
        run.wait(lambda: run.failures() >= len(merged) + 2, "two starts on the full disk")
        assert list(disk.glob("group-run-*/checkpoint/save-*"))
        (disk / "filler").unlink()
        run.wait_training(14)

        assert len(run.state()["learners"]) == 1
        run.finish()
        assert [run.ended(name) for name in NODES] == [0, 0]

        # A step that reached neither a merge nor the checkpoint has left no trace, so its batch may be read again.
        starts = run.batches()
        trained = list(starts[-1].values())
        for (steps, later), last_merged in zip(pairwise(starts), merged, strict=True):
            assert min(later) > 1, "the checkpoint was lost"
            trained += [digest for step, digest in steps.items() if step < min(later) or step <= last_merged]
        assert len(set(trained)) == len(trained)


def test_a_trusted_site_exits_with_the_run(tmp_path):
    with SiteRun(tmp_path) as run:
        run.open()
        serving = "--announce=127.0.0.1", "--host=127.0.0.1", "--port=0"
        run.start_site(tmp_path / "site", "--exit-with-run", "--name=north", *serving)
        run.wait_training(1)
        run.run("trust", "group", "trust", "lab", "north")
        run.wait(lambda: "--detach hands it over" in run.log("owner"), "the standby")
        run.finish()
        assert [run.ended(name) for name in NODES] == [0, 0]
        assert "exiting, since the run has ended\n" in run.log("first")


def test_a_job_fails_if_the_run_does_not_fit_or_a_node_is_gone(tmp_path):
    with SiteRun(tmp_path) as run:
        run.open()
        folder = tmp_path / "site"
        run.start_site(folder, "--max-memory=20MB", restarts=1)
        assert [run.ended(name) for name in NODES] == [1, 1]
        assert "error GD-107" in run.log("first")
        assert run.log("first").count("is waiting for runs") == run.log("first").count("has already given up") == 1

        run.start_site(folder)
        run.wait_training(1)
        run.stop("second")
        assert run.ended("first") == 1
        assert "error GD-211: node 1 of this job has not answered" in run.log("first")
        assert list(folder.glob("group-run-*/checkpoint/save-*"))
