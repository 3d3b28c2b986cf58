"""The files by which each system starts a member at login."""

import configparser
import plistlib
import shlex
import sys

import pytest

from geo_diloco.system import autostart

ARGUMENTS = ["-m", "geo_diloco", "join", "/some/A B/100%/$x/é"]


@pytest.fixture(autouse=True)
def home(tmp_path, monkeypatch):
    monkeypatch.setattr(autostart.os.path, "expanduser", lambda path: str(tmp_path))
    for name in ("XDG_CONFIG_HOME", "APPDATA"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "1")
    monkeypatch.setenv("HF_HOME", "/A B/1%$x")
    monkeypatch.setenv("HF_TOKEN", "secret")


def value_of(path, section, key):
    parser = configparser.ConfigParser(interpolation=None)
    parser.read(path, "utf-8")
    return parser[section][key]


@pytest.mark.skipif(sys.platform == "win32", reason="a unit is enabled by a symbolic link")
def test_systemd_gets_an_enabled_unit(tmp_path, monkeypatch):
    monkeypatch.setattr(autostart, "_SYSTEMD_IS_RUNNING", tmp_path)
    autostart.add("lab", ["earlier"], "linux")
    unit = autostart.add("lab", ARGUMENTS, "linux")
    assert (tmp_path / ".config/systemd/user/default.target.wants/lab.service").read_bytes() == unit.read_bytes()
    assert shlex.split(value_of(unit, "Service", "ExecStart"))[-1] == "/some/A B/100%%/$$x/é"
    assert "HF_HOME=/A B/1%%$x" in shlex.split(value_of(unit, "Service", "Environment"))
    assert value_of(unit, "Service", "OOMPolicy") == "continue"
    assert unit.stat().st_mode & 0o077 == 0


def test_a_desktop_without_systemd_gets_an_autostart_entry(tmp_path, monkeypatch):
    monkeypatch.setattr(autostart, "_SYSTEMD_IS_RUNNING", tmp_path / "missing")
    entry = autostart.add("lab", ARGUMENTS, "linux")
    assert entry == tmp_path / ".config/autostart/lab.desktop"
    assert value_of(entry, "Desktop Entry", "Exec").endswith(r'"join" "/some/A B/100%%/\\$x/é"')


def test_macos_gets_a_launch_agent(tmp_path):
    agent = autostart.add("lab", ARGUMENTS, "darwin")
    assert agent.parent == tmp_path / "Library/LaunchAgents"
    expected = {"Label": "lab", "ProgramArguments": [sys.executable, *ARGUMENTS], "RunAtLoad": True}
    found = plistlib.loads(agent.read_bytes())
    assert found.pop("EnvironmentVariables")["HF_HOME"] == "/A B/1%$x"
    assert found == expected | {"ProcessType": "Interactive"}


def test_windows_gets_a_file_in_its_startup_folder():
    batch = autostart.add("lab", ARGUMENTS, "win32")
    assert batch.parent.name == "Startup"
    assert batch.read_bytes().decode().endswith('"join" "/some/A B/100%%/$x/é"\r\n')


@pytest.mark.parametrize("platform", ["linux", "darwin", "win32"])
def test_removing_leaves_no_file(platform, tmp_path):
    autostart.add("lab", ARGUMENTS, platform)
    autostart.remove("lab", platform)
    assert not [each for each in tmp_path.rglob("*") if not each.is_dir()]


@pytest.mark.parametrize("platform", ["linux", "darwin", "win32"])
def test_the_choice_of_cards_is_kept_and_no_token(platform):
    content = autostart.add("lab", ARGUMENTS, platform).read_bytes()
    assert b"CUDA_VISIBLE_DEVICES" in content
    assert b"HF_TOKEN" not in content
