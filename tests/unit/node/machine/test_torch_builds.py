"""`install-torch` on simulated machines. pip is never started."""

import platform
import subprocess
import sys
from types import SimpleNamespace

import pytest

from geo_diloco.cli.install_torch import install_torch
from geo_diloco.errors import ConfigError
from geo_diloco.node.machine import cards, torch_builds
from geo_diloco.version import TORCH_VERSION

INTEGRATED = "0000:00:02.0"
IN_A_SLOT = "0000:03:00.0"


@pytest.fixture
def machine(monkeypatch, tmp_path):
    """Return a function that describes the machine, and returns the list of the commands that reach pip."""

    def describe(*, nvidia=(), driver="580.65.06", amd=(), intel=(), windows="", processor="x86_64", pip_status=0):
        answers = {
            "--query-gpu=compute_cap": "\n".join(nvidia),
            "--query-gpu=name,driver_version": "\n".join(f"GPU, {driver}" for _ in nvidia),
            "-NoProfile": windows,
        }
        for index, version in enumerate([0, *amd]):
            node = tmp_path / "nodes" / str(index)
            node.mkdir(parents=True)
            (node / "properties").write_text(f"simd_count 8\ngfx_target_version {version}\nvendor_id 4098\n")
        for address in intel:
            card = tmp_path / "pci" / address
            card.mkdir(parents=True)
            (card / "vendor").write_text("0x8086\n")
            (card / "class").write_text("0x030000\n")
        commands = []

        def run(command, **_):
            commands.append(command)
            return SimpleNamespace(returncode=pip_status)

        monkeypatch.setattr(cards, "output", lambda _, option, *rest: answers[option])
        monkeypatch.setattr(cards, "ROCM_NODES", tmp_path / "nodes")
        monkeypatch.setattr(cards, "PCI_DEVICES", tmp_path / "pci")
        monkeypatch.setattr(platform, "system", lambda: "Windows" if windows else "Linux")
        monkeypatch.setattr(platform, "machine", lambda: processor)
        monkeypatch.setattr(torch_builds, "subprocess", SimpleNamespace(run=run, DEVNULL=None))
        return commands

    return describe


USABLE = {
    "T4": ({"nvidia": ["7.5"]}, "cu132"),
    "an old card beside a new one": ({"nvidia": ["6.1", "12.0"]}, "cu132"),
    "a laptop with both": ({"nvidia": ["8.9"], "amd": [110003]}, "cu132"),
    "GH200": ({"nvidia": ["9.0"], "processor": "aarch64"}, "cu132"),
    "Radeon beside Intel's graphics": ({"amd": [110000], "intel": [INTEGRATED]}, "rocm10.2"),
    "MI250 beside an old card": ({"amd": [90010], "nvidia": ["6.1"]}, "rocm10.2"),
    "Arc": ({"intel": [INTEGRATED, IN_A_SLOT]}, "xpu"),
    "Arc on Windows": ({"windows": "Intel(R) Arc(TM) B580 Graphics", "processor": "AMD64"}, "xpu"),
}
UNUSABLE = {
    "no GPU": {},
    "GTX 1080": {"nvidia": ["6.1"]},
    "V100": {"nvidia": ["7.0"]},
    "an old driver": {"nvidia": ["8.6"], "driver": "575.57.08"},
    "a driver that reports no capability": {"nvidia": [""], "driver": "470.82"},
    "T4 on Arm": {"nvidia": ["7.5"], "processor": "aarch64"},
    "Ryzen's graphics": {"amd": [90012]},
    "Radeon on Arm": {"amd": [110000], "processor": "aarch64"},
    "Intel's graphics": {"intel": [INTEGRATED]},
    "Intel's graphics on Windows": {"windows": "Intel(R) Arc(TM) 140V GPU (16GB)", "processor": "AMD64"},
}


@pytest.mark.parametrize(("hardware", "tag"), USABLE.values(), ids=USABLE)
def test_the_build_that_can_use_the_card_is_installed(machine, hardware, tag):
    commands = machine(**hardware)
    install_torch()
    (command,) = commands
    assert command[:5] == [sys.executable, "-m", "pip", "install", f"torch=={TORCH_VERSION}+{tag}"]
    assert command[-1].endswith(f"/whl/{tag}")


@pytest.mark.parametrize("hardware", UNUSABLE.values(), ids=UNUSABLE)
def test_nothing_is_installed_for_a_card_that_no_build_can_use(machine, capsys, hardware):
    commands = machine(**hardware)
    install_torch()
    assert commands == []
    assert "Keeping the installed torch" in capsys.readouterr().out


def test_a_failure_of_pip_is_an_error(machine):
    machine(nvidia=["8.6"], pip_status=1)
    with pytest.raises(ConfigError, match="pip could not install the build cu132"):
        install_torch()


def test_the_command_does_not_load_the_library_that_it_replaces():
    imports = "import sys, geo_diloco.cli.app, geo_diloco.cli.install_torch, geo_diloco.node.machine.torch_builds"
    modules = subprocess.check_output([sys.executable, "-c", f"{imports}; print(*sys.modules)"], text=True).split()
    assert "torch" not in modules
