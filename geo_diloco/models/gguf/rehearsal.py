"""Try the converter, before any training, on the config and the tokenizer that a run's export will have."""

from __future__ import annotations

import tempfile
from dataclasses import replace
from pathlib import Path
from typing import Any

from geo_diloco.errors import ModelError
from geo_diloco.manifest import RunManifest
from geo_diloco.models.base_files import copy_tokenizer_files, store_originals, write_config
from geo_diloco.models.builder import build_skeleton
from geo_diloco.models.gguf.converter import GgufConverter
from geo_diloco.models.pretrained import resolve_manifest, write_tokenizer

_REMEDY = "choose another model, or leave out --gguf"


def rehearse(converter: GgufConverter, manifest: RunManifest) -> None:
    """Raise ModelError if the model of the user's own manifest can't be converted. No weights are read."""
    manifest = resolve_manifest(manifest)
    if manifest.data.tokenizer == "bytes":
        raise ModelError("--gguf needs a tokenizer, and this model reads bytes", remedy=_REMEDY)
    with tempfile.TemporaryDirectory() as scratch:
        folder = Path(scratch, "model")
        _write_without_weights(manifest, Path(scratch, "assets"), folder)
        try:
            converter.check(folder)
        except ModelError as error:
            raise ModelError(f"--gguf: {error.problem}", remedy=_REMEDY) from error


def _write_without_weights(manifest: RunManifest, assets: Path, folder: Path) -> None:
    manifest = write_tokenizer(manifest, assets, lambda text: None)
    store_originals(manifest, assets)
    spec = manifest.model
    model: Any = build_skeleton(replace(spec, lora=None))
    model.config.architectures = [type(model).__name__]
    model.config.save_pretrained(str(folder))
    write_config(spec, assets, folder, dtype="float32", is_whole=spec.lora is not None)
    names = [path.relative_to(assets).as_posix() for path in assets.glob("tokenizer/*")]
    copy_tokenizer_files(names, assets, folder)
