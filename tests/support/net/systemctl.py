"""A substitute for `systemctl` inside a `VirtualHost`. It runs a unit's commands in an imitation of its sandbox.

A service's output, process id and exit status go to /run/NAME.log, .pid and .exit. It is never restarted.
"""

from __future__ import annotations

import ctypes
import errno
import os
import re
import shlex
import shutil
import signal
import socket
import struct
import subprocess
import sys
import time
from collections import defaultdict
from pathlib import Path

Unit = dict[str, list[str]]
SERVICE_UID = 61234
_LIBC = ctypes.CDLL(None, use_errno=True)
_CLONE_NEWNS, _SYS_MOUNT_SETATTR, _AT_FDCWD, _AT_RECURSIVE = 0x20000, 442, -100, 0x8000
_ALLOW, _ERRNO, _EQUAL, _MASKED_EQUAL = 0x7FFF0000, 0x50000, 4, 7


def read_unit(path: Path) -> Unit:
    unit: Unit = defaultdict(list)
    for key, value in re.findall(r"^(\w+)=(.*)$", path.read_text().replace("\\\n", " "), re.M):
        unit[key].append(value)
    return unit


def expand(command: str, environment: dict[str, str]) -> list[str]:
    """Substitute variables as systemd does: `$NAME` is split into words, and `${NAME}` is not."""
    words = []
    for word in shlex.split(command):
        if re.fullmatch(r"\$\w+", word):
            words += shlex.split(environment.get(word[1:], ""))
        else:
            words.append(re.sub(r"\$\{(\w+)\}", lambda match: environment.get(match[1], ""), word))
    return words


def _mount(*arguments: object) -> None:
    subprocess.run(["mount", "--no-mtab", "--no-canonicalize", *map(str, arguments)], check=True)


def _restrict_files(unit: Unit, state: Path) -> None:
    """Apply ProtectSystem=strict, ProtectHome, PrivateTmp and ProtectProc. The code under test stays readable."""
    assert _LIBC.unshare(_CLONE_NEWNS) == 0
    code = sorted({sys.prefix, sys.base_prefix, str(Path(__file__).parents[3])})
    handles = {path: os.open(path, os.O_PATH) for path in code}
    read_only = struct.pack("4Q", 1, 0, 0, 0)
    assert _LIBC.syscall(_SYS_MOUNT_SETATTR, _AT_FDCWD, b"/", _AT_RECURSIVE, read_only, ctypes.c_size_t(32)) == 0
    subset = "".join(f",subset={value}" for value in unit["ProcSubset"])
    _mount("-t", "proc", "-o", f"hidepid={unit['ProtectProc'][0]}{subset}", "proc", "/proc")
    _mount("--bind", state, state)
    _mount("-o", "remount,bind,rw,noexec", state)
    for path, mode in (("/tmp", 1777), ("/var/tmp", 1777), ("/dev/shm", 1777), ("/home", 755), ("/root", 755)):
        _mount("-t", "tmpfs", "-o", f"mode={mode}", "tmpfs", path)
    for path, handle in handles.items():
        if not os.path.exists(path):
            os.makedirs(path)
            _mount("--bind", f"/proc/{os.getpid()}/fd/{handle}", path)


def _system_calls(names: list[str]) -> set[str]:
    """Expand groups such as @system-service with systemd's own lists."""
    calls = {name for name in names if not name.startswith("@")}
    if groups := set(names) - calls:
        listing = subprocess.check_output(["systemd-analyze", "syscall-filter", *groups], text=True)
        calls |= _system_calls(re.findall(r"^ +([@\w-]+)$", listing, re.M))
    return calls


def _load_filter(default: int, action: int, rules: list[tuple[str, tuple[int, ...]]]) -> None:
    """Load a seccomp filter. A rule is a call and an optional comparison: argument, operator and two operands."""
    seccomp = ctypes.CDLL("libseccomp.so.2")
    seccomp.seccomp_init.restype = ctypes.c_void_p
    context = ctypes.c_void_p(seccomp.seccomp_init(default))
    for call, comparison in rules:
        if (number := seccomp.seccomp_syscall_resolve_name(call.encode())) >= 0:
            packed = struct.pack("IIQQ", *comparison) if comparison else None
            assert seccomp.seccomp_rule_add_array(context, action, number, bool(comparison), packed) == 0
    assert seccomp.seccomp_load(context) == 0  # also sets NoNewPrivileges


def _restrict_calls(unit: Unit) -> None:
    families = {getattr(socket, name) for name in unit["RestrictAddressFamilies"][0].split()}
    others = [("socket", (0, _EQUAL, family, 0)) for family in range(64) if family not in families]
    _load_filter(_ALLOW, _ERRNO | errno.EAFNOSUPPORT, others)
    if unit["RestrictNamespaces"] == ["yes"]:
        _load_filter(_ALLOW, _ERRNO | errno.ENOSYS, [("clone3", ()), ("unshare", ()), ("setns", ())])
    if unit["MemoryDenyWriteExecute"] == ["yes"]:
        executable = [("mmap", (2, _MASKED_EQUAL, 6, 6)), ("mprotect", (2, _MASKED_EQUAL, 4, 4))]
        _load_filter(_ALLOW, _ERRNO | errno.EPERM, executable)
    allowed: set[str] = set()
    for line in unit["SystemCallFilter"]:
        calls = _system_calls(line.removeprefix("~").split())
        allowed = allowed - calls if line.startswith("~") else allowed | calls
    _load_filter(_ERRNO | getattr(errno, unit["SystemCallErrorNumber"][0]), _ALLOW, [(call, ()) for call in allowed])


def _execute(name: str) -> None:
    unit = read_unit(Path(f"/etc/systemd/system/{name}.service"))
    state, credentials = Path("/var/lib", *unit["StateDirectory"]), Path("/run/credentials", name)
    private = state.parent / "private" / state.name  # DynamicUser puts the folder behind a link
    os.umask(0o022)
    for folder, mode in ((private, unit["StateDirectoryMode"][0]), (credentials, "500")):
        folder.mkdir(int(mode, 8), parents=True, exist_ok=True)
        os.chown(folder, SERVICE_UID, SERVICE_UID)
    if not state.exists():
        state.symlink_to(private.relative_to(state.parent))
    for credential in unit["LoadCredential"]:
        key, source = credential.split(":")
        shutil.copyfile(source, credentials / key)
    settings = "\n".join([*unit["Environment"], Path(*unit["EnvironmentFile"]).read_text()])
    environment = {"PATH": os.environ["PATH"], "USER": name, "CREDENTIALS_DIRECTORY": str(credentials)}
    environment.update(re.findall(r"^(\w+)=(.*)$", settings, re.M))
    _restrict_files(unit, private)
    os.chdir("/")
    os.umask(int(unit["UMask"][0], 8))
    os.setgroups([])
    os.setgid(SERVICE_UID)
    os.setuid(SERVICE_UID)
    _restrict_calls(unit)
    for line in unit["ExecStartPre"]:
        subprocess.run(expand(line, environment), env=environment, check=True)
    command = expand(unit["ExecStart"][0], environment)
    os.execve(command[0], command, environment)


def _start(name: str) -> None:
    Path(f"/run/{name}.exit").unlink(missing_ok=True)
    script = f'"$@" >>/run/{name}.log 2>&1 & echo $! >/run/{name}.pid; wait $!; echo $? >/run/{name}.exit'
    command = ["sh", "-c", script, "sh", sys.executable, __file__, "execute", name]
    subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)


def _stop(name: str) -> None:
    os.kill(int(Path(f"/run/{name}.pid").read_text()), signal.SIGTERM)
    status = Path(f"/run/{name}.exit")
    while not (status.exists() and status.read_text()):
        time.sleep(0.1)
    sys.exit(int(status.read_text()))


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["start", service] | ["enable", "--now", *_, service]:
            _start(service)
        case ["stop", service]:
            _stop(service)
        case ["execute", service]:
            _execute(service)
        case other:
            assert other == ["daemon-reload"], other
