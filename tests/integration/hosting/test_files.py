"""The hosting kit's files are accepted by the tools that read them, and agree with each other."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
import yaml

from benchmarks.support.namespaces import Namespaces
from geo_diloco.runtime.bootstrap.relay.server import CIRCUITS_MAX, FILES_PER_CIRCUIT
from tests.support.hosting import KIT
from tests.support.net.systemctl import expand, read_unit
from tests.support.net.virtual_host import VirtualHost, require_virtual_hosts

ROLES = ("bootstrap", "standby")
RELAY = f"relay://{'0' * 32}@boot.example.org:31331"


@pytest.fixture
def host(tmp_path: Path) -> Iterator[VirtualHost]:
    require_virtual_hosts("systemd-analyze")
    with Namespaces(1) as network, network.inside(0), closing(VirtualHost(tmp_path / "host")) as started:
        yield started


@pytest.mark.parametrize("role", ROLES)
def test_systemd_accepts_the_unit(host: VirtualHost, role: str) -> None:
    unit = f"bootstrap/systemd/geo-diloco-{role}.service"
    assert host.run(f"systemd-analyze verify {unit} 2>&1") == ""  # an unknown key is only a warning
    host.run(f"systemd-analyze security --offline=true --threshold=20 {unit}")


@pytest.mark.parametrize(
    ("settings", "starts"),
    [
        ({}, False),
        ({"ANNOUNCE": ""}, False),
        ({"ANNOUNCE": "a.example.org"}, True),
        ({"GEO_DILOCO_RELAY": RELAY}, True),
    ],
)
def test_a_standby_needs_an_address_or_a_relay(settings: dict[str, str], starts: bool) -> None:
    (check,) = read_unit(KIT / "systemd/geo-diloco-standby.service")["ExecStartPre"]
    command = expand(check, settings)
    assert RELAY not in " ".join(command)
    assert (subprocess.run(command, env=settings).returncode == 0) == starts


def test_the_relay_has_enough_files_for_all_its_connections() -> None:
    (in_unit,) = read_unit(KIT / "systemd/geo-diloco-bootstrap.service")["LimitNOFILE"]
    in_compose = yaml.safe_load((KIT / "compose.yaml").read_text())["services"]["bootstrap"]["ulimits"]["nofile"]
    assert min(int(in_unit), in_compose) >= FILES_PER_CIRCUIT * CIRCUITS_MAX


def compose_config(settings: dict[str, str]) -> subprocess.CompletedProcess[str]:
    command = ["docker-compose"] if shutil.which("docker-compose") else ["docker", "compose"]
    if not shutil.which(command[0]) or subprocess.run([*command, "version"], capture_output=True).returncode:
        pytest.skip("needs Docker Compose")
    command += ["-f", str(KIT / "compose.yaml"), "--profile", "standby", "config", "--format", "json"]
    return subprocess.run(command, env={"PATH": os.environ["PATH"], **settings}, capture_output=True, text=True)


@pytest.mark.parametrize(
    "optional",
    [
        {},
        {"JOIN": "http://a:1,http://b:2", "BOOTSTRAP_FLAGS": "--relay --json", "STANDBY_FLAGS": "--max-up 1mbit"},
        {"ANNOUNCE": "", "GEO_DILOCO_RELAY": RELAY},
    ],
)
def test_compose_has_the_commands_of_the_units(optional: dict[str, str]) -> None:
    settings = {"ANNOUNCE": "boot.example.org", **optional}
    done = compose_config(settings)
    assert (done.returncode, done.stderr) == (0, "")
    for role in ROLES:
        service = json.loads(done.stdout)["services"][role]
        (command,) = read_unit(KIT / f"systemd/geo-diloco-{role}.service")["ExecStart"]
        command = command.replace(f"/var/lib/geo-diloco-{role}", service["volumes"][0]["target"])
        assert service["command"] == expand(command, settings | {"CREDENTIALS_DIRECTORY": "/run/secrets"})[1:]
        assert Path(service["build"]["context"], service["build"]["dockerfile"]).is_file()
    environment = json.loads(done.stdout)["services"]["standby"]["environment"]
    assert environment == {"GEO_DILOCO_RELAY": settings.get("GEO_DILOCO_RELAY", "")}


def test_compose_requires_an_address() -> None:
    done = compose_config({})
    assert done.returncode and "public name or address" in done.stderr


def test_cloud_init_accepts_the_user_data(tmp_path: Path) -> None:
    require_virtual_hosts("cloud-init")
    valid, invalid = KIT / "cloud-init.yaml", tmp_path / "invalid.yaml"
    invalid.write_text(valid.read_text().replace("permissions:", "mode:"))
    for path, status in ((valid, 0), (invalid, 1)):
        # Without a network, cloud-init cannot query a metadata service.
        done = subprocess.run(["unshare", "--net", "cloud-init", "schema", "--config-file", path], capture_output=True)
        assert done.returncode == status, done.stderr


def test_unedited_user_data_names_the_missing_setting(host: VirtualHost) -> None:
    data = yaml.safe_load((KIT / "cloud-init.yaml").read_text())
    (file,), (script,) = data["write_files"], data["runcmd"]
    host.run(f"cat >{file['path']} <<'EOF'\n{file['content']}EOF")
    assert "SOURCE: set it in the user data" in host.run(f"! ({script}) 2>&1")


def test_the_installer_refuses_an_unusable_python(host: VirtualHost) -> None:
    assert "set PYTHON" in host.run("PYTHON=false sh bootstrap/install.sh 2>&1", status=2)
    assert not (host.root / "usr/local/lib").exists()
