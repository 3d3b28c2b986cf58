"""Present a script run's initial model as a folder for `from_pretrained`.

TRL loads the tokenizer and the reference model from a model's `name_or_path`. This folder is made from the run's
assets, so it is the same on every peer. A stranger may have written those, so settings that name code or files are
left out. In a LoRA run it holds the base.
"""

from __future__ import annotations

import copy
import json
import re
import shutil
import tempfile
from pathlib import Path
from typing import Any

import torch
from safetensors import SafetensorError

from geo_diloco import system
from geo_diloco.common.observability import one_line
from geo_diloco.devices.memory import is_out_of_memory
from geo_diloco.errors import ModelError
from geo_diloco.models.base_files import copy_tokenizer_files, without_code
from geo_diloco.models.base_weights import BASE_PREFIX, drop_loader_options, link_or_copy
from geo_diloco.models.hub import LOAD_OPTIONS, no_progress_bar
from geo_diloco.models.tensor_files import tensors_in_files

GENERATION_CONFIG = "model/generation_config.json"
_FOLDER = ".initial"
_TOKENIZER_OPTIONS = ("tokenizer_config.json", "special_tokens_map.json")
_TEXT_OPTION = re.compile(r".*(token|class|side|template|lang|language|scheme|char)|errors|task")
"""The tokenizer's options whose text is not a path."""
_NAMES_FILES = re.compile(r".*_(files?|path)|init_inputs|audio_tokenizer|sp_model_kwargs")


def initial_folder(config: Any, assets: Path) -> Path:
    """Return the folder, and write it if it is missing or stale. Its weights are hard links. Raises ModelError."""
    folder = assets.absolute() / _FOLDER
    if _is_current(folder, assets):
        return folder
    try:
        with tempfile.TemporaryDirectory(prefix=f"{_FOLDER}-", dir=assets) as scratch:
            draft = Path(scratch, "new")
            draft.mkdir()
            _write_tokenizer(assets, draft)
            _write_model(config, assets, draft)
            if folder.exists() and not _is_current(folder, assets):
                system.rename(folder, Path(scratch, "old"))
            system.rename(draft, folder)
    except (OSError, ValueError, TypeError, RecursionError, SafetensorError) as error:
        if not _is_current(folder, assets):  # else another rank was first
            raise ModelError(
                f"the run's initial model can't be written to {folder} ({one_line(error)})",
                remedy="check that the disk has space, and otherwise tell the run's owner",
            ) from error
    return folder


def load_initial(kind: Any, folder: Path, dtype: torch.dtype = torch.float32) -> Any:
    """Load the folder as a model of the class `kind`. Raises ModelError if any weight would be random."""
    try:
        with no_progress_bar(quiet=True), torch.random.fork_rng(devices=[]):
            model, report = kind.from_pretrained(
                str(folder), dtype=dtype, local_files_only=True, output_loading_info=True, **LOAD_OPTIONS
            )
        if report["missing_keys"]:
            raise KeyError(min(report["missing_keys"]))
    except Exception as error:  # another peer chose these files
        if is_out_of_memory(error):
            raise
        raise ModelError(
            f"the run's initial model can't be loaded ({one_line(error)})",
            remedy=f"install the founder's version of transformers, and remove {folder}",
        ) from error
    return model


def _links(assets: Path) -> dict[Path, str]:
    """Name each weights file as a shard, because transformers ignores the index beside a `model.safetensors`."""
    paths = sorted((assets / BASE_PREFIX).glob("*.safetensors"))
    return {path: f"model-{number:05}.safetensors" for number, path in enumerate(paths)}


def _is_current(folder: Path, assets: Path) -> bool:
    """Return whether the folder has all weights, and none of them has been repaired in the assets since."""
    pairs = [(path, folder / name) for path, name in _links(assets).items()]
    return bool(pairs) and all(link.exists() and link.stat().st_mtime >= path.stat().st_mtime for path, link in pairs)


def _write_model(config: Any, assets: Path, folder: Path) -> None:
    links = _links(assets)
    for path, name in links.items():
        link_or_copy(path, folder / name)
    index = {
        "metadata": {},
        "weight_map": {key: name for path, name in links.items() for key in tensors_in_files([path])},
    }
    (folder / "model.safetensors.index.json").write_text(json.dumps(index), "utf-8")
    config = copy.deepcopy(config)
    drop_loader_options(config)
    vars(config).pop("configuration_files", None)
    config.to_json_file(folder / "config.json")
    if (assets / GENERATION_CONFIG).exists():
        shutil.copyfile(assets / GENERATION_CONFIG, folder / "generation_config.json")


def _write_tokenizer(assets: Path, folder: Path) -> None:
    saved = [path.relative_to(assets).as_posix() for path in assets.glob("tokenizer/**/*") if path.is_file()]
    copy_tokenizer_files(saved, assets, folder)
    for path in (*folder.rglob("*config.json"), *folder.rglob("special_tokens_map.json")):
        options = without_code(dict(json.loads(path.read_text("utf-8-sig"))))
        for key, value in list(options.items()):
            may_be_path = path.name in _TOKENIZER_OPTIONS and isinstance(value, str) and not _TEXT_OPTION.fullmatch(key)
            if may_be_path or _NAMES_FILES.fullmatch(key):
                del options[key]
        path.write_text(json.dumps(options), "utf-8")
