"""Convert an export with llama.cpp's script, and let llama.cpp answer. As a program, this module is that script."""

import os
import runpy
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

CONVERTER_VARIABLE = "TEST_LLAMA_CPP"
"""Names a folder with llama.cpp's Python files and sentencepiece. `.ci/tools` sets it."""


def answer(run, folder, prompt, count):
    """Return llama.cpp's greedy continuation of `prompt` by the model in `folder`."""
    if CONVERTER_VARIABLE not in os.environ or not shutil.which("llama-simple"):
        pytest.skip("needs llama.cpp, which .ci/tools installs")
    file = run.root / "model.gguf"
    run.begin("convert", folder, "--outfile", file, "--outtype", "f32", module=sys.modules[__name__])
    run.expect_end("convert")
    command = ["llama-simple", "-m", file, "-n", str(count), prompt]  # the other programs' log can lose its last words
    result = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stderr[-3000:]
    _, has_prompt, continuation = result.stdout.partition(prompt)
    assert has_prompt, result.stdout
    return continuation


def main():
    folder = Path(os.environ[CONVERTER_VARIABLE])
    sys.path[:0] = [str(folder), str(folder / "gguf-py")]
    from conversion.base import TextModel

    # The script recognises published tokenizers by a digest. The journeys' own split text as GPT-2's does.
    TextModel.get_vocab_base_pre = lambda *_: "gpt-2"
    runpy.run_path(str(folder / "convert_hf_to_gguf.py"), run_name="__main__")


if __name__ == "__main__":
    main()
