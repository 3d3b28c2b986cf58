"""`benchmarks.parts quality`: compare a demo's loss with synchronous DiLoCo and with lone learners, at equal tokens.

The demo runs first, in real processes. The baselines (`sim/train/baselines.py`) then take as many inner
steps as each learner's tape shows. All use the same held-out sequences.
"""

from __future__ import annotations

import json
import os
import subprocess
import tempfile
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context
from pathlib import Path
from typing import Any

from geo_diloco.bench.harness.runs import tape_events
from geo_diloco.demo.files import demo_run
from geo_diloco.demo.processes import PROGRAM, child_environment
from geo_diloco.errors import GeoDilocoError
from geo_diloco.protocol.events import StepDone


def measure_quality(*, minutes: float, num_learners: int, say: Callable[[str], None]) -> dict[str, Any]:
    """Return the held-out losses and token counts of the demo and its baselines."""
    with tempfile.TemporaryDirectory(prefix="geo-diloco-bench-") as folder:
        run_dir = Path(folder) / "demo"
        say(f"the run: {num_learners} learners, {minutes:g} minutes")
        flags = ("--run-dir", str(run_dir), "--minutes", str(minutes), "--learners", str(num_learners))
        summary = run_for_json("demo", "--plain", "--json", *flags)
        steps = [steps_of(run_dir / f"learner-{number}") for number in range(1, num_learners + 1)]
    say(f"run: {summary['heldout_after']:.4f} nats/token after {summary['tokens_trained']} tokens, steps {steps}")
    with ProcessPoolExecutor(2, mp_context=get_context("spawn")) as pool:
        synchronous_job = pool.submit(_synchronous, minutes, num_learners, steps)
        lone_jobs = [pool.submit(_alone, minutes, num_learners, index, own) for index, own in enumerate(steps)]
        synchronous, tokens = synchronous_job.result()
        say(f"synchronous DiLoCo: {synchronous:.4f} after {tokens} tokens")
        alone = [each.result() for each in lone_jobs]
    say("alone: " + ", ".join(f"{loss:.4f}" for loss in alone))
    return {
        "heldout_run": summary["heldout_after"],
        "heldout_synchronous": synchronous,
        "ratio": summary["heldout_after"] / synchronous,
        "heldout_alone_best": min(alone),
        "tokens_run": summary["tokens_trained"],
        "tokens_synchronous": tokens,
        "heldout_alone": alone,
        "steps": steps,
    }


def steps_of(learner: Path) -> int:
    """Return the number of inner steps on a learner's tape."""

    return max((event.step for _, event in tape_events(StepDone, *learner.rglob("tape.jsonl"))), default=0)


def _manifest(minutes: float, num_learners: int) -> Any:
    import torch

    from geo_diloco.planning.recipes.presets import demo_manifest

    torch.set_num_threads(1)
    return demo_run(demo_manifest(), minutes=minutes, num_learners=num_learners)


def _synchronous(minutes: float, num_learners: int, steps: list[int]) -> tuple[float, int]:
    from geo_diloco.sim.train.baselines import synchronous_diloco

    result = synchronous_diloco(_manifest(minutes, num_learners), steps)
    return result.heldout, result.num_tokens


def _alone(minutes: float, num_learners: int, index: int, steps: int) -> float:
    from geo_diloco.sim.train.baselines import alone

    return alone(_manifest(minutes, num_learners), index, steps).heldout


def run_for_json(*arguments: str, limit_s: float | None = None) -> dict[str, Any]:
    """Run a command to its end, and parse its last line. Raises GeoDilocoError if it fails."""
    command, env = [*PROGRAM, *arguments], child_environment(os.environ)
    done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=limit_s, env=env)
    if done.returncode != 0:
        raise GeoDilocoError(f"a benchmark process failed: {done.stderr.strip()[-500:]}")
    return dict(json.loads(done.stdout.splitlines()[-1]))
