"""Run a script with a fixed folder, paced to leave the processor to other learners: RUN_DIR SCRIPT INVITE."""

import runpy
import sys
from functools import partial

import geo_diloco

if __name__ == "__main__":
    geo_diloco.join = partial(geo_diloco.join, run_dir=sys.argv[1], device="cpu", threads=1, pace_ms=300)
    del sys.argv[:2]
    runpy.run_path(sys.argv[0], run_name="__main__")
