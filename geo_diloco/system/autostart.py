"""Start a command whenever this user logs in: as a systemd user service, a launch agent, or from Windows' Startup."""

from __future__ import annotations

import os
import plistlib
import re
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

_UNIT = """\
[Unit]
Description=geo-diloco join

[Service]
ExecStart={command}
Restart=on-failure
RestartSec=30
RestartPreventExitStatus=2 4
KillMode=mixed
OOMPolicy=continue
Environment={variables}

[Install]
WantedBy=default.target
"""
"""Without `OOMPolicy`, `join` itself would restart whenever a learner runs out of memory, and lose count."""
_KEPT_VARIABLES = re.compile(
    r"(CUDA|HIP|ROCR)_VISIBLE_DEVICES|CUDA_DEVICE_ORDER|ZE_AFFINITY_MASK|ONEAPI_DEVICE_SELECTOR|HSA_OVERRIDE_GFX_VERSION"
    r"|HF_(HOME|HUB_CACHE|HUB_OFFLINE|ENDPOINT)|XDG_(CACHE|STATE)_HOME|(HTTPS?|ALL|NO)_PROXY|SSL_CERT_(FILE|DIR)",
    re.IGNORECASE,
)
"""They choose cards, folders and routes, and a login does not read the shell's profile."""
_SYSTEMD_IS_RUNNING = Path("/run/systemd/system")


def add(name: str, arguments: Sequence[str], platform: str = sys.platform) -> Path:
    """Run this Python with `arguments` from the next login on. Return the file that says so. Raises OSError."""
    remove(name, platform)
    paths = _paths(name, platform)
    variables = {key: value for key, value in os.environ.items() if _KEPT_VARIABLES.fullmatch(key)}
    if platform == "win32":
        return _write(paths[0], _batch_file(arguments, variables))
    command = [sys.executable, *arguments]
    if platform == "darwin":
        agent = {
            "Label": name,
            "ProgramArguments": command,
            "EnvironmentVariables": variables,
            "RunAtLoad": True,
            "ProcessType": "Interactive",  # any other type is throttled
        }
        return _write(paths[0], plistlib.dumps(agent))
    assignments = [f"{key}={value}" for key, value in variables.items()]
    unit, link, desktop_entry = paths
    if not _SYSTEMD_IS_RUNNING.is_dir():
        line = " ".join(map(_desktop_word, ["env", *assignments, *command]))
        return _write(desktop_entry, os.fsencode(f"[Desktop Entry]\nType=Application\nName={name}\nExec={line}\n"))
    line = " ".join(map(_systemd_word, command)).replace("$", "$$")
    _write(unit, os.fsencode(_UNIT.format(command=line, variables=" ".join(map(_systemd_word, assignments)))))
    link.parent.mkdir(exist_ok=True)
    link.symlink_to(unit)
    return unit


def remove(name: str, platform: str = sys.platform) -> None:
    for path in _paths(name, platform):
        path.unlink(missing_ok=True)


def _paths(name: str, platform: str) -> tuple[Path, ...]:
    home = Path(os.path.expanduser("~"))
    if platform == "win32":
        roaming = Path(os.environ.get("APPDATA") or home / "AppData/Roaming")
        return (roaming / f"Microsoft/Windows/Start Menu/Programs/Startup/{name}.cmd",)
    if platform == "darwin":
        return (home / f"Library/LaunchAgents/{name}.plist",)
    config = Path(os.environ.get("XDG_CONFIG_HOME") or home / ".config")
    units = config / "systemd/user"
    return (
        units / f"{name}.service",
        units / f"default.target.wants/{name}.service",
        config / f"autostart/{name}.desktop",
    )


def _write(path: Path, content: bytes) -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.touch(0o600)  # a proxy's address may have a password
    path.write_bytes(content)
    return path


def _batch_file(arguments: Sequence[str], variables: Mapping[str, str]) -> bytes:
    windowless = Path(sys.executable).with_name("pythonw.exe")
    program = str(windowless) if windowless.exists() else sys.executable
    words = " ".join(f'"{each.replace("%", "%%")}"' for each in (program, *arguments))
    settings = "".join(f'@set "{key}={value.replace("%", "%%")}"\r\n' for key, value in variables.items())
    return f'@chcp 65001 >nul\r\n{settings}@start "" /min {words}\r\n'.encode()


def _systemd_word(word: str) -> str:
    escaped = re.sub(r'["\\]', r"\\\g<0>", word).replace("\n", r"\n")
    return '"' + escaped.replace("%", "%%") + '"'


def _desktop_word(word: str) -> str:
    """The file's own escapes apply on top of those of its command line."""
    quoted = '"' + re.sub(r'["`$\\]', r"\\\g<0>", word) + '"'
    return quoted.replace("\\", "\\\\").replace("\n", r"\n").replace("%", "%%")
