"""Run the checks that load native libraries in a child process, which may crash or hang without ending the report.

The child reads one JSON request. It writes one JSON line before each stage and one for each result.
"""

from __future__ import annotations

import json
import os
import platform
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import asdict
from importlib import import_module
from pathlib import Path

from geo_diloco.config import PeerConfig
from geo_diloco.errors import ArithmeticMismatch
from geo_diloco.runtime.discovery.availability import has_dht
from geo_diloco.tools.doctor.report import CheckResult, finding, finding_from, passed
from geo_diloco.version import __version__

WORKER_TIMEOUTS = 12
"""The child process may take this many times the timeout of a request."""
LIBRARIES = ("numpy", "torch", "safetensors", "zstandard", "pyarrow", "fsspec", "transformers.modeling_utils")
"""The modules to import, dependencies first, so that the first failure names the broken package."""


def check_machine(
    config: PeerConfig, manifest: bytes, folder: Path, *, trains: bool, timeout_s: float
) -> list[CheckResult]:
    settings = config.model_dump(mode="json", exclude_unset=True)
    try:
        child = run_child(__name__, [settings, manifest.decode(errors="replace"), str(folder), trains], timeout_s)
    except subprocess.TimeoutExpired as exc:
        stage, results = _parse(exc.stdout or b"")
        return [*results, finding("install-timeout", f"{stage} did not finish within {timeout_s:g} s")]
    stage, results = _parse(child.stdout)
    if child.returncode:
        results = [each for each in results if each.check != "install"]
        results.append(finding("install-broken", f"{stage} failed: {exit_reason(child)}"))
    return results


def run_child(module: str, request: object, timeout_s: float) -> subprocess.CompletedProcess[bytes]:
    """Run a module with a JSON request on its standard input. Raises subprocess.TimeoutExpired."""
    command, body = [sys.executable, "-P", "-m", module], json.dumps(request).encode()
    with tempfile.TemporaryDirectory(prefix="gd-doctor-") as scratch:  # torch creates caches on import
        env = os.environ | {"PYTHONPATH": os.pathsep.join(sys.path), "HF_HUB_OFFLINE": "1", "TMPDIR": scratch}
        return subprocess.run(command, input=body, capture_output=True, env=env, timeout=timeout_s)


def exit_reason(child: subprocess.CompletedProcess[bytes]) -> str:
    if child.returncode < 0:
        return str(signal.strsignal(-child.returncode))
    return child.stderr.decode(errors="replace").strip().rpartition("\n")[2]


def _parse(output: bytes) -> tuple[str, list[CheckResult]]:
    stage, results = "starting Python", []
    for line in output.splitlines():
        with suppress(ValueError, TypeError):  # a library may print too
            if isinstance(item := json.loads(line), str):
                stage = item
            else:
                results.append(CheckResult(**item))
    return stage, results


def _checks(config: PeerConfig, manifest: str, folder: Path, *, trains: bool) -> Iterator[str | CheckResult]:
    for name in LIBRARIES:
        yield f"importing {name.partition('.')[0]}"
        import_module(name)
    if has_dht():
        yield from _check_hivemind()
    yield "importing geo-diloco"
    from geo_diloco.tools.doctor.capacity import check_capacity

    yield "checking the arithmetic"
    yield _install_result()
    yield "checking the device and the model with torch"
    yield from check_capacity(config, manifest, folder, trains=trains)


def _install_result() -> CheckResult:
    from geo_diloco.numerics.selfcheck import check_arithmetic

    try:
        check_arithmetic()
    except ArithmeticMismatch as exc:
        return finding_from("install-arithmetic", exc)
    versions = ", ".join(f"{name} {sys.modules[name].__version__}" for name in ("torch", "transformers"))
    return passed("install", f"geo-diloco {__version__}, Python {platform.python_version()}, {versions}")


def _check_hivemind() -> Iterator[str]:
    yield "importing hivemind"
    from geo_diloco.runtime.discovery.dht import load_library

    load_library()
    yield "running hivemind's p2pd"
    daemon = Path(str(sys.modules["hivemind"].__file__)).parent / "hivemind_cli" / "p2pd"
    subprocess.run([daemon, "-h"], capture_output=True, check=True, timeout=30)


def _main() -> None:
    settings, manifest, folder, trains = json.load(sys.stdin)
    try:
        for item in _checks(PeerConfig.model_validate(settings), manifest, Path(folder), trains=trains):
            print(f"\n{json.dumps(item if isinstance(item, str) else asdict(item))}", flush=True)
    except Exception as exc:
        sys.exit(f"\n{type(exc).__name__}: {' '.join(str(exc).split())}")


if __name__ == "__main__":
    _main()
