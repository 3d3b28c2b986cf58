"""Hide hivemind, and the packages that only it installs, from child processes."""

import os
from pathlib import Path

HIDDEN = (
    *("hivemind", "google.protobuf", "grpc", "grpc_tools", "uvloop", "scipy", "msgpack", "sortedcontainers"),
    *("prefetch_generator", "configargparse", "multihash", "varint", "base58", "netaddr", "cid"),
    "sklearn",  # a test dependency that needs scipy, and that transformers imports if it is there
)


def launcher_without_hivemind(folder: Path) -> tuple[str, ...]:
    """Return a command prefix for a machine without hivemind, whose state is in `folder`."""
    folder.mkdir(exist_ok=True)
    (folder / "sitecustomize.py").write_text(f"import sys\nsys.modules.update(dict.fromkeys({HIDDEN!r}))\n")
    path = os.pathsep.join(filter(None, (str(folder), os.environ.get("PYTHONPATH"))))
    return "env", f"PYTHONPATH={path}", f"XDG_STATE_HOME={folder}"
