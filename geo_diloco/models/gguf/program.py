"""Run llama.cpp's converter, whose path is the first argument, and tell by the exit status what it could not read."""

from __future__ import annotations

import json
import os
import runpy
import sys
import traceback
from importlib import import_module
from typing import Any

UNKNOWN_ARCHITECTURE = 3
UNKNOWN_TOKENIZER = 4


def main() -> int:
    os.environ["HF_HUB_OFFLINE"] = "1"
    os.environ.pop("NO_LOCAL_GGUF", None)
    _forbid_remote_code()
    del sys.argv[0]
    sys.path.insert(0, os.path.dirname(sys.argv[0]))
    try:
        _recognise_own_tokenizers()
        runpy.run_path(sys.argv[0], run_name="__main__")
    except SystemExit as error:
        if isinstance(error.__context__, NotImplementedError):
            return UNKNOWN_ARCHITECTURE
        raise
    except Exception as error:
        frames = traceback.extract_tb(error.__traceback__)
        reason = " ".join(str(error).split()) or frames[-1].line
        print(f"\n{type(error).__name__}: {reason}", file=sys.stderr)
        return UNKNOWN_TOKENIZER if any(each.name == "set_vocab" for each in frames) else 1
    return 0


def _recognise_own_tokenizers() -> None:
    """The converter knows only published tokenizers, by a digest. One from `init --size` splits text as Qwen's does."""
    from transformers import Qwen2Tokenizer

    model = import_module("conversion.base").TextModel
    by_digest = model.get_vocab_base_pre

    def splitter_of(tokenizer: Any) -> Any:
        return json.loads(tokenizer.backend_tokenizer.to_str())["pre_tokenizer"]

    def by_splitter(self: Any, tokenizer: Any) -> Any:
        try:
            return by_digest(self, tokenizer)
        except NotImplementedError:
            if splitter_of(tokenizer) != splitter_of(Qwen2Tokenizer()):
                raise
            return "qwen2"

    model.get_vocab_base_pre = by_splitter


def _forbid_remote_code() -> None:
    """For some families, the converter would run code that the tokenizer names. A stranger may have founded the run."""
    from transformers import AutoTokenizer

    load = AutoTokenizer.from_pretrained

    def load_without_code(*arguments: Any, **options: Any) -> Any:
        return load(*arguments, **options | {"trust_remote_code": False})

    AutoTokenizer.from_pretrained = load_without_code


if __name__ == "__main__":
    sys.exit(main())
