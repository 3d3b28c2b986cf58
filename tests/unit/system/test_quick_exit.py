"""What a process prints after its last line."""

import subprocess
import sys

import pytest

SCRIPT = """
import atexit, sys
atexit.register(print, "a later handler", file=sys.stderr)
import geo_diloco.node, triton
"""


@pytest.mark.skipif(sys.platform != "linux", reason="torch brings Triton only on Linux")
def test_triton_reports_no_leaks_and_python_can_still_print():
    done = subprocess.run([sys.executable, "-c", SCRIPT], capture_output=True, text=True, check=True)
    assert done.stderr == "a later handler\n"
