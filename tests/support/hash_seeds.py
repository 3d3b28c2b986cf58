"""Repeat a computation under another hash seed, which changes the order of sets."""

import os
import subprocess
import sys


def printed_under_another_hash_seed(code, *arguments):
    seed = "2" if os.environ.get("PYTHONHASHSEED") == "1" else "1"  # ours is random unless set
    environment = os.environ | {"PYTHONHASHSEED": seed, "PYTHONPATH": os.pathsep.join(sys.path)}
    return subprocess.check_output([sys.executable, "-c", code, *arguments], env=environment, text=True).strip()
