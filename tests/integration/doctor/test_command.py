"""The command's output, flags and exit status, on a machine whose torch is broken."""

from __future__ import annotations

import asyncio
import json
import os
import re
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from geo_diloco.config import PeerConfig
from geo_diloco.manifest import RunId
from geo_diloco.node.addresses.settings import write_ports
from geo_diloco.node.folder.rundir import RunDir
from geo_diloco.runtime.net.client import make_session
from geo_diloco.runtime.wire.invite import Invite
from geo_diloco.tools.doctor.bootstraps import BootstrapProbe
from geo_diloco.tools.doctor.capacity import check_capacity
from geo_diloco.tools.doctor.probes import Prober
from geo_diloco.tools.doctor.report import CHECKS, FIXES, Diagnosis, finding
from geo_diloco.tools.doctor.syncer import SyncerSearch
from geo_diloco.tools.doctor.worker import check_machine
from tests.support.stored_runs import FIXTURES

pytestmark = pytest.mark.integration


def doctor(root: Path, torch: str, *args: str, **env: str) -> subprocess.CompletedProcess[str]:
    (root / "torch.py").write_text(torch)
    env |= {"PYTHONPATH": os.pathsep.join((str(root), *sys.path)), "XDG_STATE_HOME": str(root / "state")}
    command = [sys.executable, "-m", "geo_diloco", "doctor", *args]
    return subprocess.run(command, env=os.environ | env, capture_output=True, text=True)


@pytest.mark.slow
def test_a_crashing_torch_and_a_silent_peer(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        contact = f"127.0.0.1:{silent.getsockname()[1]}"
        invite = Invite(run=RunId("a" * 40), bootstraps=(), contacts=(contact,), token="hunter2").to_string()
        flags = ("--json", "--timeout", "3", "--micro-batch", "1", "--volunteer", "--max-up", "1mbit")
        done = doctor(tmp_path, "import os; os.kill(os.getpid(), 9)", *flags, GEO_DILOCO_INVITE=invite)
    report = json.loads(done.stdout)
    assert (done.returncode, report["ok"]) == (1, False)
    assert done.stderr and all(line.startswith("waiting for ") for line in done.stderr.splitlines())
    assert [each["code"] for each in report["findings"]] == ["install-broken", "syncer-path-stalled"]
    assert "importing torch" in report["findings"][0]["detail"]
    assert [each["check"] for each in report["checks"]] == list(CHECKS)
    assert "hunter2" not in done.stdout and invite not in done.stdout
    assert not (tmp_path / "state").exists()


def test_text_names_each_fault_without_an_invite(tmp_path: Path) -> None:
    torch, folder = "raise ImportError('libcudnn.so.9 \\x1b[2J')", str(tmp_path / "torch.py" / "run")
    done = doctor(tmp_path, torch, "--run-dir", folder, https_proxy="http://me:hunter2/@localhost", no_proxy="")
    found = re.findall(r"^error (\S+): .*\n  fix: ", done.stdout, re.MULTILINE)
    assert found == ["install-broken", "proxy-failed", "disk-unusable"]
    assert "libcudnn.so.9" in done.stdout and "\x1b" not in done.stdout and "hunter2" not in done.stdout


def test_an_import_that_hangs_is_ended(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "torch.py").write_text("import time; time.sleep(9999)")
    monkeypatch.syspath_prepend(tmp_path)
    (result,) = check_machine(PeerConfig(), b"", tmp_path, trains=True, timeout_s=1)
    assert result.code == "install-timeout"


@pytest.mark.parametrize("arguments", [["gd1-garbage"], ["--timeout", "0"]])
def test_invalid_input_is_reported_as_json(tmp_path: Path, arguments: list[str]) -> None:
    done = doctor(tmp_path, "", *arguments, "--json")
    report = json.loads(done.stdout)
    assert (done.returncode, report["ok"]) == (2, False) and report["error"]["code"] in done.stderr


def test_a_loopback_address_is_not_blamed_on_the_syncers_machine(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, closed_port: int
) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    invite = Invite(run=RunId("a" * 40), bootstraps=(), contacts=(f"127.0.0.1:{closed_port}",))

    async def detail(*bootstraps: BootstrapProbe) -> str:
        async with make_session() as session:
            search = SyncerSearch(Prober(10, lambda what: None), session, invite, bootstraps)
            await search.run((), RunDir(tmp_path))
        assert search.syncer_result().code == "syncer-down"
        return search.syncer_result().detail

    assert "another machine" in asyncio.run(detail())
    assert "machine" not in asyncio.run(detail(BootstrapProbe("http://127.0.0.1:1")))
    write_ports(RunDir(tmp_path), http=closed_port, host="127.0.0.1", maddrs=(), peer="ab" * 32)
    assert "machine" not in asyncio.run(detail(BootstrapProbe("http://192.0.2.1:1")))


def test_warnings_fail_only_when_strict() -> None:
    diagnosis = Diagnosis([finding("clock-skew", "late", fatal=False)])
    assert diagnosis.is_ok() and not diagnosis.is_ok(strict=True)


def test_every_code_is_documented(repository: Path) -> None:
    page = (repository / "docs/guides/networks.md").read_text()
    assert re.findall(r"^\| `([a-z-]+)` \|", page, re.MULTILINE) == list(FIXES)
    assert {code.partition("-")[0] for code in FIXES} == set(CHECKS)


def test_a_learners_capacity_is_reported_under_known_checks(tmp_path):
    manifest = (FIXTURES / "leased" / "founder" / "manifest.json").read_text()
    results = {each.check: each for each in check_capacity(PeerConfig(device="cpu"), manifest, tmp_path, trains=True)}
    assert results.keys() <= set(CHECKS)
    assert "micro-batch" in results["memory"].detail
