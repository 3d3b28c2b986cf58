"""Learners and commands that cannot import hivemind, in a run that loses its founder."""

from __future__ import annotations

import json
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from geo_diloco.runtime.wire.invite import Invite
from tests.support.elected_run import SmallRun, told_in
from tests.support.waiting import LIMIT_S
from tests.support.without_hivemind import launcher_without_hivemind

pytestmark = [pytest.mark.integration, pytest.mark.timeout(900), pytest.mark.slow]


class RunWithoutHivemind(SmallRun):
    """Only the servers have hivemind. Every other process is a new machine, without saved contacts."""

    def launcher(self, name: str) -> tuple[str, ...]:
        if name.startswith(("bootstrap", "founder", "standby")):
            return ()
        return launcher_without_hivemind(self.root / f"machine-of-{name}")

    def _start(self, name: str, *arguments: str) -> Any:
        if name == "learner-1":  # only the chain can lead it to the next syncer
            invite = replace(Invite.parse(arguments[1]), bootstrap_urls=())
            arguments = (arguments[0], invite.to_string(), *arguments[2:])
        return super()._start(name, *arguments)

    def printed_json(self, name: str) -> dict[str, Any]:
        lines = (self.root / f"{name}.log").read_text().splitlines()
        return next((json.loads(line) for line in lines if line.startswith("{")), {})


def test_peers_without_hivemind_follow_a_failover_and_find_the_successor(tmp_path: Path) -> None:
    with closing(RunWithoutHivemind(tmp_path, num_commits=10_000)) as run:
        run._start("bootstrap", "bootstrap", "--port=0", "--http-port=0", "--json", f"--state-dir={tmp_path}/bootstrap")
        url = run.wait(lambda: run.printed_json("bootstrap"), "the bootstrap")["urls"][0]
        run.founder_flags = ("--bootstrap", url)
        run.begin(num_learners=1)
        founder = tmp_path / "founder"
        syncer, status = run.wait_syncer()
        run.kill(founder)
        if syncer == founder:
            run.wait_successor(founder, status["term"])

        run.start_learner(2)
        flags = {"status": ["--json"], "doctor": ["--json"], "export": ["--to", str(tmp_path / "model")]}
        commands = [run._start(name, name, run._ready["invite"], *more) for name, more in flags.items()]
        assert [each.wait(LIMIT_S) for each in commands] == [0, 0, 0], run.peers.last_output()
        assert run.printed_json("status")["commits"] >= status["commits"]
        checks = {(each["check"], each["state"]) for each in run.printed_json("doctor")["checks"]}
        assert {("install", "ok"), ("syncer", "ok"), ("bootstrap", "ok"), ("bootstrap", "skipped")} <= checks
        assert any((tmp_path / "model").glob("*.safetensors"))

        run.finish()
        run.end()
        run.check()
        for folder in map(run.learner_dir, run.learners):
            assert not [line for line in told_in(folder) if "no bootstrap" in line or "DHT address" in line]
