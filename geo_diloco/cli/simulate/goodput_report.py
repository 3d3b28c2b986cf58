"""Format the results of `simulate goodput` as tables and JSON, with fractions as percentages."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import asdict
from typing import Any

from geo_diloco import __version__
from geo_diloco.cli.tables import drawn
from geo_diloco.sim.goodput.bandwidth import BandwidthCase, BandwidthNeeds, needs
from geo_diloco.sim.goodput.model import FailureModel, GoodputOutcome
from geo_diloco.sim.goodput.published import SOURCE, Bandwidth


def times_text(failures: FailureModel) -> str:
    times = failures.times
    return (
        f"downscale {times.downscale_s:g} s, upscale {times.upscale_s:g} s, return {times.return_s:g} s, "
        f"slices of {failures.slice_chips} chips"
    )


def table_text(outcomes: Sequence[GoodputOutcome], failures: FailureModel) -> str:
    rows = [
        [
            each.system.name,
            short(each.system.chips),
            f"{100 * each.goodput:.1f}",
            f"{100 * each.uptime:.2f}",
            f"{100 * each.spread / 2:.2f}" if len(each.goodput_by_seed) > 1 else "",
            f"{each.interruptions_per_hour:.1f}",
            *([f"{each.participants:.2f}", f"{100 * each.in_time:.1f}"] if each.system.kind == "decoupled" else "--"),
        ]
        for each in outcomes
    ]
    headings = ["system", "chips", "goodput %", "uptime %", "seeds +-", "failures/h", "participants", "in time %"]
    return "\n".join([drawn(headings, rows), times_text(failures)])


def table_json(outcomes: Sequence[GoodputOutcome], failures: FailureModel) -> dict[str, Any]:
    return {"cells": [outcome_json(each) for each in outcomes], **failure_model_json(failures)}


def outcome_json(outcome: GoodputOutcome) -> dict[str, Any]:
    """Return an outcome as JSON, with fractions as percentages."""
    return {
        "system": outcome.system.name,
        "chips": outcome.system.chips,
        "learners": outcome.system.learners,
        "goodput": round(100 * outcome.goodput, 3),
        "uptime": round(100 * outcome.uptime, 4),
        "spread": round(100 * outcome.spread, 3),
        "goodput_by_seed": [round(100 * each, 3) for each in outcome.goodput_by_seed],
        "interruptions_per_hour": round(outcome.interruptions_per_hour, 3),
        "participants": round(outcome.participants, 3),
        "in_time": round(100 * outcome.in_time, 3),
    }


def failure_model_json(failures: FailureModel) -> dict[str, Any]:
    return {"world": asdict(failures) | {"seeds": list(failures.seeds)}, "version": __version__}


def bandwidth_text(cases: Sequence[BandwidthCase], pairs: Sequence[tuple[Bandwidth, BandwidthNeeds]]) -> str:
    first = cases[0]
    rows = [[short(case.params), *_needs_row(needs(case))] for case in cases]
    comparison = [
        [
            pair.told,
            f"{short(pair.params)}, {pair.codec}",
            _comparison_text(ours.data_parallel, pair.data_parallel_gbit),
            _comparison_text(ours.decoupled, pair.decoupled_gbit),
        ]
        for pair, ours in pairs
    ]
    return "\n".join(
        [
            f"Gbit/s each way at a site: {first.sites} sites, {first.step_s:g} s a step, H = {first.interval_steps}, "
            f"{first.codec}, utilisation {first.utilisation:.0%}",
            drawn(["parameters", "data-parallel", "decoupled", "ratio", "syncer, all learners"], rows),
            "",
            f"ours / published ({SOURCE}) / difference; model and codec are assumed, as the source does not give them",
            drawn(["published for", "read as", "data-parallel", "decoupled"], comparison),
        ]
    )


def _needs_row(need: BandwidthNeeds) -> list[str]:
    return [f"{need.data_parallel:.3g}", f"{need.decoupled:.3g}", f"{need.ratio:.0f}", f"{need.syncer:.3g}"]


def _comparison_text(ours: float, published: float) -> str:
    return f"{ours:.3g} / {published:g} / {ours / published - 1:+.0%}"


def bandwidth_json(cases: Sequence[BandwidthCase], pairs: Sequence[tuple[Bandwidth, BandwidthNeeds]]) -> dict[str, Any]:
    return {
        "lines": [asdict(case) | asdict(needs(case)) for case in cases],
        "published": [
            asdict(pair)
            | {
                "ours_data_parallel_gbit": round(ours.data_parallel, 4),
                "ours_decoupled_gbit": round(ours.decoupled, 4),
                "difference_data_parallel": round(ours.data_parallel / pair.data_parallel_gbit - 1, 4),
                "difference_decoupled": round(ours.decoupled / pair.decoupled_gbit - 1, 4),
            }
            for pair, ours in pairs
        ],
        "source": SOURCE,
        "version": __version__,
    }


def short(number: float) -> str:
    for scale, letter in ((1e9, "B"), (1e6, "M"), (1e3, "k")):
        if number >= scale:
            return f"{number / scale:g}{letter}"
    return f"{number:g}"
