"""Standard streams after their terminal or reader is gone, in real processes."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from tests.support.systems import unix_only
from tests.support.waiting import LIMIT_S

SCRIPT = """
import sys
from geo_diloco.system import outlive_terminal
held = sys.stderr
outlive_terminal(hung_up=sys.argv[1] == "True")
print("now", flush=True)
held.write("now\\n")
print("at exit", end="")
"""


@unix_only
@pytest.mark.parametrize(
    ("opener", "unbuffered", "hung_up", "survives"),
    [
        ("openpty", "", False, True),
        ("openpty", "1", False, True),
        ("pipe", "", True, True),
        ("pipe", "", False, False),
    ],
)
def test_writes_succeed_after_a_hangup_but_not_into_any_broken_pipe(opener, unbuffered, hung_up, survives) -> None:
    reader, writer = getattr(os, opener)()
    os.close(reader)
    command, env = [sys.executable, "-c", SCRIPT, str(hung_up)], os.environ | {"PYTHONUNBUFFERED": unbuffered}
    with open(writer, "wb") as file:
        status = subprocess.run(command, stdout=file, stderr=file, env=env, timeout=LIMIT_S).returncode
    assert (status == 0) == survives
