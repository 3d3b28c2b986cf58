"""Locks of libraries start no resource tracker, which would warn when a peer exits suddenly."""

import subprocess
import sys

import pytest

pytestmark = [pytest.mark.integration, pytest.mark.slow]

SCRIPT = """
import multiprocessing, os
from geo_diloco.runtime.discovery.dht import load_library

load_library()
print(multiprocessing.get_start_method(allow_none=True), flush=True)
os._exit(0)
"""
COMMAND = """
import os, tqdm
from geo_diloco import __main__
from geo_diloco.cli import app

app.main = lambda: (tqdm.tqdm(disable=True), os._exit(0))
__main__.main()
"""


@pytest.mark.parametrize(("program", "output"), [(SCRIPT, "None\n"), (COMMAND, "")], ids=["script", "command"])
def test_a_sudden_exit_is_silent_and_a_script_may_still_choose_its_start_method(tmp_path, program, output):
    (tmp_path / "program.py").write_text(program)
    done = subprocess.run([sys.executable, "-I", tmp_path / "program.py"], capture_output=True, text=True, check=True)
    assert (done.stdout, done.stderr) == (output, "")
