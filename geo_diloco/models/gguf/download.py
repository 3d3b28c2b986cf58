"""A program that runs `pip download` until pip has a source archive, and then prints the path of that file.

pip has no option for this: it goes on to install and run the archive's build backend, to learn its metadata. It must
read the archive first, and Python's audit events show that without any use of pip's internals.
"""

from __future__ import annotations

import os
import runpy
import sys
from typing import Any


def _stop_at_archive(event: str, arguments: tuple[Any, ...]) -> None:
    if event != "open":
        return
    path, mode, _ = arguments
    if mode == "r" and str(path).endswith(".tar.gz"):
        sys.stdout.buffer.write(b"\n" + os.fsencode(os.path.abspath(path)))
        sys.stdout.buffer.flush()
        os._exit(0)  # an exception would have pip delete the file


if __name__ == "__main__":
    sys.addaudithook(_stop_at_archive)
    runpy.run_module("pip", run_name="__main__", alter_sys=True)
