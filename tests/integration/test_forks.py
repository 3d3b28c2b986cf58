"""A fork must behave as the process that a test asked for, or the tests that use one prove nothing."""

import os
import signal
import subprocess
import sys

import pytest

from tests.support.forks import FORK_CHILDREN, PYTHON, stop

pytestmark = [pytest.mark.integration, pytest.mark.slow]

REPORT = """
import atexit, os, sys
atexit.register(print, "at exit")
print(sys.argv, os.getcwd(), os.getppid(), os.environ["GREETING"], input())
sys.exit(3)
"""
IS_FORK = "import sys; print('torch' in sys.modules)"


@pytest.mark.parametrize("code", [REPORT, "raise SystemExit('why')", "1 / 0", "raise KeyboardInterrupt"])
def test_a_fork_gives_the_output_and_status_of_a_true_start(tmp_path, code):
    def outcome(python):
        options = {"cwd": tmp_path, "env": os.environ | {"GREETING": "hello"}, "input": b"typed"}
        done = subprocess.run([python, "-c", code, "word"], capture_output=True, **options)
        return done.returncode, done.stdout, done.stderr.splitlines()[-1:]

    assert outcome(PYTHON) == outcome(sys.executable)


def test_a_fork_can_be_killed():
    with subprocess.Popen([PYTHON, "-c", "input()"], stdin=subprocess.PIPE) as process:
        process.kill()
        assert process.wait() == -signal.SIGKILL


def test_other_libraries_and_other_import_settings_get_a_true_start(tmp_path):
    def is_fork(**variables):
        return subprocess.check_output([PYTHON, "-c", IS_FORK], env=os.environ | variables) == b"True\n"

    (tmp_path / "transformers").mkdir()
    assert is_fork(PYTHONPATH=str(tmp_path)), "a cache folder has that name too"
    (tmp_path / "transformers/__init__.py").touch()
    assert not is_fork(PYTHONPATH=str(tmp_path))
    assert not is_fork(OMP_NUM_THREADS="2")


def test_a_fork_uses_its_own_hub_cache(tmp_path):
    code = f"{IS_FORK}; from huggingface_hub import constants; print(constants.HF_HUB_CACHE)"
    output = subprocess.check_output([PYTHON, "-c", code], env=os.environ | {"HF_HUB_CACHE": str(tmp_path)}, text=True)
    assert output.splitlines() == ["True", str(tmp_path)]


def test_other_code_gets_a_true_start_and_nothing_of_the_current_package(tmp_path):
    (tmp_path / "geo_diloco").mkdir()
    (tmp_path / "geo_diloco/__init__.py").write_text("__version__ = 'other'")
    code = f"{IS_FORK}; print(any('geo_diloco' in name for name in sys.modules))"
    code += "; import geo_diloco; print(geo_diloco.__version__)"
    parent = f"import subprocess, sys; {code}; subprocess.run([sys.executable, '-P', '-c', {code!r}])"
    environment = os.environ | {"PYTHONPATH": str(tmp_path)}
    output = subprocess.check_output([PYTHON, FORK_CHILDREN, "-P", "-c", parent], env=environment, text=True)
    assert output.split() == ["False", "False", "other"] * 2


def test_a_fork_can_start_forks():
    code = f"import subprocess, sys; subprocess.run([sys.executable, '-c', {IS_FORK!r}])"
    assert subprocess.check_output([PYTHON, FORK_CHILDREN, "-c", code]) == b"True\n"


def test_the_server_starts_while_a_test_makes_all_children_forks(monkeypatch):
    stop()
    monkeypatch.setattr(sys, "executable", PYTHON)
    assert subprocess.check_output([sys.executable, "-c", IS_FORK]) == b"True\n"
