"""Start Python processes as forks of a server that has imported torch, transformers and the package.

Those imports cost a peer up to eight processor seconds, and a fork a tenth of a second. To get a fork, name `PYTHON`
instead of `sys.executable` in a command for `subprocess`. The fork is a real child of the caller, with the caller's
network namespace, so waiting, signals and exit statuses work as usual.

`PYTHON` is also a path to the interpreter. A command that a fork cannot reproduce therefore gets a true start: one on
another system than Linux, one behind a wrapper, or one whose environment would change what the imports do.
"""

import atexit
import ctypes
import functools
import gc
import importlib
import inspect
import io
import json
import os
import pkgutil
import runpy
import signal
import socket
import subprocess
import sys
import sysconfig
import tempfile
import threading
import time
import types
import typing
import weakref
from pathlib import Path

import psutil

from tests.support import pacing

PYTHON = os.path.join(os.path.dirname(sys.executable), ".", os.path.basename(sys.executable))
FORK_CHILDREN = "-Xfork_children"
"""An option for `PYTHON`: the processes that the program starts with `sys.executable` are forks too."""
REPOSITORY = Path(__file__).resolve().parents[2]

_TRUE_PYTHON = os.path.normpath(PYTHON)
"""A test may set `sys.executable` to `PYTHON`, but the server cannot be a fork of itself."""
_READ_BY_IMPORTS = ("PYTHON", "HF_", "TRANSFORMERS_", "OMP_", "MKL_", "HIVEMIND_", "HOME", "XDG_CACHE_HOME")
_HUB_SETTINGS = ("HOME", "XDG_CACHE_HOME", "HF_HOME", "HF_HUB_CACHE", "HF_HUB_OFFLINE", "TRANSFORMERS_OFFLINE")
_REPRODUCED = {"PYTHONPATH", "PYTHONSAFEPATH", "PYTHONUNBUFFERED", *_HUB_SETTINGS}
_PACKAGES = ("cli", "data", "devices", "groups", "learner", "models", "node", "planning", "runtime", "serving", "tools")
_LIBRARIES = (
    "torch._dynamo",  # the first optimizer imports it
    "torch._inductor.compile_fx",  # bitsandbytes imports it
    "torch.distributed.checkpoint",
    "torch.distributed.fsdp",
    "torch.distributed.run",
    "transformers.models.auto.modeling_auto",
    "transformers.models.auto.processing_auto",
    "transformers.models.auto.tokenization_auto",
    *(f"transformers.models.{name}.modeling_{name}" for name in ("gemma3", "gpt2", "llama", "qwen3", "qwen3_moe")),
    "transformers.trainer",
    "peft",
    "aiohttp.web",
    "cryptography.x509",
    "pydantic.main",
    "typer",
)
_REQUEST_FD = 255
"""Where a fork keeps its request, since /proc shows the server's command line and environment."""
_PR_SET_CHILD_SUBREAPER = 36
_CLONE_NEWNET = 0x40000000

_execute_child = getattr(subprocess.Popen, "_execute_child")  # noqa: B009
_lock = threading.Lock()
_connection = None
"""To the server."""
_server = None
_passes_forking_on = False
"""Whether the peer of a `join` gets forks as its children."""
_import_settings = {}
_hub_settings = {}


# ---- the caller


def install():
    """Let `subprocess` fork the commands that begin with `PYTHON`. The server starts with the first of them."""
    if sys.platform == "linux":
        _import_settings.update(_settings_in(os.environ))
        _hub_settings.update({name: os.environ[name] for name in _HUB_SETTINGS if name in os.environ})
        subprocess.Popen._execute_child = _start


def stop():
    global _connection
    if _connection is not None:
        _connection.close()
        _connection = None
        _server.wait()


def start_of(process):
    """Return the arguments and the environment that a `psutil.Process` was started with, even if it is a fork."""
    request = Path(f"/proc/{process.pid}/fd/{_REQUEST_FD}")
    if request.is_file() and os.readlink(request).endswith("(deleted)"):
        return types.SimpleNamespace(**json.loads(request.read_bytes()))
    return types.SimpleNamespace(words=process.cmdline()[1:], environment=process.environ())


def _settings_in(environment):
    names = {name for name in environment if name.startswith(_READ_BY_IMPORTS)} - _REPRODUCED
    return {name: environment[name] for name in names}


def _start(popen, *arguments):
    call = types.SimpleNamespace(**inspect.signature(_execute_child).bind(popen, *arguments).arguments)
    request = _request_for(call)
    if request is None:
        return _execute_child(popen, *arguments)
    streams = [own if given == -1 else given for own, given in enumerate((call.p2cread, call.c2pwrite, call.errwrite))]
    with _lock:
        popen.pid = _fork(request, streams)
    popen._child_created = True
    popen._close_pipe_fds(call.p2cread, call.p2cwrite, call.c2pread, call.c2pwrite, call.errread, call.errwrite)


def _request_for(call):
    """Describe a call of `Popen` for the server. Return None if it needs a true start."""
    is_asked_for = isinstance(call.args, list | tuple) and call.args[0] == PYTHON
    if not is_asked_for or call.pass_fds:
        return None
    # That of `Children` only ends a child with its parent, and conftest.py ends whatever is left behind.
    if call.preexec_fn and call.preexec_fn.__module__ != "geo_diloco.system.processes":
        return None
    environment = {name: os.fspath(value) for name, value in (os.environ if call.env is None else call.env).items()}
    if _settings_in(environment) != _import_settings:
        return None
    words = [os.fspath(each) for each in call.args[1:]]
    options = set()
    while words[0] in ("-P", "-u", FORK_CHILDREN):
        options.add(words.pop(0))
    if words[0].startswith("-") and words[0] not in ("-c", "-m"):
        return None
    cwd = os.path.abspath(call.cwd or ".")
    path = [os.path.join(cwd, each) for each in environment.get("PYTHONPATH", "").split(os.pathsep) if each]
    if "-P" not in options and not environment.get("PYTHONSAFEPATH"):
        path.insert(0, cwd if words[0].startswith("-") else os.path.dirname(os.path.join(cwd, words[0])))
    if _has_own_code(path, "sitecustomize", "torch", "transformers", "geo_diloco"):
        return None
    return {
        "words": words,
        "environment": environment,
        "cwd": cwd,
        "path": path,
        "new_session": call.start_new_session,
        "forks_children": FORK_CHILDREN in options or (_passes_forking_on and words[-1] == "supervised"),
    }


def _has_own_code(path, *names):
    folders = {Path(each).resolve() for each in path} - {REPOSITORY, Path(sysconfig.get_path("purelib")).resolve()}
    files = [f"{name}{ending}" for name in names for ending in (".py", "/__init__.py")]
    return any((folder / file).exists() for folder in folders for file in files)


def _connect():
    global _connection, _server
    if _connection is None:
        others = {name: value for name, value in os.environ.items() if not name.startswith(_READ_BY_IMPORTS)}
        others |= _hub_settings
        _connection, theirs = socket.socketpair()
        with theirs:
            _server = subprocess.Popen(
                [_TRUE_PYTHON, "-P", "-c", f"import {__name__} as forks; forks.main()"],
                stdin=theirs,
                stdout=subprocess.DEVNULL,
                cwd=REPOSITORY,
                env=others | _import_settings | {"PYTHONPATH": str(REPOSITORY)},
                start_new_session=True,
            )
    return _connection


def _fork(request, streams):
    """Have the server fork twice, and adopt the grandchild by ending the process in between."""
    mine, theirs = socket.socketpair()
    with mine, tempfile.TemporaryFile("w") as file, open("/proc/thread-self/ns/net", "rb") as namespace:
        json.dump(request, file)
        file.flush()
        with theirs:
            fds = [theirs.fileno(), file.fileno(), namespace.fileno(), *streams]
            socket.send_fds(_connect(), [b"."], fds)
        answer = mine.recv(32)
        assert answer, "the fork server has failed; its error is in the captured output of the first test that used it"
        child = psutil.Process(int(answer))
        prctl = ctypes.CDLL(None).prctl
        prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)  # only for a moment, or other orphans would stay as our zombies
        try:
            os.kill(child.ppid(), signal.SIGKILL)
            while child.ppid() != os.getpid():
                time.sleep(0.001)
        finally:
            prctl(_PR_SET_CHILD_SUBREAPER, 0, 0, 0, 0)
        mine.sendall(b".")
    return child.pid


# ---- the server


def main():
    """Serve the connection on the standard input."""
    os.environ["PYTORCH_NVML_BASED_CUDA_CHECK"] = "1"  # a fork cannot use CUDA once its parent has
    gc.disable()
    _load_libraries()
    _load_package()
    for finalizer in weakref.finalize._registry:  # at each fork's exit, torch would unregister its operators
        finalizer.atexit = False
    gc.freeze()
    gc.enable()
    sys.path.remove(str(REPOSITORY))
    _serve(socket.socket(fileno=os.dup(0)))


def _load_libraries():
    for name in _LIBRARIES:
        importlib.import_module(name)
    conversions = importlib.import_module("transformers.conversion_mapping")
    conversions.get_checkpoint_conversion_mapping("llama")  # compiles the patterns of all families
    _use_libraries()


def _use_libraries():
    """Build and run a model, since its libraries set much up at their first use. Nothing here starts a thread."""
    import torch
    import transformers

    sizes = {"vocab_size": 8, "hidden_size": 8, "num_hidden_layers": 1, "num_attention_heads": 1}
    config = transformers.AutoConfig.for_model("llama", intermediate_size=8, pad_token_id=0, **sizes)
    with torch.device("meta"):
        transformers.AutoModelForCausalLM.from_config(config)
    tokens = torch.ones(1, 2, dtype=torch.long)
    with torch.no_grad():
        transformers.AutoModelForCausalLM.from_config(config)(input_ids=tokens, labels=tokens)


def _load_package():
    """Import it, and do once what every fork would do at its first use."""
    from pydantic import BaseModel

    from geo_diloco.common import wording
    from geo_diloco.protocol import messages
    from geo_diloco.runtime.discovery.dht import load_library
    from geo_diloco.runtime.wire import samples, signed, status
    from geo_diloco.tape import serialization

    for name in _PACKAGES:
        package = importlib.import_module(f"geo_diloco.{name}")
        for module in pkgutil.walk_packages(package.__path__, f"{package.__name__}."):
            importlib.import_module(module.name)
    load_library()
    for name in ("cid", "ip4"):
        importlib.import_module(f"hivemind.utils.multiaddr.codecs.{name}")
    for module in (samples, status):
        for _, kind in inspect.getmembers(module, inspect.isclass):
            if BaseModel in kind.__mro__[1:]:
                kind.model_rebuild()
    for kind in (messages.Envelope, *typing.get_args(messages.Entry), *typing.get_args(messages.Message)):
        signed._checks_of(kind)
        signed._fields_to_search(kind)
    for kind in serialization._KINDS.values():
        serialization._validator(kind)
        wording._fields_with_reasons(kind)


def _serve(connection):
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # the kernel reaps the processes in between
    while fds := socket.recv_fds(connection, 1, 6)[1]:
        if os.fork() == 0:
            connection.close()
            signal.signal(signal.SIGCHLD, signal.SIG_DFL)
            if os.fork() == 0:
                _run(_become(*fds))
            for fd in fds:
                os.close(fd)
            os.wait()  # until the caller kills this process, or the grandchild finds that the caller is gone
            os._exit(0)
        for fd in fds:
            os.close(fd)
    os._exit(0)


# ---- the fork


def _become(caller, request_file, namespace, *streams):
    """Take on the state of a process that the caller has just started, and return its arguments."""
    os.dup2(request_file, _REQUEST_FD, inheritable=False)
    request = json.loads(Path(f"/proc/self/fd/{_REQUEST_FD}").read_bytes())
    if request["new_session"]:
        os.setsid()
    is_elsewhere = os.fstat(namespace).st_ino != os.stat("/proc/self/ns/net").st_ino
    if is_elsewhere and ctypes.CDLL(None).setns(namespace, _CLONE_NEWNET):
        raise OSError("cannot enter the caller's network namespace")
    for number, stream in enumerate(streams):
        os.dup2(stream, number)
    sys.stdin = open(0, closefd=False)  # noqa: SIM115
    sys.stdout = io.TextIOWrapper(io.FileIO(1, "w", closefd=False), write_through=True)
    sys.stderr = io.TextIOWrapper(io.FileIO(2, "w", closefd=False), write_through=True, errors="backslashreplace")
    os.chdir(request["cwd"])
    has_other_settings = any(os.environ.get(name) != request["environment"].get(name) for name in _HUB_SETTINGS)
    os.environ.clear()
    os.environ.update(request["environment"])
    if has_other_settings:
        importlib.reload(sys.modules["huggingface_hub.constants"])
    sys.executable = _TRUE_PYTHON
    subprocess.Popen._execute_child = _execute_child
    signal.signal(signal.SIGINT, signal.default_int_handler)
    for folder in request["path"]:
        sys.path_importer_cache.pop(folder, None)
    tempfile.tempdir = None
    sys.modules["numpy"].random.seed()
    sys.modules["torch"].default_generator.seed()
    os.write(caller, str(os.getpid()).encode())
    if not os.read(caller, 1):
        os._exit(1)
    for fd in (caller, request_file, namespace, *streams):
        os.close(fd)
    if request["forks_children"]:
        _serve_children()
    sys.path[:0] = request["path"]
    if pacing.VARIABLE in os.environ:
        pacing.install()
    _fork_the_supervised(passes_forking_on=request["forks_children"])
    return request["words"]


def _fork_the_supervised(passes_forking_on):
    """Make the peer of a single run's `join` a fork of its supervisor, so that it has all of that one's patches."""
    from geo_diloco.serving import supervised

    supervise = inspect.unwrap(supervised.supervise)

    @functools.wraps(supervise)
    def with_forks(*arguments, **options):
        global _passes_forking_on
        _passes_forking_on = passes_forking_on
        sys.modules.pop("geo_diloco.__main__", None)  # runpy would warn that a test's wrapper has imported it
        _serve_children()
        return supervise(*arguments, **options)

    supervised.supervise = with_forks


def _serve_children():
    """Fork a server for this process, while it has no threads."""
    global _connection
    if _connection is not None:
        _connection.close()
    _connection, theirs = socket.socketpair()
    if os.fork() == 0:
        _connection.close()
        _connection = None
        os.close(_REQUEST_FD)
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):  # the command's handlers are not for its forks
            if callable(signal.getsignal(number)):
                signal.signal(number, signal.SIG_DFL)
        _serve(theirs)
    theirs.close()
    install()
    sys.executable = PYTHON


def _run(words):
    """Run a program and end as the interpreter would, without the second that it spends on unloading torch."""
    status = 0
    try:
        if words[0] == "-m":
            sys.argv = words[1:]
            runpy.run_module(words[1], run_name="__main__", alter_sys=True)
        elif words[0] == "-c":
            sys.argv = ["-c", *words[2:]]
            sys.modules["__main__"] = types.ModuleType("__main__")
            exec(compile(words[1], "<string>", "exec"), vars(sys.modules["__main__"]))
        else:
            sys.argv = words
            runpy.run_path(words[0], run_name="__main__")
    except SystemExit as exc:
        status = exc.code or 0
        if not isinstance(status, int):
            print(status, file=sys.stderr)
            status = 1
    except BaseException as exc:
        sys.excepthook(type(exc), exc, exc.__traceback__)
        status = -signal.SIGINT if isinstance(exc, KeyboardInterrupt) else 1
    try:
        threading._shutdown()
        atexit._run_exitfuncs()
        sys.stdout.flush()
    finally:
        if status < 0:
            signal.signal(-status, signal.SIG_DFL)
            os.kill(os.getpid(), -status)
        os._exit(status)
