"""Tell whether this machine can use the DHT. Without it, peers use the directory over HTTP."""

from __future__ import annotations

import importlib.util
import sys

from geo_diloco.errors import DirectoryError

REQUIREMENT = "hivemind==1.1.12"
IS_SUPPORTED = sys.platform != "win32"


def has_dht() -> bool:
    """Return whether hivemind is installed, without importing it. A broken install counts, so that it is reported."""
    spec = importlib.util.find_spec("hivemind") if IS_SUPPORTED else None
    return spec is not None and spec.origin is not None  # any folder of that name has a spec, without an origin


def absence_text() -> str:
    """Say why a machine has no DHT."""
    return "hivemind is not installed" if IS_SUPPORTED else "hivemind does not run on Windows"


def missing_dht_error(what: str, *, alternative: str = "") -> DirectoryError:
    """Build the error that says that `what` needs the DHT, and how to get it."""
    remedy = f"run `pip install {REQUIREMENT}`" if IS_SUPPORTED else "install and run geo-diloco in WSL2"
    if alternative:
        remedy = f"{alternative}, or {remedy}"
    return DirectoryError(f"{what} needs the DHT library, but {absence_text()}", remedy=remedy)


def require_dht(what: str, *, alternative: str = "") -> None:
    """Raise DirectoryError if this machine has no DHT."""
    if not has_dht():
        raise missing_dht_error(what, alternative=alternative)


def require_dht_for_standby() -> None:
    """Raise DirectoryError on Windows, where only a group runs a standby. Elsewhere, HTTP can replace the DHT."""
    if not IS_SUPPORTED:
        raise missing_dht_error("a standby outside a group", alternative="join without --announce and --relay")
