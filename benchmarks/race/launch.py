"""Import a tool once, and fork a process for each job that arrives as a line of JSON. Answer with the process's id.

Imports take far longer on a busy machine than on an idle one, so the race charges a fixed time for them instead.
"""

from __future__ import annotations

import importlib
import json
import os
import signal
import sys
from types import ModuleType

import torch

from benchmarks.race.task import TASKS, inner_optimizer
from benchmarks.race.worker import Job
from benchmarks.support.namespaces import enter_namespace


def run_job(tool: ModuleType, job: Job) -> None:
    """Move to the job's host, and call the tool's function for its role."""
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    os.setpgid(0, 0)
    os.setpriority(os.PRIO_PROCESS, 0, 0)
    enter_namespace(job.namespace)
    log = os.open(job.folder / f"{job.name}.log", os.O_WRONLY | os.O_CREAT | os.O_APPEND)
    for stream, file in enumerate((os.open(os.devnull, os.O_RDONLY), log, log)):
        os.dup2(file, stream)
    getattr(tool, job.role)(job)


def main() -> None:
    tool = importlib.import_module(sys.argv[1])
    inner_optimizer(TASKS["small"], [torch.zeros(1)])  # the first optimizer imports much of torch
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # the kernel reaps the jobs
    while line := sys.stdin.readline():
        if (pid := os.fork()) == 0:
            run_job(tool, Job(**json.loads(line)))
            return
        print(pid, flush=True)


if __name__ == "__main__":
    main()
