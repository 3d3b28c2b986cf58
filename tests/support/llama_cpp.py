"""Give tests llama.cpp's converter. As a program, this module is that converter, and accepts the tests' tokenizers."""

import os
import shutil
import sys

import pytest

from geo_diloco.models.gguf import fetch, program

CONVERTER_VARIABLE = "TEST_LLAMA_CPP"
"""Names the folder into which `.ci/tools` has fetched the converter."""


def provide_converter(state_home):
    if CONVERTER_VARIABLE not in os.environ or not shutil.which("llama-simple"):
        pytest.skip("needs llama.cpp, which .ci/tools installs")
    link = state_home / "geo_diloco" / fetch.FOLDER
    link.parent.mkdir(parents=True, exist_ok=True)
    link.symlink_to(os.environ[CONVERTER_VARIABLE])


if __name__ == "__main__":
    sys.path.insert(0, os.path.dirname(sys.argv[1]))
    from conversion.base import TextModel

    # The converter recognises published tokenizers by a digest. The tests' own split text as GPT-2's does.
    TextModel.get_vocab_base_pre = lambda *_: "gpt-2"
    sys.exit(program.main())
