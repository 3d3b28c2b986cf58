"""Find how long one machine needs to reach the loss of a simulated run.

The machine is the fleet's fastest. It has the run's optimizer and batch, reads the whole corpus and needs no network.
Its loss midway through a long training would overstate the time, because the learning rate has not decayed yet. It
therefore trains to the end of its schedule for several budgets, and the time is interpolated between the two budgets
whose final losses enclose the run's. The budgets are powers of the square root of 2, so arms and fleets share them.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import replace

from geo_diloco.manifest import OuterSpec, StopSpec, SyncSpec
from geo_diloco.planning.recipes.presets import demo_manifest
from geo_diloco.sim.train.arms import Arm
from geo_diloco.sim.train.fleet import TrainingFleet, TrainingMachine
from geo_diloco.sim.train.results import ArmResult

TOKENS_FACTOR_MAX = 4
"""One machine trains on at most this many times the run's tokens."""

Train = Callable[[Arm, TrainingFleet], ArmResult]


def speedup(arm: Arm, fleet: TrainingFleet, result: ArmResult, train: Train) -> float | None:
    """Return one machine's time to the result's loss, divided by the result's time.

    Returns None if the run diverged or took no time, or if one machine does not reach its loss.
    """
    if result.heldout is None or not result.virtual_ms or not result.tokens_trained:
        return None
    step_ms = min(machine.step_ms for machine in fleet.machines)
    alone = TrainingFleet(
        machines=(TrainingMachine(step_ms=step_ms, up_mbit=math.inf, down_mbit=math.inf, delay_ms=0),)
    )
    steps = steps_to_reach(
        result.heldout,
        lambda steps: train(_one_machine(arm, steps), alone).heldout,
        run_steps=result.tokens_trained / arm.manifest.rules().tokens_per_step,
        learners=fleet.num_learners,
    )
    return None if steps is None else steps * step_ms / result.virtual_ms


def steps_to_reach(
    target: float, loss_after: Callable[[int], float | None], *, run_steps: float, learners: int = 1
) -> float | None:
    """Return the steps after which the loss is `target`, interpolated in their logarithm, or None past the limit.

    `loss_after` is called at most once for each budget, and returns None for a loss that is not finite.
    """
    longest = max(2.0, TOKENS_FACTOR_MAX * run_steps)
    budgets = sorted({round(2 ** (k / 2)) for k in range(math.floor(2 * math.log2(longest)) + 1)})
    guess = run_steps / learners**0.25  # larger fleets use their tokens less efficiently
    index = min(range(len(budgets)), key=lambda i: abs(math.log(budgets[i] / guess)))
    above: tuple[int, float | None] | None = None
    below: tuple[int, float] | None = None
    while (above is None or below is None) and 0 <= index < len(budgets):
        loss = loss_after(budgets[index])
        if loss is not None and loss <= target:
            below, index = (budgets[index], loss), index - 1
        else:
            above, index = (budgets[index], loss), index + 1
    if below is None:
        return None
    if above is None or above[1] is None:
        return float(below[0])
    return float(above[0] * (below[0] / above[0]) ** ((above[1] - target) / (above[1] - below[1])))


def _one_machine(arm: Arm, steps: int) -> Arm:
    """Reset the settings that one machine does not use, so that arms which differ only in them share its results."""
    manifest, demo = arm.manifest, demo_manifest()
    tokens = steps * manifest.rules().tokens_per_step
    manifest = replace(
        manifest,
        data=replace(manifest.data, num_shares=1),
        sync=SyncSpec(),
        outer=OuterSpec(),
        codec_up=demo.codec_up,
        codec_down=demo.codec_down,
        stop=StopSpec(tokens=tokens),
    )
    return Arm(text=f"one machine, {tokens:,} tokens", kind="data-parallel", manifest=manifest)
