"""The command line, with the changes that make a journey independent of its host.

- A learner records its steps, and pauses once it has trained the tokens that the test allows.
- A learner that compiles is ready only after that, or the others would finish a tiny run without it.
- The founder stays after the run's end until `MINUTE_IS_OVER` arrives, instead of for a minute.
- A relay takes its peers to be on different networks, so they do not bypass it.
- A volunteer keeps its priority, so that other tests do not starve it.
- A tiny base can be streamed, although any machine has room for it.
- A tiny model's small steps can count as efficient, as those of a real model are.
- The machines of a group have different host names, so each may have a seat among the electors.
- `finetune`, a group's owner, and their learners and standbys find no hivemind, as on Windows.
- SIGHUP reaches the command, even if the tests run under nohup.
"""

import os
import signal
import socket
import sys
import threading
import time
from pathlib import Path
from unittest.mock import patch

from tests.support import pacing

STEPS_VARIABLE = "JOURNEY_STEPS"
"""Names a learner's file of steps, which has a line with the tokens of each, and a 0 whenever it is ready."""
ALLOWANCE_FILE = "allowance"
"""Beside the files of steps: the tokens after which each learner pauses."""
ANSWERS_VARIABLE = "JOURNEY_ANSWERS"
"""Names a pipe that stands in for the terminal's input."""
GROUP_VARIABLE = "JOURNEY_GROUP"
"""Makes the learners that `finetune` and a member start record their steps too."""
STREAMS_VARIABLE = "JOURNEY_STREAMS"
"""Makes a learner, founder or standby treat a LoRA run's base as too large to hold."""
SPLITS_VARIABLE = "JOURNEY_SPLITS"
"""Makes a learner take steps of the planned size, however little of their time goes into the tokens."""
GPU_VARIABLE = "JOURNEY_GPU"
"""Gives the machine the card of `gpu.py`."""
DHT_VARIABLE = "JOURNEY_DHT"
"""Lets a machine of a group keep hivemind."""
MINUTE_IS_OVER = signal.SIGUSR1
_REASON = "the test's allowance is used up"


def read_steps(steps):
    return list(map(int, steps.read_text().split())) if steps.exists() else []


def limit_training(steps):
    from geo_diloco import Learner

    if SPLITS_VARIABLE in os.environ:
        from geo_diloco.learner import step_size

        step_size.THROUGHPUT_MIN = 0.0
    pacing.install()  # only a fork has done it already
    step = Learner.step
    wait_if_paused = Learner.wait_if_paused
    is_ready = False

    def record(tokens):
        with steps.open("a") as file:
            file.write(f"{tokens}\n")

    def is_allowed():
        return sum(read_steps(steps)) < float(steps.with_name(ALLOWANCE_FILE).read_text())

    def resume_when_allowed(control):
        while not is_allowed():
            time.sleep(0.05)
        control.resume(_REASON)

    def wait_for_allowance(learner):
        nonlocal is_ready
        if not is_allowed():
            learner.control.pause(_REASON)
            threading.Thread(target=resume_when_allowed, args=(learner.control,), daemon=True).start()
        if not is_ready:
            is_ready = True
            record(0)
        return wait_if_paused(learner)

    def recorded_step(learner, tokens, loss=None):
        record(tokens)
        return step(learner, tokens, loss)

    Learner.wait_if_paused = wait_for_allowance
    if "--compile" in sys.argv:
        from geo_diloco.learner.loop.fast_path import FastPath

        FastPath.check = patch.object(Learner, "wait_if_paused", wait_if_paused)(FastPath.check)
    Learner.step = recorded_step


def _linger_until_told():
    from geo_diloco.node.api import launch

    launch.LINGER_S = float("inf")
    signal.signal(MINUTE_IS_OVER, lambda *_: setattr(launch, "LINGER_S", 0.0))


def _separate_sites():
    from geo_diloco.runtime.bootstrap.relay import server

    server._is_same_site = lambda *_: False


def _keep_priority():
    from geo_diloco.node.control import volunteer

    volunteer.lower_priority = lambda: False


def name_machine():
    socket.gethostname = lambda: Path(os.environ["XDG_STATE_HOME"]).name


def hide_hivemind():
    """A fork has imported it already."""
    if DHT_VARIABLE not in os.environ:
        imported = [name for name in sys.modules if name.startswith("hivemind.")]
        sys.modules.update(dict.fromkeys(["hivemind", *imported]))


def _use_recording_learners():
    from geo_diloco.node.processes import process

    process.PROGRAM = "tests.journeys.group_learner"


def _stream_base():
    from geo_diloco.learner.evaluation import cost
    from geo_diloco.models import base_weights
    from geo_diloco.node.resources import fitting

    forms = fitting._base_forms
    fitting._base_forms = lambda *arguments: forms(*arguments)[-1:]
    base_weights.LARGE_BASE_BYTES = cost.LARGE_PARAMETERS = 0


def main():
    from geo_diloco.__main__ import main as run_command

    signal.signal(signal.SIGHUP, signal.SIG_DFL)
    if sys.argv[1] == "join" and GROUP_VARIABLE not in os.environ:
        limit_training(Path(os.environ[STEPS_VARIABLE]))
    if sys.argv[1] in ("start", "extend"):
        _linger_until_told()
    if GROUP_VARIABLE in os.environ:
        name_machine()
        _use_recording_learners()
    if sys.argv[1] in ("finetune", "group") or "--group" in sys.argv:
        hide_hivemind()
    if sys.argv[1] in ("bootstrap", "relay"):
        _separate_sites()
    if "--volunteer" in sys.argv:
        _keep_priority()
    if STREAMS_VARIABLE in os.environ:
        _stream_base()
    if GPU_VARIABLE in os.environ and sys.argv[1] in ("finetune", "join", "chat"):
        from tests.journeys import gpu

        gpu.use_card()
    if ANSWERS_VARIABLE in os.environ:
        sys.stdin = open(os.environ[ANSWERS_VARIABLE])  # noqa: SIM115
        from geo_diloco.cli import options

        options.has_terminal = lambda: True
    run_command()


if __name__ == "__main__":
    main()
