"""Convert a model's folder with llama.cpp's programs. Each runs in a process of its own."""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable, Sequence
from pathlib import Path

from geo_diloco import system
from geo_diloco.common.observability import printable
from geo_diloco.errors import ConfigError, ModelError
from geo_diloco.models.gguf import program
from geo_diloco.models.gguf.fetch import SCRIPT, fetch_converter

GGUF_FILE = "model.gguf"
DEFAULT_TYPE = "q8_0"
CONVERTER_TYPES = (DEFAULT_TYPE, "f16", "bf16", "f32")
QUANTIZER_TYPES = ("q6_k", "q5_k_m", "q4_k_m", "q4_0", "q3_k_m")
QUANTIZER = "llama-quantize"
PROGRAM = program.__name__
_PROBLEMS = {
    program.UNKNOWN_ARCHITECTURE: "llama.cpp's converter does not know this model's architecture",
    program.UNKNOWN_TOKENIZER: "llama.cpp's converter can't read this model's tokenizer",
}
_NORMALISES_EXPERTS = {"qwen3_moe": True, "qwen3_next": True, "lfm2_moe": True, "qwen2_moe": False, "olmoe": False}
"""The families for which llama.cpp has a fixed value in place of the config's `norm_topk_prob`."""


def why_unfaithful(folder: Path) -> str:
    """Say why llama.cpp would compute another model than the one whose config is in the folder, if it would."""
    stored = json.loads((folder / "config.json").read_bytes())
    family = stored.get("model_type")
    if family not in _NORMALISES_EXPERTS:
        return ""
    from transformers import CONFIG_MAPPING

    normalises = bool(stored.get("norm_topk_prob", CONFIG_MAPPING[family]().norm_topk_prob))
    if normalises == _NORMALISES_EXPERTS[family]:
        return ""
    return f"llama.cpp ignores norm_topk_prob = {json.dumps(normalises)} in a {family} model, and gives other answers"


class GgufConverter:
    """Creating one checks the type, and fetches llama.cpp's script into `home` if need be. Raises ConfigError."""

    def __init__(self, weight_type: str, home: Path, say: Callable[[str], None]) -> None:
        self.weight_type = weight_type.lower()
        _check_type(self.weight_type)
        fetch_converter(home, say)
        self._command = [sys.executable, "-P", "-m", PROGRAM, str(home / SCRIPT)]

    def check(self, scratch: Path) -> None:
        """Convert the config and the tokenizer in a scratch folder, which needs no weights. Raises ModelError."""
        if why := why_unfaithful(scratch):
            raise ModelError(why)
        _run([*self._command, scratch, "--vocab-only", "--outfile", scratch / GGUF_FILE])

    def convert(self, folder: Path) -> None:
        """Add `GGUF_FILE` to a full model's folder, or leave that as it was. Raises ModelError or OSError."""
        folder = folder.absolute()
        with tempfile.TemporaryDirectory(prefix=".gguf-", dir=folder) as scratch:
            draft = Path(scratch, GGUF_FILE)
            if self.weight_type in CONVERTER_TYPES:
                _run([*self._command, folder, "--outtype", self.weight_type, "--outfile", draft])
            else:
                unquantized = draft.with_stem("unquantized")
                _run([*self._command, folder, "--outtype", "auto", "--outfile", unquantized])
                _run([QUANTIZER, unquantized, draft, self.weight_type])
            system.rename(draft, folder / GGUF_FILE)


def _check_type(weight_type: str) -> None:
    known = CONVERTER_TYPES + QUANTIZER_TYPES
    if weight_type not in known:
        raise ConfigError(f"--gguf {printable(weight_type[:40])}: no such type", remedy=f"use {', '.join(known)}")
    if weight_type in QUANTIZER_TYPES and shutil.which(QUANTIZER) is None:
        raise ConfigError(
            f"--gguf {weight_type} needs {QUANTIZER}, which is not on the PATH",
            remedy=f"install llama.cpp, or use --gguf {DEFAULT_TYPE}",
        )


def _run(command: Sequence[str | Path]) -> None:
    result = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, check=False)
    if result.returncode < 0:
        raise ModelError(f"the conversion was ended by signal {-result.returncode}, perhaps for lack of memory")
    if result.returncode:
        problem = _PROBLEMS.get(result.returncode, "llama.cpp could not convert this model")
        last_line = result.stderr.decode(errors="replace").strip().rpartition("\n")[2]
        raise ModelError(f"{problem} ({printable(last_line[:300])})")
