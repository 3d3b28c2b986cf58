"""What a process prints after its last line."""

import subprocess
import sys
from importlib.util import find_spec

import pytest

SCRIPT = """
import atexit, sys
atexit.register(print, "a later handler", file=sys.stderr)
import geo_diloco.node, triton
"""


@pytest.mark.skipif(find_spec("triton") is None, reason="this build of torch has no Triton")
def test_triton_reports_no_leaks_and_python_can_still_print():
    done = subprocess.run([sys.executable, "-c", SCRIPT], capture_output=True, text=True, check=True)
    assert done.stderr == "a later handler\n"
