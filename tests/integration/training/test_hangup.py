"""Closing the terminal of a real process."""

from __future__ import annotations

import fcntl
import os
import select
import signal
import subprocess
import sys
import termios
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from geo_diloco.config.manifest_toml import toml_from_manifest
from geo_diloco.learner.checkpoint.store import load_learner
from geo_diloco.manifest import DataSpec, EvalSpec, ModelSpec, RunManifest, SyncSpec
from tests.support.waiting import LIMIT_S

pytestmark = [pytest.mark.integration, pytest.mark.slow]

MANIFEST = RunManifest(
    model=ModelSpec(factory="tests.support.tiny_language:tiny_language", factory_arguments={"width": 8}),
    sync=SyncSpec(num_fragments=2, interval_steps=6),
    data=DataSpec(batch_size=2, sequence_length=16),
    evaluation=EvalSpec(every_seconds=0),
)
SCRIPT = """
import pathlib, sys, torch, geo_diloco
with geo_diloco.join(sys.argv[1], run_dir=sys.argv[2], save_every_s=3600) as peer:
    model = peer.build_model()
    optimizer = torch.optim.AdamW(model.parameters())
    learner = peer.attach(model, optimizer)
    for batch in peer.data():
        model(batch, batch).loss.backward()
        optimizer.step()
        for _ in range(1000):
            print(f"step {learner.num_steps}.")
print("done")
pathlib.Path(sys.argv[2], "steps").write_text(str(learner.num_steps))
"""


@contextmanager
def in_terminal(*arguments: object, until: str) -> Iterator[None]:
    """Run Python in a terminal until it prints `until`. Close the terminal after the block, and expect status 0."""
    terminal, device = os.openpty()

    def take_terminal() -> None:
        fcntl.ioctl(0, termios.TIOCSCTTY, 0)
        signal.signal(signal.SIGHUP, signal.SIG_DFL)  # the tests may run under nohup

    streams = dict.fromkeys(("stdin", "stdout", "stderr"), device)
    command = [sys.executable, *map(str, arguments)]
    with subprocess.Popen(command, start_new_session=True, preexec_fn=take_terminal, **streams) as process:
        os.close(device)
        try:
            with open(terminal, "rb", buffering=0) as screen:
                output = b""
                while until.encode() not in output:
                    assert select.select([screen], [], [], LIMIT_S)[0], output
                    try:
                        output += screen.read(1 << 16)
                    except OSError:
                        pytest.fail(f"the process ended early:\n{output.decode()}")
                yield
            assert process.wait(LIMIT_S) == 0
        finally:
            process.kill()


def test_a_script_that_prints_saves_its_last_step_and_the_founder_leaves_cleanly(
    tmp_path: Path, repository: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(repository)
    founder, learner, manifest = tmp_path / "founder", tmp_path / "learner", tmp_path / "run.toml"
    manifest.write_text(toml_from_manifest(MANIFEST))
    with (
        in_terminal("-m", "geo_diloco", "start", manifest, "--run-dir", founder, "--port", 0, until="Ctrl-C"),
        in_terminal("-c", SCRIPT, founder / "invite-learner.txt", learner, until="step 3."),
    ):
        pass
    assert load_learner(learner / "checkpoint").step == int((learner / "steps").read_text()) >= 3
    for folder in (founder, learner):
        assert "SIGHUP: leaving" in (folder / "log.jsonl").read_text()


def test_a_bootstrap_leaves_cleanly(tmp_path: Path) -> None:
    where = ("--host", "127.0.0.1", "--port", 0, "--state-dir", tmp_path)
    with in_terminal("-m", "geo_diloco", "bootstrap", *where, until="/p2p/"):
        assert any(tmp_path.iterdir())
