"""A group serves run after run, with real processes."""

import json
import math
import re
import signal
import sys
from contextlib import ExitStack

import psutil
import pytest

from benchmarks.support.namespaces import Namespaces
from tests.journeys import checks, command
from tests.journeys.choices import Journey
from tests.journeys.group import FinetuneRun
from tests.journeys.run import Run
from tests.support.net.tinyproxy import require_network_tools
from tests.support.ports import free_port
from tests.support.small_group import FIRST, base_of, with_machines

pytestmark = [pytest.mark.integration, pytest.mark.slow, pytest.mark.paced]

SECOND = Journey.named("calm-gpt2_fp32-default-lora-messages-finetune-syncer_folder-3")
IDLE_BYTES_MAX = 150e6


def test_members_behind_routers_join_once_and_serve_three_runs(tmp_path):
    require_network_tools()
    owner, restarted, small, removed = machines = [f"learner{index}" for index in range(4)]
    hosts = {"relay": 0} | {name: 1 + index for index, name in enumerate(machines)}
    with ExitStack() as stack:
        network = stack.enter_context(Namespaces(9))
        for name in machines:
            network.place_behind(hosts[name], hosts[name] + 4, nat=True)
        run = FinetuneRun(tmp_path, with_machines(4), base_of(FIRST), lambda name: network.inside(hosts.get(name, 1)))
        stack.enter_context(run)

        def start_relay():
            run.begin("relay", "relay", network.address(0), "--json")
            return run.wait_printed("relay")["relay"]

        run.create("--relay", start_relay())
        run.start_member(restarted)
        run.start_member(small, "--max-disk", "100kB")
        run.start_member(removed)
        run.wait_waiting(run.member_names)

        # One member is too small, and one is killed midway.
        run.finetune("first")
        run.wait_ready([owner, restarted, removed])
        run.reach_midway()
        run.restart(restarted, lambda: run.start_member(restarted))
        run.finish(3)
        for side in (owner, small):
            assert "--max-disk" in run.log(side)
        assert f"{small}: skipped" in run.log(owner)

        # The relay restarts between runs. Then the owner's command is killed, and a member is removed.
        assert run.stop("relay") == 0
        run.wait(lambda: "the relay does not answer" in run.log(restarted), "the member to miss the relay")
        start_relay()
        assert run.stop(small) == 0
        run.start_member(small)
        run.wait_waiting([small])
        run.finetune("second", model=base_of(SECOND))
        run.wait_ready(machines)
        run.reach_midway()
        run.restart(owner, run.repeat)
        run.may_fail = {removed}
        run.ask("group", "remove", "lab", removed)
        assert run.ended(removed) == 4
        run.wait(lambda: run.status_now()["access"]["revoked"], "the member's invite to be revoked")
        run.finish(3)
        assert not list(run.state_of(removed).glob("memberships/*/group-*"))

        bases = {each: each.stat().st_ino for each in run.state_of(restarted).glob("memberships/*/group-bases/*")}

        # The removed member returns with the old invite, under a new key.
        run.start_member(removed)
        run.finetune("third")
        assert run.ended(removed) == 4
        run.wait_ready([owner, restarted, small])
        run.reach_midway()
        run.finish(3)
        assert run.trained_by(removed) == 0

        members = run.members()
        assert {name: (each["runs"], each["state"]) for name, each in members.items()} == {
            restarted: (3, "idle"),
            small: (2, "idle"),
        }
        for name in ("first", "second", "third"):
            assert checks.Export(tmp_path / name).facts["final"]
        assert bases == {each: each.stat().st_ino for each in bases}, "a base was downloaded again"
        assert sum(each.stat().st_size > 100_000 for each in bases) == 2
        run.member_names.remove(removed)
        run.end()
        checks.no_traceback(run)


@pytest.mark.parametrize("runs", [1, pytest.param(100, marks=[pytest.mark.weekly, pytest.mark.timeout(7200)])])
def test_an_idle_member_stays_small_and_obeys_its_user(runs, tmp_path):
    with FinetuneRun(tmp_path, with_machines(2), base_of(FIRST)) as run:
        (member,) = run.member_names
        run.create("--announce", "127.0.0.1", "--port", free_port(2))
        variables = {"XDG_STATE_HOME": str(run.state_of(member).parent), "XDG_CONFIG_HOME": str(tmp_path / "config")}

        def as_member(*arguments):
            run.begin("user", *arguments, variables=variables)
            run.expect_end("user")
            return run.log("user")

        true_start = sys.executable, "-m", "geo_diloco", "join", run.invite, "--name", member, "--at-login"
        process = run.launch(member, *true_start, environment=run._environment | variables)
        run.wait_waiting([member])
        assert run.members()[member]["state"] == "idle"
        usage = [_use_after_a_run(run, psutil.Process(process.pid), number) for number in range(runs)]
        print(f"memory, open files and disk after the first, the tenth and the last run: {usage[:10:9]}, {usage[-1]}")
        memory, files, disk = zip(*usage, strict=True)
        assert max(memory) < min(IDLE_BYTES_MAX, memory[0] + 5e6)
        assert max(files) <= files[0] + 2
        assert max(disk) == disk[0]
        assert not list(run.state_of(member).glob("runs/*"))
        assert run.members()[member]["runs"] == runs
        assert list((tmp_path / "config").rglob("geo-diloco-lab-*"))

        run.begin("user", "status", variables=variables)
        assert run.ended("user") != 0
        assert "is a member of lab, and has no run" in run.log("user")
        assert "is paused" in as_member("pause")
        assert run.members()[member]["state"] == "resting"
        assert "is idle" in as_member("resume")

        as_member("group", "leave")
        assert run.ended(member) == 0
        assert not list((tmp_path / "config").rglob("geo-diloco-lab-*"))
        assert not list(run.state_of(member).glob("memberships/*/group-*"))
        assert run.members()[member]["state"] == "offline"


def _use_after_a_run(run, member, number):
    """The owner's machine is held back, so the member trains the whole run."""
    (name,) = run.member_names
    run.finetune(f"model-{number}", "--epochs", 0.1)
    run.expect_end(run.owner)
    run.wait(lambda: not (member.children() or run.run_folders(name)), "the member to be idle")
    disk = sum(each.stat().st_size for each in run.state_of(name).rglob("*") if each.is_file())
    return member.memory_info().rss, member.num_fds(), disk


def test_a_groups_run_takes_an_invited_learner_and_a_standby_while_a_second_finetune_waits(tmp_path):
    with FinetuneRun(tmp_path, with_machines(2), base_of(FIRST)) as run:
        run.gather()
        run.finetune("model")
        run.wait_ready(run.learners)
        run.begin("next", *run.arguments, "--epochs", 0.5, "--to", "second")
        run.wait_said("next", "waiting for an earlier")
        relay = run.printed("relay")["relay"]
        flags = "--no-train", "--relay", relay, "--host", "127.0.0.1", "--port", 0, "--run-dir", "standby"
        run.begin("standby", "join", run.folder / "invite.txt", *flags)
        steps = {command.STEPS_VARIABLE: str(tmp_path / "guest.steps")}
        arguments = "join", run.folder / "invite-learner.txt", "--run-dir", "guest"
        Run.begin(run, "guest", *arguments, variables=steps)
        run.wait(lambda: run._starts_of("guest"), "the invited learner")
        run.wait(lambda: any(each["stored_seq"] is not None for each in _standbys(run)), "the standby")
        run.reach_midway()
        founder = run.status_now()["peer"]
        run.command("handover", run.folder)
        run.wait(lambda: run.status_now()["peer"] != founder, "the standby to take over")
        assert len(list(run.state_of(run.owner).glob("runs/*/manifest.json"))) == 1
        run.processes["next"].send_signal(signal.SIGSTOP)  # so that the tokens below are those of the first run
        run.finish(3)
        run.expect_end("guest")
        assert checks.Export(tmp_path / "model").facts["final"]
        assert json.loads((tmp_path / "guest/summary.json").read_text())["tokens_merged"] > 0
        assert run.members()[run.member_names[0]]["tokens"] > 0
        assert "held-out" in run.log(run.owner).rpartition("final model")[2].lower()

        run.processes["next"].send_signal(signal.SIGCONT)
        run.expect_end("next")
        assert checks.Export(tmp_path / "second").facts["final"]
        assert run.log(run.member_names[0]).count(": training") == 2
        checks.no_traceback(run)


def _standbys(run):
    return run.status_now()["election"]["standbys"]


def test_alone_it_opens_no_port_and_resumes_after_ctrl_c(tmp_path):
    with FinetuneRun(tmp_path, with_machines(1), base_of(FIRST)) as run:
        run.finetune("model")
        run.wait_ready(run.learners)
        run.reach_midway()
        owner = psutil.Process(run.processes[run.owner].pid)
        for process in (owner, *owner.children(recursive=True)):
            assert not process.net_connections("inet")
        assert run.stop(run.owner, signal.SIGINT) == 130
        assert run.log(run.owner).endswith("run the same command to resume\n")
        run.begin("stopped", "status", run.folder)
        assert run.ended("stopped") == 3
        assert re.search(r"is stopped at \d+%; .* geo-diloco finetune .*--to model", run.log("stopped"))

        run.repeat()
        run.allow(math.inf)
        run.expect_end(run.owner)
        assert "Verdict" in run.log(run.owner).partition("saved the model in model")[2]
        assert run.trained() < 1.2 * run.budget
        assert [each["state"] for each in run.ask("runs")] == ["finished"]
        assert not list(run.folder.glob("peer-*"))
