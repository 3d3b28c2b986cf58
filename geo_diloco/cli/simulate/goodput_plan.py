"""Write a sampled fault plan for `simulate train --faults` (`simulate goodput --write-plan`)."""

from __future__ import annotations

import json
from dataclasses import asdict
from pathlib import Path

from geo_diloco.cli.options import answer
from geo_diloco.config import fault_plan_text
from geo_diloco.config.faults import SLICES_MAX
from geo_diloco.errors import ConfigError
from geo_diloco.runtime.storage.disk import atomic_write
from geo_diloco.sim.goodput.model import FailureModel, System
from geo_diloco.sim.goodput.plans import draw_plan, goodput_by_plan

FAULTS_MAX = 10_000
"""Limit on a plan's faults, or about what fits into the largest file that `--faults` reads."""


def write_plan(
    path: Path, systems: list[System], failures: FailureModel, *, scale: float, seconds: float, as_json: bool
) -> None:
    """Draw a fault plan and write it to `path`.

    Raises ConfigError unless there is exactly one Decoupled system, the plan is usable and the file can be written.
    """
    decoupled = [system for system in systems if system.kind == "decoupled"]
    if len(decoupled) != 1:
        raise ConfigError(
            f"--write-plan {path}: a fault plan describes one system; give one number each for --chips and --learners, "
            "such as 1.2M and 8"
        )
    if failures.step_spread or failures.times.lost_s:
        raise ConfigError(f"--write-plan {path}: a plan holds failures only; leave out --step-spread and --lost-s")
    system = decoupled[0]
    expected = system.learners * system.group(failures).rate * scale * seconds
    if not 1 <= expected <= FAULTS_MAX:
        raise ConfigError(
            f"--write-plan {path}: about {expected:.3g} failures are expected in {seconds:g} s, but a fault plan needs "
            f"1 to {FAULTS_MAX}; give {'fewer' if expected > 1 else 'more'} --plan-seconds, or another --plan-scale"
        )
    _check_plan(path, system, failures, scale=scale, seconds=seconds)
    plan = draw_plan(system, failures, seconds=seconds, scale=scale)
    if not plan.faults:
        raise ConfigError(
            f"--write-plan {path}: no failure in {seconds:g} s; give more --plan-seconds, or another --seed"
        )
    shares = goodput_by_plan(plan, system.learners, seconds=seconds)
    goodput_text = ", ".join(f"{name} {share:.1%}" for name, share in shares.items())
    comment = [
        f"{system.chips:,} chips, {system.learners} learners of {plan.slices} slices, an interruption of a chip every "
        f"{failures.mtbi_s / 86400:g} days, seed {failures.seeds[0]}",
        f"(geo-diloco simulate goodput --write-plan). {scale:g} s of the chips are 1 s here, of whatever kind.",
        f"goodput by this plan: {goodput_text}",
    ]
    try:
        _write(path, fault_plan_text(plan, comment).encode())
    except OSError as exc:
        raise ConfigError(f"--write-plan {path}: {exc.strerror or exc}; choose another file") from exc
    summary = {"plan": str(path), "faults": len(plan.faults), "seconds": seconds, "scale": scale, "goodput": shares}
    text = f"{path}: {len(plan.faults)} failures in {seconds:g} s, sped up {scale:g} times; goodput: {goodput_text}"
    answer(json.dumps(summary | {"system": asdict(system)}) if as_json else text)


def _check_plan(path: Path, system: System, failures: FailureModel, *, scale: float, seconds: float) -> None:
    """Raise ConfigError if `simulate train --faults` would reject the plan."""
    slices = system.group(failures).slices
    if slices > SLICES_MAX:
        raise ConfigError(
            f"--write-plan {path}: each learner would have {slices:,} slices (groups of chips that fail together), but "
            f"a fault plan allows at most {SLICES_MAX:,}; give larger --slice-chips"
        )
    for name in ("downscale_s", "upscale_s", "return_s"):
        value = getattr(failures.times, name)
        if value > seconds * scale:
            raise ConfigError(
                f"--write-plan {path}: --{name.replace('_', '-')} {value:g} becomes {value / scale:g} s after scaling, "
                f"which is longer than the plan's {seconds:g} s; give more --plan-seconds, or a larger --plan-scale"
            )


def _write(path: Path, data: bytes) -> None:
    """Write a regular file atomically. Write links, pipes and devices directly, because they cannot be replaced."""
    if path.is_symlink() or (path.exists() and not path.is_file()):
        path.write_bytes(data)
    else:
        atomic_write(path, data)
