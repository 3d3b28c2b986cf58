"""geo_diloco: a founder, the track's standbys, and learners with their own model and loop."""

from __future__ import annotations

import time
import tomllib
import traceback
from pathlib import Path
from typing import Any

import tomli_w
import torch

import geo_diloco
from benchmarks.race.task import CONTEXT, TASKS, ByteTransformer, heldout_rows
from benchmarks.race.worker import PORT, Job, PacedSteps, publish
from geo_diloco.learner.evaluation.heldout import Evaluator
from geo_diloco.node import run_standby
from geo_diloco.planning.recipes.manifest_text import script_manifest_text
from geo_diloco.planning.recipes.recipe import factory_recipe
from geo_diloco.runtime.discovery.dht import load_library

EVALUATE_EVERY_S = {"small": 2.0, "large": 4.0}

load_library()  # like the imports above, this happens once, before the jobs are forked


@geo_diloco.model_factory
class PublishingTransformer(ByteTransformer):
    """The race's model, which gives the referee the merged weights whenever a server measures them."""

    def __init__(self, task_name: str = "small", seed: int = 0, folder: str = "", corpus: str = "") -> None:
        super().__init__(TASKS[task_name], seed)
        self._folder = Path(folder)
        self._corpus = Path(corpus)

    def heldout_loss(self) -> float:
        is_audit = any(frame.f_code is Evaluator.sample.__code__ for frame, _ in traceback.walk_stack(None))
        if not is_audit:  # an audit tries out one learner's contribution
            publish(self._folder, self.parameters())
        with torch.no_grad():
            return float(self(heldout_rows(self._corpus)[:16]))


def write_manifest(job: Job) -> Path:
    """Write what `init --factory` does, with the job's step, more frequent evaluation and the trial's settings."""
    manifest, _, _ = factory_recipe("benchmarks.race.tools.ours:PublishingTransformer", None)
    tables = tomllib.loads(script_manifest_text(manifest))
    arguments = {"task_name": job.task_name, "seed": job.seed, "folder": job.race_dir, "corpus": job.corpus}
    edits = {
        "model.factory_arguments": arguments,
        "data.sequence_length": CONTEXT,
        "data.batch_size": job.task.batch_size,
        "election.one_machine": True,  # the emulated hosts have one machine id
        "evaluation.every_seconds": EVALUATE_EVERY_S[job.task_name],
    }
    for key, value in (edits | job.settings).items():
        *parents, name = key.split(".")
        table: dict[str, Any] = tables
        for parent in parents:
            table = table.setdefault(parent, {})
        table[name] = value
    path = job.folder / "run.toml"
    path.write_text(tomli_w.dumps(tables), "utf-8")
    return path


def machine_settings(job: Job) -> dict[str, Any]:
    settings = {"run_dir": job.folder / job.name, "threads": 1, "device": "cpu"}
    return settings if job.role == "learner" else settings | {"host": "0.0.0.0", "announce": job.address, "port": PORT}


def coordinator(job: Job) -> None:
    source = job.folder / job.name if job.has_started else write_manifest(job)
    with geo_diloco.found(source, **machine_settings(job)) as founder:
        job.share("invite", founder.invite)
        while not job.has_started and len(founder.status()["election"]["electors"]) <= job.standbys:
            time.sleep(0.5)
        job.wait_for_start()
        founder.wait_finished()


def standby(job: Job) -> None:
    run_standby(job.shared("invite"), geo_diloco.PeerConfig(**machine_settings(job)))


def learner(job: Job) -> None:
    model, optimizer = job.build()
    steps = PacedSteps(job, model)
    with geo_diloco.join(job.shared("invite"), elector=False, **machine_settings(job)) as peer:
        member = peer.learner(model, optimizer, sets_learning_rate=False)
        job.wait_for_start()
        while True:
            steps.backward(optimizer)
            optimizer.step()
            if member.step(tokens=job.task.batch_size * CONTEXT):
                break
