"""Write a manifest as a file that `start` reads."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from pathlib import PureWindowsPath
from typing import Any

import tomli_w

from geo_diloco.common.model_names import is_hub_name
from geo_diloco.config.manifests import SET_BY_START
from geo_diloco.manifest import DataSpec, RunManifest, stored_form

_FILES = ("source", "test_source", "choices")
_MODELS = ("tokenizer", "pretrained", "adapter", "template", "_name_or_path")
"""These may also be public names, which are kept."""
_OF_THE_DATA = ("rows", "keep_rows", "exclude", "prompts")


def toml_from_manifest(manifest: RunManifest) -> str:
    """Serialise a manifest without unset values and the fields that the founder fills in."""
    return tomli_w.dumps(_values(manifest))


def publishable_toml(manifest: RunManifest, *, is_open: bool) -> str:
    """Like `toml_from_manifest`, for a founded run and for strangers.

    An open run's local paths are reduced to their last part. Otherwise, no key names or quotes the data.
    """
    model = manifest.model
    config = None if model.pretrained else model.config
    model = replace(model, config=config, stored_vocab_size=None, stored_format=None)
    data = replace(manifest.data, leased_shares=DataSpec.leased_shares)

    def cleaned(value: Any, key: str = "") -> Any:
        if isinstance(value, Mapping):
            return {name: cleaned(item, name) for name, item in value.items() if is_open or name not in _OF_THE_DATA}
        if isinstance(value, list):
            return [cleaned(item, key) for item in value]
        is_file = key in _FILES and value != "stdlib"
        if not (isinstance(value, str) and (is_file or (key in _MODELS and not is_hub_name(value)))):
            return value
        if not is_open:
            return "PATH"
        return value if "://" in value else PureWindowsPath(value).name  # it knows both systems' separators

    return tomli_w.dumps(cleaned(_values(replace(manifest, model=model, data=data))))


def _values(manifest: RunManifest) -> Any:
    values = {key: value for key, value in stored_form(manifest).items() if key not in SET_BY_START}
    values["codec"] = {key: values.pop(f"codec_{key}") for key in ("up", "up_choices", "down")}
    for leg, codec in (("up", manifest.codec_up), ("down", manifest.codec_down)):
        if codec.name == "sparse":  # the stored form omits a density that need not be the file's default
            values["codec"][leg]["density"] = codec.density
    return _without_none(values)


def _without_none(value: Any) -> Any:
    """Drop None values recursively, because TOML has no null."""
    if isinstance(value, Mapping):
        return {str(key): _without_none(item) for key, item in value.items() if item is not None}
    return [_without_none(item) for item in value] if isinstance(value, list | tuple) else value
