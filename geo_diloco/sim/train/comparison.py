"""Run each arm and seed on the same data order and token budget.

The baselines compute their updates directly (`sim/train/baselines.py`), without messages. Their virtual time
is the cost of waiting for the slowest learner, the slowest link and absent learners (`timetable.py`).
"""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from itertools import islice
from typing import Any, Protocol

import torch
from torch import nn

from geo_diloco.errors import ConfigError
from geo_diloco.manifest import RunManifest
from geo_diloco.models.builder import build_model
from geo_diloco.sim.train.arms import Arm
from geo_diloco.sim.train.baselines import BaselineResult, Watch, elastic_data_parallel, synchronous_diloco
from geo_diloco.sim.train.budget import Budget
from geo_diloco.sim.train.fleet import TrainingFleet
from geo_diloco.sim.train.result_store import ResultStore, key_of
from geo_diloco.sim.train.results import ArmResult
from geo_diloco.sim.train.run import CurvePoint, LossCurve, Simulation
from geo_diloco.sim.train.speedup import speedup
from geo_diloco.sim.train.timetable import FLOAT32_BYTES, Timetable, Turn
from geo_diloco.tape.figures import TokenFigures, chain_figures, token_figures

NUM_POINTS = 20
"""Points on a loss curve, not counting the final one."""
TURNS_MAX = 5_000_000
"""Limit on a baseline's turns (periods of training between two exchanges), whose schedule is held in memory.

Training this many would take days.
"""

Progress = Callable[[float], None]
"""A callback that receives the share of an arm's budget that is spent, from 0 to 1."""


def run_arm(
    arm: Arm,
    fleet: TrainingFleet,
    seed: int,
    progress: Progress = lambda share: None,
    *,
    num_points: int = NUM_POINTS,
) -> ArmResult:
    """Train one arm with one seed, on one thread. The result is deterministic except for `wall_s`.

    Raises `ConfigError` if training stalls.
    """
    arm_fleet = (fleet if arm.under_faults else fleet.without_faults()).with_links(arm.links)
    try:
        return (_decoupled if arm.kind == "decoupled" else _baseline)(arm, arm_fleet, seed, progress, num_points)
    except ConfigError as exc:
        raise ConfigError(f"--arm {arm.text}, seed {seed}: {exc}") from exc


def _decoupled(arm: Arm, fleet: TrainingFleet, seed: int, progress: Progress, num_points: int) -> ArmResult:
    simulation = Simulation(arm.seeded(seed), fleet, seed, num_points, progress)
    outcome = simulation.run()
    num_elements = simulation.world.layout.num_elements
    chain = chain_figures(stored.entry for stored in outcome.syncer.chain)
    excluded = {row.peer for row in outcome.syncer.core.ledger.standings if row.state == "excluded"}
    updates_bytes = sum(len(frame) for frame in outcome.syncer.updates.values())
    return _result(
        arm,
        seed,
        outcome.curve,
        token_figures(outcome.tokens, num_elements),
        commits=chain.commits,
        participants_mean=chain.participants_mean,
        bytes_per_param_up=chain.bytes_per_param_up,
        bytes_per_param_down=chain.bytes_per_param_down,
        bytes_up=chain.bytes_up,
        bytes_down=updates_bytes * fleet.num_learners,
        rho_mean=chain.rho_mean,
        mu_mean=chain.mu_mean,
        wall_s=outcome.wall_s,
        effects_digest=outcome.effects_digest,
        rejected=tuple(outcome.syncer.rejected[learner.peer] for learner in simulation.learners),
        excluded=tuple(number for number, learner in enumerate(simulation.learners, 1) if learner.peer in excluded),
    )


def _baseline(arm: Arm, fleet: TrainingFleet, seed: int, progress: Progress, num_points: int) -> ArmResult:
    began = time.perf_counter()
    torch.set_num_threads(1)  # with more threads, sums depend on the machine
    manifest = arm.seeded(seed)
    theta = build_model(manifest.model, with_weights=True)
    num_elements = sum(parameter.numel() for parameter in theta.parameters())
    table = Timetable(manifest, fleet, num_elements=num_elements)
    elastic = arm.kind == "elastic-data-parallel"
    schedule = table.diloco_turns() if arm.kind == "diloco" else table.data_parallel_turns(elastic=elastic)
    turns = list(islice(schedule, TURNS_MAX + 1))
    if len(turns) > TURNS_MAX:
        raise ConfigError(
            f"the simulation would need more than {TURNS_MAX} exchanges between learners; use fewer tokens or seconds"
        )
    loss_curve, budget = LossCurve(manifest, num_points=num_points), Budget.of(manifest)
    loss_curve.add_if_due(0, 0, lambda: theta)
    ended_at = iter([turn.ended_at for turn in turns])
    newest, now = theta, 0

    def watch(num_tokens: int, theta: nn.Module) -> None:
        nonlocal newest, now
        newest, now = theta, next(ended_at)
        progress(budget.share(num_tokens, now))
        if not budget.is_spent(num_tokens, now):
            loss_curve.add_if_due(num_tokens, now, lambda: theta)

    result = _train(arm, manifest, fleet, turns, watch)
    loss_curve.add_point(result.num_tokens, now, newest)
    exchanged = FLOAT32_BYTES * num_elements * sum(len(turn.learners) for turn in turns)
    return _result(
        arm,
        seed,
        tuple(loss_curve.curve),
        TokenFigures(trained=result.num_tokens, merged=result.num_tokens),
        commits=len(turns),
        participants_mean=sum(len(turn.learners) for turn in turns) / max(1, len(turns)),
        bytes_per_param_up=float(FLOAT32_BYTES),
        bytes_per_param_down=float(FLOAT32_BYTES),
        bytes_up=exchanged,
        bytes_down=exchanged,
        wall_s=time.perf_counter() - began,
        effects_digest=None,
    )


def _train(arm: Arm, manifest: RunManifest, fleet: TrainingFleet, turns: list[Turn], watch: Watch) -> BaselineResult:
    if arm.kind != "diloco":
        num_batches = sum(len(turn.learners) for turn in turns)
        return elastic_data_parallel(manifest, (turn.learners for turn in turns), num_batches, watch=watch)
    num_steps, begins = [], []
    for learner in range(fleet.num_learners):
        num_steps.append(sum(turn.steps for turn in turns if learner in turn.learners))
        begins.append(sum(turn.steps for turn in turns if learner not in turn.learners))
    return synchronous_diloco(manifest, num_steps, begins=begins, watch=watch)


def _result(arm: Arm, seed: int, curve: tuple[CurvePoint, ...], tokens: TokenFigures, **figures: Any) -> ArmResult:
    return ArmResult(
        arm=arm.text,
        kind=arm.kind,
        seed=seed,
        heldout=curve[-1].heldout,
        accuracy=curve[-1].accuracy,
        curve=tuple((point.tokens, point.virtual_ms, point.heldout) for point in curve),
        curve_accuracy=() if curve[-1].accuracy is None else tuple(point.accuracy for point in curve),
        tokens_trained=tokens.trained,
        tokens_merged=tokens.merged,
        tokens_in_flight=tokens.in_flight,
        tokens_carried=tokens.carried,
        tokens_dropped=sum(tokens.dropped_by_reason.values()),
        dropped_by_reason=tokens.dropped_by_reason,
        tokens_balance=tokens.balance,
        virtual_ms=curve[-1].virtual_ms,
        **figures,
    )


class ComparisonObserver(Protocol):
    """Progress callbacks of a comparison."""

    def begins(self, arm: Arm, seed: int) -> None:
        """Called before an arm trains with a seed."""

    def progress(self, share: float) -> None:
        """Called with the share of the current arm's budget that is spent, from 0 to 1."""

    def ends(self, result: ArmResult, *, kept: bool) -> None:
        """Called with each result. `kept` says that it came from the result store."""

    def reference_ends(self, result: ArmResult, *, kept: bool) -> None:
        """Called instead of `ends` for a training of one machine, which a speed-up is measured against."""

    def fails(self, failure: ConfigError) -> None:
        """Called when the current arm fails. The comparison continues with the next."""


def compare(
    arms: tuple[Arm, ...],
    fleet: TrainingFleet,
    seeds: list[int],
    observer: ComparisonObserver,
    *,
    kept: ResultStore | None = None,
    with_speedup: bool = False,
) -> tuple[list[ArmResult], list[ConfigError]]:
    """Run every arm with every seed, and return the results and the errors.

    Results found in the store `kept` are reused, and new ones are added to it. Neither a stalled arm nor a full disk
    loses the other results.
    """
    results: list[ArmResult] = []
    failures: list[ConfigError] = []
    references: dict[str, ArmResult] = {}

    def train(arm: Arm, fleet: TrainingFleet, seed: int) -> tuple[ArmResult, bool]:
        if kept is not None and (cached := kept.get(kept.key(arm, fleet, seed), arm)) is not None:
            return cached, True
        observer.begins(arm, seed)
        result = run_arm(arm, fleet, seed, observer.progress)
        if kept is not None:
            try:
                kept.add(kept.key(arm, fleet, seed), result)
            except ConfigError as exc:  # the result is still reported
                failures.append(exc)
        return result, False

    def train_reference(arm: Arm, fleet: TrainingFleet, seed: int) -> ArmResult:
        key = key_of(arm, fleet, seed, version="")
        if key not in references:
            references[key], is_cached = train(arm, fleet, seed)
            observer.reference_ends(references[key], kept=is_cached)
        return references[key]

    for seed in seeds:
        for arm in arms:
            try:
                result, is_cached = train(arm, fleet, seed)
                if with_speedup:
                    result = replace(result, speedup=speedup(arm, fleet, result, partial(train_reference, seed=seed)))
            except ConfigError as exc:
                failures.append(exc)
                observer.fails(exc)
                continue
            results.append(result)
            observer.ends(result, kept=is_cached)
    return results, failures
