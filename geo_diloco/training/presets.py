"""Forwards to `planning/presets.py`, because released examples import these names from here."""

from geo_diloco.training.planning.presets import ModelName, preset_manifest

__all__ = ["ModelName", "preset_manifest"]
