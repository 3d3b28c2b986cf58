"""Released examples import from this path."""

from geo_diloco.planning.recipes.presets import ModelName, preset_manifest

__all__ = ["ModelName", "preset_manifest"]
