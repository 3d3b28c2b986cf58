"""Export with `--gguf`, and let llama.cpp answer. As a program, this module is the command line."""

import os
import subprocess

from geo_diloco.models.gguf import converter
from tests.journeys import command
from tests.support import llama_cpp
from tests.support.forks import FORK_CHILDREN, REPOSITORY


def export(run, *arguments):
    state = run.root / "state"
    llama_cpp.provide_converter(state)
    environment = os.environ | {"XDG_STATE_HOME": str(state), "PYTHONPATH": str(REPOSITORY)}
    program = run.python, FORK_CHILDREN, "-P", "-m", __name__
    run.launch("export", *program, "export", *arguments, "--gguf", "f32", environment=environment, cwd=run.root)
    run.expect_end("export")


def answer(folder, prompt, count):
    """Return llama.cpp's greedy continuation of `prompt` by the model in `folder`."""
    file = folder / converter.GGUF_FILE
    words = ["llama-simple", "-m", file, "-n", str(count), prompt]  # the other programs' log can lose its last words
    result = subprocess.run(words, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stderr[-3000:]
    _, has_prompt, continuation = result.stdout.partition(prompt)
    assert has_prompt, result.stdout
    return continuation


if __name__ == "__main__":
    converter.PROGRAM = llama_cpp.__name__
    command.main()
