"""Open the user's tokenizer, save it as assets, and load it from assets that a stranger wrote."""

from __future__ import annotations

import copy
import hashlib
import json
import math
import os
from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import lru_cache
from pathlib import Path
from typing import Any

from geo_diloco.common.model_names import is_hub_name
from geo_diloco.common.observability import one_line
from geo_diloco.errors import DataError

TOKEN_ID_MAX = 1 << 22
OPTION_MAX = 1 << 18
GROWTH_MAX = 256
_PROBE = "The tide turned at 10:45, didn't it?\n\n    café = 数据  # end"
_FILES = ("tokenizer*", "vocab.*", "*.model", "tekken.json")
_SPECIAL_TOKENS = ("bos_token", "eos_token", "unk_token", "sep_token", "pad_token", "cls_token", "mask_token")


def has_tokenizer(folder: Path) -> bool:
    return any(path.is_file() for pattern in _FILES for path in folder.glob(pattern))


def open_tokenizer(name: str, revision: str | None = None) -> Any:
    """Load a tokenizer by hub name or folder. Only for names that this machine's user chose or allowed."""
    label, source = f"data.tokenizer = {name!r}", os.path.expanduser(name)
    if not is_hub_name(name) and not os.path.isdir(source):
        raise DataError(f"{label}: neither 'bytes' nor a folder with a tokenizer, nor a hub name")
    from transformers import AutoTokenizer

    try:
        tokenizer = AutoTokenizer.from_pretrained(source, revision=revision, trust_remote_code=False)
    except Exception as error:  # a damaged folder can raise anything
        raise DataError(f"{label}: no tokenizer can be loaded from it: {one_line(error)}") from error
    # Given only a model's config, transformers builds a tokenizer without a vocabulary.
    if len(tokenizer) <= len(tokenizer.all_special_tokens) + 1 and not has_tokenizer(Path(source)):
        raise DataError(f"{label}: no tokenizer can be loaded from it: it has no vocabulary; name another")
    return tokenizer


def adds_bos(tokenizer: Any) -> bool:
    """Whether the tokenizer begins a text with its BOS token by default."""
    added = list(tokenizer("", verbose=False)["input_ids"])
    is_only_eos = added == [tokenizer.eos_token_id] and tokenizer("a")["input_ids"][0] != tokenizer.eos_token_id
    return tokenizer.bos_token_id is not None and added[:1] == [tokenizer.bos_token_id] and not is_only_eos


def copy_that_removes(tokenizer: Any, character: str) -> Any:
    """Return a fast tokenizer that removes the character from a text, once it has found the special tokens in it."""
    from tokenizers import normalizers

    tokenizer = copy.deepcopy(tokenizer)
    backend = tokenizer.backend_tokenizer
    own = [] if backend.normalizer is None else [backend.normalizer]
    backend.normalizer = normalizers.Sequence([normalizers.Replace(character, ""), *own])
    return tokenizer


def save_tokenizer(tokenizer: Any, folder: Path) -> None:
    """Save the tokenizer and check that `load_tokenizer` gives the same tokens."""
    tokenizer.save_pretrained(str(folder))
    loaded = load_tokenizer(folder)
    if (_encode_probe(loaded), loaded.eos_token_id) != (_encode_probe(tokenizer), tokenizer.eos_token_id):
        raise DataError(
            f"data.tokenizer: this {type(tokenizer).__name__} gives other tokens after it is saved and loaded; name "
            "a tokenizer that is fully described by its tokenizer.json"
        )


def load_tokenizer(folder: Path) -> Any:
    """Load a tokenizer that `save_tokenizer` wrote, for encoding. Runs no code and reads nothing outside `folder`.

    `from_pretrained` is avoided: it passes `tokenizer_config.json` to a constructor, whose arguments can name files.
    Callers share the result, and must not change it.
    """
    try:
        config = json.loads((folder / "tokenizer_config.json").read_text("utf-8"))
        special = {key: config[key] for key in _SPECIAL_TOKENS if isinstance(config.get(key), str)}
        if not (folder / "tokenizer.json").is_file():
            return _load_python_tokenizer(folder, config, special)
        path = folder / "tokenizer.json"
        definition = _TokenizerFile(hashlib.sha256(path.read_bytes()).digest(), path)
        return _load_fast(definition, split_special_tokens=config.get("split_special_tokens") is True, **special)
    except Exception as error:
        raise DataError(f"{folder}: no tokenizer can be loaded from it: {one_line(error)}") from error


@dataclass(frozen=True)
class _TokenizerFile:
    digest: bytes
    path: Path = field(compare=False)


@lru_cache(maxsize=1)
def _load_fast(definition: _TokenizerFile, **options: str | bool) -> Any:
    from transformers import PreTrainedTokenizerFast

    _check_bounds(json.loads(definition.path.read_bytes()))
    tokenizer = PreTrainedTokenizerFast(tokenizer_file=str(definition.path), **options)
    tokenizer("", add_special_tokens=False)  # turns stored padding and truncation off, before threads share it
    return tokenizer


def _check_bounds(definition: Mapping[str, Any]) -> None:
    """Refuse a small `tokenizer.json` that would take much memory. A failed allocation in Rust aborts the process."""
    vocabulary = definition["model"].get("vocab")
    if isinstance(vocabulary, dict) and max(vocabulary.values(), default=0) > TOKEN_ID_MAX:
        raise ValueError(f"a token id exceeds {TOKEN_ID_MAX:,}")
    if _growth([definition.get("normalizer"), definition.get("pre_tokenizer")]) > GROWTH_MAX:
        raise ValueError(f"it can make a text over {GROWTH_MAX} times as long")


def _growth(step: Any) -> float:
    """Estimate the factor by which normalizers and pre-tokenizers can lengthen a text."""
    if isinstance(step, list):
        return math.prod(map(_growth, step))
    if not isinstance(step, dict):
        return 1.0
    if "content" in step:  # a regular expression can also match between characters
        added, removed = len(step["content"]), len(step["pattern"].get("String", ""))
        return max(1.0, added / removed) if removed else 1.0 + added
    own = 2.0 if step.get("type") in ("ByteLevel", "Precompiled") else 1.0 + len(step.get("prepend", ""))
    return own * _growth(list(step.values()))


def _load_python_tokenizer(folder: Path, config: Mapping[str, Any], special: Mapping[str, str]) -> Any:
    """Build one of transformers' classes without a `tokenizer.json`, from numeric options and fixed file names."""
    import transformers

    kind = getattr(transformers, config["tokenizer_class"])
    if not issubclass(kind, transformers.PreTrainedTokenizer):
        raise FileNotFoundError("tokenizer.json is missing")
    options: dict[str, Any] = {key: value for key, value in config.items() if isinstance(value, int | float)}
    options.pop("trust_remote_code", None)
    for key, value in options.items():
        if "max_len" not in key and abs(value) > OPTION_MAX:  # `extra_ids`, for one, creates that many tokens
            raise ValueError(f"{key!r} exceeds {OPTION_MAX:,}")
    for key, name in kind.vocab_files_names.items():
        options[key] = str(folder / name) if (folder / name).is_file() else None
    added = {int(i): transformers.AddedToken(**token) for i, token in config.get("added_tokens_decoder", {}).items()}
    return kind(**options, **special, added_tokens_decoder=added)


def _encode_probe(tokenizer: Any) -> list[int]:
    try:
        return list(tokenizer(_PROBE, add_special_tokens=False, verbose=False)["input_ids"])
    except Exception:  # a closed vocabulary, such as DNA's, raises a bare Exception for other text
        return list(tokenizer(" ".join(sorted(tokenizer.get_vocab())[:32]), add_special_tokens=False)["input_ids"])
