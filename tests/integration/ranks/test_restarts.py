"""`geo-diloco join` under torchrun: killed ranks, signals and errors."""

import os
import signal
import subprocess
from contextlib import chdir
from pathlib import Path

import pytest

from geo_diloco.node import Founder
from geo_diloco.node.control.channel import PeerState, send_request, sockets_of
from geo_diloco.node.folder.rundir import hold_slot
from geo_diloco.runtime.wire.invite import Invite
from tests.support.ports import free_port
from tests.support.torchrun import Torchrun
from tests.support.waiting import LIMIT_S, wait_until

pytestmark = [pytest.mark.integration, pytest.mark.slow]
JOIN = ("-m", "geo_diloco", "join", "--pace=100", "--no-elector")


def learners() -> list[PeerState]:
    return [state for path in sockets_of() if (state := send_request(path, "state")) and state.role == "learner"]


def wait_merged(job: Torchrun, previous: PeerState | None = None) -> PeerState:
    """Wait until a new rank 0 has trained, and has had work merged since."""

    def wait_for(condition) -> PeerState:
        def holds() -> bool:
            assert job.process.poll() is None, job.output
            return any(each.state == "training" and condition(each) for each in learners())

        wait_until(holds, "merged work")
        (state,) = learners()
        return state

    pid, tokens = (0, 0) if previous is None else (previous.pid, previous.tokens_merged)
    # A restarted rank 0 reports its predecessor's last merges while the ranks still connect.
    began = wait_for(lambda each: each.pid != pid and each.tokens_merged > tokens)
    stepped = wait_for(lambda each: each.steps > began.steps)
    return wait_for(lambda each: each.tokens_merged > stepped.tokens_merged)


def test_two_nodes_rejoin_as_the_same_peer_after_either_rank_is_killed(founder: Founder) -> None:
    port = free_port()

    def node(number: int) -> Torchrun:
        options = ("--nnodes=2", f"--node-rank={number}", "--max-restarts=2")
        Path(f"node-{number}").mkdir()
        with chdir(f"node-{number}"):  # one path names two folders, as on nodes without a shared filesystem
            return Torchrun(*options, *JOIN, "--parallel=fsdp", "--run-dir=/proc/self/cwd/run", ranks=1, port=port)

    with node(0) as first, node(1) as second:
        state = wait_merged(first)
        (learner,) = founder.status()["learners"]
        for rank, job in ((1, second), (0, first)):
            job.rank(rank).kill()
            state = wait_merged(first, state)
        assert [each["peer"] for each in founder.status()["learners"]] == [learner["peer"]]
        second.rank(1).terminate()
        assert (first.wait(), second.wait()) == (0, 0)
        assert "pass through rank 0" in first.output and "leave: saved in" in first.output
        for job in (first, second):
            assert job.output.count("error GD-211") == 1 and "Traceback" not in job.output


def test_a_restart_keeps_its_slot_and_orphans_leave(founder: Founder) -> None:
    other = hold_slot(Invite.parse(founder.invite).run, None)
    with Torchrun("--max-restarts=1", *JOIN, "--parallel=ddp") as job:
        before = wait_merged(job)
        other.release()
        job.rank(0).kill()
        assert wait_merged(job, before).run_dir == before.run_dir != str(other.root)
        job.process.kill()
        wait_until(lambda: not learners(), "the orphans to leave")
        assert "leave: saved in" in job.output


def test_an_error_of_all_ranks_is_printed_once(founder: Founder) -> None:
    with Torchrun(*JOIN, "--parallel=ddp", "--when-idle") as job:
        assert job.wait() != 0
        assert job.output.count("error GD-103") == 1


def test_without_the_flag_each_rank_is_a_learner(founder: Founder) -> None:
    with Torchrun(*JOIN) as job:
        wait_until(lambda: len(learners()) == 2, "two learners")
        assert job.output.count("each rank joins as a separate learner") == 1


def test_the_slurm_job_stops_its_step_and_requeues(tmp_path: Path, repository: Path) -> None:
    programs = {
        "srun": 'trap "echo left; exit 1" TERM; echo $$ > pid; touch ready; while sleep 0.1; do :; done',
        "scancel": 'kill -TERM "$(cat pid)"',
        "scontrol": 'echo "$@"',
    }
    for name, line in programs.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{line}\n")
        (tmp_path / name).chmod(0o755)
    env = {"PATH": f"{tmp_path}:{os.environ['PATH']}", "SLURM_JOB_ID": "7", "SLURM_JOB_NUM_NODES": "2"}
    command = ["bash", repository / "examples/slurm/multinode.sbatch", "invite.txt"]
    with subprocess.Popen(command, cwd=tmp_path, env=env, stdout=subprocess.PIPE, text=True) as job:
        wait_until((tmp_path / "ready").exists, "srun")
        job.send_signal(signal.SIGUSR1)
        assert job.communicate(timeout=LIMIT_S)[0] == "left\nrequeue 7\n"


def test_the_slurm_job_limits_the_threads_of_its_ranks_but_not_the_tokenizers(tmp_path: Path, repository: Path) -> None:
    (tmp_path / "srun").write_text('#!/bin/sh\necho "OMP_NUM_THREADS=$OMP_NUM_THREADS $*"\n')
    (tmp_path / "srun").chmod(0o755)
    env = {"PATH": f"{tmp_path}:{os.environ['PATH']}", "SLURM_JOB_ID": "7", "SLURM_JOB_NUM_NODES": "2"}
    command = ["bash", repository / "examples/slurm/multinode.sbatch", "invite.txt"]
    words = subprocess.check_output(command, cwd=tmp_path, env=env, text=True).split()
    assert "OMP_NUM_THREADS=4" in words
    assert "--threads" not in words
