"""The commands in examples/rented, run as written: an eviction, a resume and the end of the run."""

from __future__ import annotations

import json
import os
import re
import stat
import subprocess
import sys
import tempfile
import venv
import zipfile
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest
import yaml

from geo_diloco.config.manifest_toml import toml_from_manifest
from geo_diloco.manifest import DataSpec, ModelSpec, RunManifest, SyncSpec
from geo_diloco.node.control.channel import send_request
from tests.support.peers import Peers
from tests.support.waiting import LIMIT_S, wait_until

ROOT = Path(__file__).resolve().parents[3]
KIT = ROOT / "examples/rented"
GUIDE = (KIT / "README.md").read_text()
IMAGE = re.findall(r"^([A-Z]+) (.*)", (KIT / "Dockerfile").read_text().replace("\\\n", ""), re.M)
IMAGE_ENV = dict(pair.split("=") for name, text in IMAGE if name == "ENV" for pair in text.split())
CLAIM, JOB = yaml.safe_load_all((KIT / "job.yaml").read_text())
POD = JOB["spec"]["template"]["spec"]
(CONTAINER,) = POD["containers"]
TASK = yaml.safe_load((KIT / "skypilot.yaml").read_text())
(HOOK,) = TASK["config"]["hooks"]
COMMANDS = {
    "docker": json.loads(dict(IMAGE)["ENTRYPOINT"]),
    "kubernetes": CONTAINER["command"],
    "skypilot": ["bash", "-c", TASK["run"]],
}
AS_PID_1 = ["unshare", "--map-current-user", "--pid", "--fork", "--mount-proc"]


def job_action(status: int) -> str:
    """Return what the Job does with a pod that exits with this status and has no disruption condition."""
    for rule in JOB["spec"]["podFailurePolicy"]["rules"]:
        if status in rule.get("onExitCodes", {}).get("values", ()):
            return rule["action"]
    return "Count" if status else "Complete"


def test_each_grace_period_exceeds_the_time_to_leave() -> None:
    graces = {
        "docker": int(re.findall(r"--stop-timeout (\d+)", GUIDE)[0]),
        "kubernetes": POD["terminationGracePeriodSeconds"],
        "skypilot": HOOK["timeout"],
    }
    for platform, command in COMMANDS.items():
        (within,) = re.findall(r"--leave-within (\d+)s", " ".join(command))
        assert int(within) < graces[platform]


def test_the_folders_are_on_volumes() -> None:
    home = dict(IMAGE)["WORKDIR"]
    assert IMAGE_ENV["HOME"] == home and f":{home} " in GUIDE
    (mount,) = (each for each in CONTAINER["volumeMounts"] if each["mountPath"] == home)
    assert {"name": mount["name"], "persistentVolumeClaim": {"claimName": CLAIM["metadata"]["name"]}} in POD["volumes"]
    assert f"--name {TASK['volumes'][TASK['envs']['FOLDER']]} " in GUIDE


def test_the_containers_are_not_root() -> None:
    assert int(dict(IMAGE)["USER"]) == POD["securityContext"]["runAsUser"] != 0


def test_the_invite_is_a_secret() -> None:
    (variable,) = (each for each in CONTAINER["env"] if each["name"] == "GEO_DILOCO_INVITE")
    assert "secret generic {name} --from-file={key}=".format(**variable["valueFrom"]["secretKeyRef"]) in GUIDE
    assert TASK["secrets"] == {"GEO_DILOCO_INVITE": None}
    assert not [command for command in COMMANDS.values() if "INVITE" in " ".join(command)]


def test_kubernetes_leaves_the_script_unchanged() -> None:
    assert not re.search(r"\$[$(]", " ".join(CONTAINER["command"]))


def test_the_build_context_has_only_what_the_install_needs() -> None:
    own = (KIT / "Dockerfile.dockerignore").read_text().splitlines()
    bootstraps = (ROOT / "bootstrap/Dockerfile.dockerignore").read_text().splitlines()
    assert own == [line for line in bootstraps if line != "!bootstrap/install.sh"]


def publish(index: Path, name: str, version: str, *requirements: str) -> Path:
    """Add a wheel without code to an index in a folder."""
    (index / name).mkdir(parents=True)
    path = index / name / f"{name}-{version}-py3-none-any.whl"
    metadata = f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n"
    metadata += "".join(f"Requires-Dist: {each}\n" for each in requirements)
    with zipfile.ZipFile(path, "w") as wheel:
        for file, text in {"METADATA": metadata, "WHEEL": "Wheel-Version: 1.0\n", "RECORD": ""}.items():
            wheel.writestr(f"{name}-{version}.dist-info/{file}", text)
    (index / name / "index.html").write_text(f'<!DOCTYPE html><a href="{path.name}">{path.name}</a>')
    return path


@pytest.mark.slow
def test_the_image_keeps_the_build_of_torch_that_was_asked_for(tmp_path: Path) -> None:
    publish(tmp_path / "rocm", "torch", "2.0+rocm", "kernels")
    publish(tmp_path / "rocm", "kernels", "1.0")
    publish(tmp_path / "default", "torch", "2.0")
    package = publish(tmp_path / "default", "learner", "1.0", "torch")
    (tmp_path / "constraints.txt").write_text("torch==2.0\n")
    venv.create(tmp_path / "venv", with_pip=True, symlinks=True)
    script = next(text for name, text in IMAGE if name == "RUN").split(maxsplit=1)[1]
    environment = {
        "PATH": f"{tmp_path}/venv/bin:{os.defpath}",
        "PIP_CONFIG_FILE": os.devnull,
        "PIP_DISABLE_PIP_VERSION_CHECK": "1",
        "PIP_INDEX_URL": (tmp_path / "default").as_uri(),
        "TORCH_INDEX": (tmp_path / "rocm").as_uri(),
    }
    script = script.replace("/src/", "").replace("/src", str(package))
    subprocess.run(["sh", "-c", script], cwd=tmp_path, env=environment, check=True)
    installed = {each.stem for each in tmp_path.glob("venv/lib/*/site-packages/*.dist-info")}
    assert {"torch-2.0+rocm", "learner-1.0"} <= installed


class Rental(Peers):
    """A founder and one rented machine after another. Only `volume` outlives a machine."""

    def __init__(self, root: Path) -> None:
        super().__init__(root)
        self.volume = root / "volume"
        self.volume.mkdir()
        self.program = root / "venv/bin/geo-diloco"
        self.program.parent.mkdir(parents=True)
        self.program.write_text(f'#!/bin/sh\nPYTHONPATH="{ROOT}" exec "{sys.executable}" -m geo_diloco "$@"\n')
        self.program.chmod(0o755)
        self.env = dict(os.environ)
        self.has_namespaces = subprocess.run([*AS_PID_1, "true"], capture_output=True).returncode == 0

    def found(self) -> str:
        model = ModelSpec(factory="tests.support.tiny_language:tiny_language", factory_arguments={"width": 32})
        sync = SyncSpec(num_fragments=2, interval_steps=6, carry_cap=1e6)  # the default cap may drop tokens
        data = DataSpec(sequence_length=32, batch_size=2)
        (self.root / "run.toml").write_text(toml_from_manifest(RunManifest(model=model, data=data, sync=sync)))
        super().found()
        return (self.root / "founder/invite-learner.txt").read_text()

    def rent(self, platform: str, invite: str) -> subprocess.Popen[bytes]:
        """Run the platform's command with its variables. Only the volume's path and the device differ."""
        self.env = {name: value for name, value in os.environ.items() if not name.startswith("XDG_")}
        command, home = COMMANDS[platform], self.volume
        if platform == "skypilot":
            home = Path(tempfile.mkdtemp(prefix="machine-", dir=self.root))
            (home / "geo-diloco-venv").symlink_to(self.root / "venv")
            self.env |= TASK["envs"] | {"FOLDER": str(self.volume)}
        else:
            command = [*AS_PID_1, *command] if self.has_namespaces else command
            self.env |= IMAGE_ENV | {"PATH": f"{self.program.parent}{os.pathsep}{os.environ['PATH']}"}
        self.env |= {"HOME": str(home), "GEO_DILOCO_DEVICE": "cpu", "GEO_DILOCO_PACE_MS": "30"}
        self.env["GEO_DILOCO_INVITE"] = invite
        return self.launch("learner", *command, environment=self.env, cwd=home)

    def wait_merged(self, learner: subprocess.Popen[bytes], above: int) -> None:
        def merged() -> bool:
            assert learner.poll() is None, self.log("learner")
            sockets = Path(self.env["HOME"]).glob(".local/state/geo_diloco/peers/*-*")
            return any((peer := send_request(path, "state")) and peer.tokens_merged > above for path in sockets)

        wait_until(merged, "merged work")

    def evict(self, platform: str, learner: subprocess.Popen[bytes]) -> int:
        """Signal only the process that the platform signals, and return the exit status."""
        if platform == "skypilot":
            hook = self.launch("hook", "sh", "-c", HOOK["run"], environment=self.env, cwd=self.root)
            status = learner.wait(LIMIT_S)
            assert hook.wait(LIMIT_S) == 0
            return status
        (psutil.Process(learner.pid).children()[0] if self.has_namespaces else learner).terminate()
        return learner.wait(LIMIT_S)


@pytest.fixture
def rental(tmp_path: Path) -> Iterator[Rental]:
    with Rental(tmp_path) as made:
        yield made


@pytest.mark.integration
@pytest.mark.slow
@pytest.mark.parametrize("platform", COMMANDS)
def test_a_learner_is_evicted_resumes_and_completes(rental: Rental, platform: str) -> None:
    invite = rental.found()
    learner = rental.rent(platform, invite)
    rental.wait_merged(learner, 0)
    status = rental.evict(platform, learner)
    log = rental.log("learner")
    assert "leave: saved in" in log and invite.strip() not in log, log
    ((merged, trained),) = re.findall(r"in total: (\d+) tokens merged .* (\d+) trained", log.replace(",", ""))
    assert merged == trained
    if platform == "kubernetes":
        assert job_action(status) == "Ignore"
    else:
        assert status in (TASK["resources"]["job_recovery"]["recover_on_exit_codes"] if platform == "skypilot" else [0])

    key = (rental.volume / "run/identity.key").read_bytes()
    if platform != "docker":
        for path in rental.volume.rglob("*"):  # as fsGroup does
            path.chmod(path.stat().st_mode | stat.S_IRGRP | stat.S_IWGRP)
    learner = rental.rent(platform, invite)
    rental.wait_merged(learner, int(merged))
    rental.run("amend", "amend", rental.root / "founder", "--set", "commits=1")
    assert learner.wait(LIMIT_S) == 0
    log = rental.log("learner")
    assert " 0 steps were lost" in log and "finished" in log and "Traceback" not in log, log
    assert (rental.volume / "run/identity.key").read_bytes() == key


@pytest.mark.integration
@pytest.mark.slow
@pytest.mark.parametrize("platform", COMMANDS)
def test_a_bad_invite_is_not_retried_as_an_eviction(rental: Rental, platform: str) -> None:
    status = rental.rent(platform, "gd1-truncated").wait(LIMIT_S)
    assert (status, job_action(status)) == (2, "FailJob")
    assert "GD-102" in rental.log("learner")
