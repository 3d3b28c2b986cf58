"""Spell out an arm's settings, so that stored results stay valid when a default changes.

A result's key includes its arm. The key always names the settings that the study searches, even where the arm leaves
them at the default.
"""

from __future__ import annotations

from geo_diloco.planning.recipes.presets import preset_manifest

_DEMO = preset_manifest("dense")
DEFAULTS: dict[str, str] = {
    "H": f"{_DEMO.sync.interval_steps:g}",
    "eta": f"{_DEMO.outer.eta:g}",
    "mu": f"{_DEMO.outer.mu:g}",
    "kappa": f"{_DEMO.sync.kappa:g}",
    "final_share": f"{_DEMO.inner.final_share:g}",
}
_OF_KIND: dict[str, tuple[str, ...]] = {"decoupled": ("H", "eta", "mu", "kappa"), "diloco": ("H", "eta", "mu")}
"""Data-parallel training has none of them."""


def split_arm(arm: str) -> tuple[str, dict[str, str], dict[str, str]]:
    """Split an arm into its kind, the searched settings with defaults filled in, and its other settings."""
    kind, _, text = arm.partition(":")
    others = dict(each.split("=", 1) for each in text.split(",") if each)
    names = _OF_KIND.get(kind, ())
    return kind, {name: f"{float(others.pop(name, DEFAULTS[name])):g}" for name in names}, others


def joined(arm: str, common: str) -> str:
    """Append settings to an arm."""
    return f"{arm}{',' if ':' in arm else ':'}{common}" if common else arm


def format_arm(kind: str, *settings: dict[str, str]) -> str:
    said = [f"{name}={value}" for each in settings for name, value in each.items()]
    return f"{kind}:{','.join(said)}" if said else kind


def written_out(arm: str) -> str:
    """Return the arm in a form that does not depend on the defaults."""
    kind, values, others = split_arm(arm)
    others["final_share"] = f"{float(others.get('final_share', DEFAULTS['final_share'])):g}"
    return format_arm(kind, values, dict(sorted(others.items())))
