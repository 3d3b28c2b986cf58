"""The commands with which a benchmark starts its child processes, from any working directory."""

import os
import sys
from pathlib import Path

_PATH = os.pathsep.join(filter(None, (str(Path(__file__).resolve().parents[2]), os.environ.get("PYTHONPATH"))))
PYTHON_MODULE = ("env", f"PYTHONPATH={_PATH}", sys.executable, "-P", "-m")
PROGRAM = (*PYTHON_MODULE, "benchmarks.parts")
