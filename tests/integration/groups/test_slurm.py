"""The examples under real Slurm. Its daemons check no credentials, so they get a network namespace of their own."""

import os
import shutil
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import psutil
import pytest

from benchmarks.support.namespaces import Namespaces, why_no_namespaces
from tests.support.forks import REPOSITORY
from tests.support.sites import OwnedRun

pytestmark = [pytest.mark.integration, pytest.mark.slow]

CONFIG = """
ClusterName=test
SlurmctldHost=localhost(127.0.0.1)
SlurmUser=root
AuthType=auth/none
CredType=cred/none
MailProg=/bin/true
StateSaveLocation={root}/state
SlurmctldPidFile={root}/controller.pid
SlurmdSpoolDir={root}/%n
SlurmdPidFile={root}/%n.pid
SlurmdParameters=config_overrides
ProctrackType=proctrack/linuxproc
SelectType=select/cons_tres
PreemptType=preempt/partition_prio
PreemptMode=REQUEUE
AuthInfo=cred_expire=5
SchedulerParameters=sched_interval=1,batch_sched_delay=0
NodeName=a NodeHostname=localhost NodeAddr=127.0.0.1 Port=7001 CPUs=32 RealMemory=64000
NodeName=b NodeHostname=localhost NodeAddr=127.0.0.1 Port=7002 CPUs=32 RealMemory=64000
PartitionName=usual Nodes=a,b Default=YES PriorityTier=1
PartitionName=urgent Nodes=a,b PriorityTier=2
"""
AS_LOCALHOST = "unshare", "--uts", "sh", "-c", 'hostname localhost && exec "$@"', "sh"


class ClusterRun(OwnedRun):
    def start_cluster(self):
        Path(os.environ["SLURM_CONF"]).write_text(CONFIG.format(root=self.root))
        (self.root / "cgroup.conf").write_text("CgroupPlugin=cgroup/v1\n")  # never used, but v2 would need systemd
        self.launch("controller", *AS_LOCALHOST, "slurmctld", "-D", cwd=self.root)
        for node in "ab":
            self.launch(
                node, *AS_LOCALHOST, "slurmd", "-D", "-N", node, "-d", shutil.which("slurmstepd"), cwd=self.root
            )
        self.wait(lambda: self.slurm("scontrol", "show", "nodes").count("State=IDLE ") == 2, "the nodes")

    def slurm(self, *command):
        return subprocess.check_output(command, cwd=self.root, text=True).strip()

    def job(self, job):
        return dict(word.partition("=")[::2] for word in self.slurm("scontrol", "show", "job", job).split())

    def close(self):
        """The processes of a job are no children of the daemons."""
        super().close()
        for each in psutil.process_iter():
            with suppress(psutil.Error):
                if each.environ().get("SLURM_SUBMIT_DIR") == str(self.root):
                    each.kill()
        for output in self.root.glob("slurm-*.out"):
            print(output.read_text()[-6000:])


@pytest.fixture
def run(tmp_path_factory, monkeypatch):
    if why := why_no_namespaces() if shutil.which("slurmstepd") else "needs Slurm":
        pytest.skip(why)
    root = tmp_path_factory.mktemp("slurm")  # short enough for the paths of sockets
    monkeypatch.setenv("SLURM_CONF", str(root / "slurm.conf"))
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=os.pathsep)
    monkeypatch.setenv("PYTHONPATH", str(REPOSITORY))
    monkeypatch.setenv("XDG_STATE_HOME", str(root / "home"))
    monkeypatch.setenv("RANKS_PER_NODE", "1")
    with Namespaces(1) as network, network.inside(0), ClusterRun(root) as run:
        run.start_cluster()
        run.open()
        yield run


@pytest.mark.parametrize("example", ["join", "multinode"])
def test_a_job_outlasts_a_preemption_and_its_time_limit_and_ends_with_the_run(run, example):
    script = REPOSITORY / f"examples/slurm/{example}.sbatch"
    flags = "--data-dir=corpus", "--device=cpu", "--threads=1", "--pace=100", "--log-level=info"
    job = run.slurm("sbatch", "--parsable", "--gres=none", script, "invite.txt", *flags)
    output = run.root / f"slurm-{job}.out"

    def count(text):
        assert run.job(job)["JobState"] != "FAILED"
        return output.read_text().count(text) if output.exists() else 0

    def wait_resumed(times):
        run.wait(lambda: count(" steps were lost") == times, "the job to resume")
        assert count(" 0 steps were lost") == times
        run.wait_merged()

    run.wait(lambda: count(": training"), "the job to train")
    run.wait_merged()
    run.slurm("sbatch", "--partition=urgent", "--nodes=2", "--exclusive", "--wrap=true")
    wait_resumed(1)
    assert count("DUE TO PREEMPTION")
    run.slurm("scancel", "--batch", "--signal=USR1", job)  # the notice of the time limit
    wait_resumed(2)
    run.finish()
    run.wait(lambda: count("the run has ended") and run.job(job)["JobState"] == "COMPLETED", "the job to end")
    assert run.job(job)["Restarts"] == "2"
