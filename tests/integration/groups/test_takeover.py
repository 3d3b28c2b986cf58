"""A group's run outlives its owner's machine. The journeys have a run that finishes without it."""

import json
import math
import signal

import pytest

from geo_diloco.node.folder.rundir import is_held
from geo_diloco.runtime.storage.chain import read_log, winning_chain
from tests.journeys import checks
from tests.journeys.group import FinetuneRun
from tests.support.ports import free_port
from tests.support.small_group import FIRST, base_of, with_machines

pytestmark = [pytest.mark.integration, pytest.mark.slow, pytest.mark.paced]


def commits_of(run):
    return [digest for digest, entry in winning_chain(read_log(run.folder / "chain.jsonl")) if entry.kind == "commit"]


def test_the_owner_returns_stops_everybody_and_outlasts_the_trusted_member(tmp_path):
    with FinetuneRun(tmp_path, with_machines(3), base_of(FIRST)) as run:
        trusted, other = run.member_names
        run.gather()
        run.finetune("model", "--epochs", 4)
        run.wait_ready(run.learners)
        run.wait_said(run.owner, "to let a member take over, run `geo-diloco group trust lab MEMBER`")
        run.trust(trusted)
        run.lose_owner()

        run.repeat()
        run.wait_said(run.owner, f"{trusted} (the syncer)")
        assert run.stop(run.owner, signal.SIGINT) == 130
        for name in run.member_names:
            run.wait_said(name, "stopped training: the owner has stopped the run")

        # A closed terminal leaves the run to the member, which is then lost for good.
        run.repeat()
        run.wait_said(run.owner, "the run would survive this machine")
        assert run.stop(run.owner, signal.SIGHUP) == 128 + signal.SIGHUP
        assert f"{trusted} goes on with the run" in run.log(run.owner)
        known = commits_of(run)
        run.allow(0.6)
        run.wait(lambda: run.wait_syncer(is_owner=False)["commits"] > len(known), "a commit of the member")
        assert run.ask("status", run.folder)["commits"] > len(known)
        assert run.stop(trusted) == 0
        run.repeat()
        short_id = run.members()[trusted]["id"][:8]
        run.wait_said(run.owner, f"run `geo-diloco group trust lab {short_id} --revoke`")
        run.trust(short_id, "--revoke", "--yes")
        run.wait_syncer(is_owner=True)
        run.wait(lambda: run.status_now()["access"]["revoked"], "the standby's invite to be revoked")
        run.finish(2)

        assert checks.Export(tmp_path / "model").facts["final"]
        assert commits_of(run)[: len(known)] == known
        run.wait(lambda: not run.run_folders(other), "the run's files to be deleted")
        checks.no_traceback(run)


def test_a_finished_model_waits_until_its_holder_can_serve_it(tmp_path):
    with FinetuneRun(tmp_path, with_machines(2), base_of(FIRST)) as run:
        (holder,) = run.member_names
        run.gather()
        run.trust(holder)
        run.finetune("model", "--epochs", 0.5, "--detach")
        run.expect_end(run.owner)
        run.arguments = run.arguments[:-1]
        run.wait_ready([holder])
        run.allow(math.inf)
        run.wait(lambda: list(run.state_of(holder).glob("memberships/*/*/standby/complete")), "the report")
        (standby,) = run.state_of(holder).glob("memberships/*/*/standby")
        finished = winning_chain(read_log(standby / "chain.jsonl"))
        run.stop_member(holder)
        run.start_member(holder, "--max-memory", "20MB")
        run.wait_waiting([holder])

        run.repeat()
        run.wait_said(run.owner, f"waiting for the finished model, but {holder} could not stand by")
        assert "--max-memory" in run.log(run.owner)
        assert "an election needs 1 more" not in run.log(run.owner)
        assert "the standby gets 40% of each limit" in run.log(holder)
        assert run.stop(run.owner, signal.SIGINT) == 130
        run.fail_to_remove(holder)
        assert run.members()[holder]["holds_model"]

        run.stop_member(holder)
        run.start_member(holder)
        run.repeat()
        run.expect_end(run.owner)
        assert checks.Export(tmp_path / "model").facts["final"]
        (chain,) = run.state_of(run.owner).glob("runs/*/chain.jsonl")
        assert winning_chain(read_log(chain))[: len(finished)] == finished
        run.wait(lambda: not run.run_folders(holder), "the run's files to be deleted")
        checks.no_traceback(run)


def test_a_member_that_serves_a_run_without_its_owner_loses_that_right_while_another_command_waits(tmp_path):
    with FinetuneRun(tmp_path, with_machines(2), base_of(FIRST)) as run:
        (member,) = run.member_names
        run.gather()
        run.trust(member)
        run.finetune("model", "--detach")
        run.expect_end(run.owner)
        run.wait_ready([member])
        run.begin("next", *run.arguments[:-1], "--epochs", 0.5, "--to", "second")
        run.wait_said("next", "waiting for an earlier")
        (standby,) = run.state_of(member).glob("memberships/*/*/standby")

        run.processes[member].send_signal(signal.SIGSTOP)  # like a member that ignores the owner; its standby runs on
        try:
            assert "may no longer take over" in run.command("group", "trust", "lab", member, "--revoke")
            run.wait(lambda: not is_held(standby), "the standby to stop")
        finally:
            run.processes[member].send_signal(signal.SIGCONT)
        invites = run.ask("access", run.folder)["invites"]
        assert {each["state"] for each in invites if each["role"] == "standby"} == {"revoked"}
        run.allow(math.inf)
        run.expect_end("next")
        assert checks.Export(tmp_path / "second").facts["final"]
        checks.no_traceback(run)


def test_a_site_of_two_nodes_takes_over_a_pretraining_run_and_its_extension(tmp_path):
    with FinetuneRun(tmp_path, with_machines(2), base_of(FIRST)) as run:
        (site,) = run.member_names
        run.create("--announce", "127.0.0.1", "--port", free_port(2))
        port = free_port()
        run.member_names.append("node")
        flags = "--name", site, "--parallel", "fsdp", "--announce", "127.0.0.1", "--host", "127.0.0.1", "--port", 0
        for node, name in enumerate(run.member_names):
            job = "--nnodes=2", f"--node-rank={node}", f"--master-port={port}"
            run.start_member(name, *flags, job=job)
        run.wait_waiting([site])
        run.trust(site)
        plan = "--from-scratch", "--data", "rows.jsonl", "--device", "cpu", "--epochs", 1, "--sequence-length", 80
        run.command("init", "run.toml", "--model", run.start_folder, *plan)
        run.budget = 1
        run.allow(0)

        assert f"{site} goes on with the run" in run.command("start", "run.toml", "--group", "lab", "--detach")
        assert run.members()[site]["state"] == "training"
        assert "handed over" in run.command("runs")
        assert not run.ask("status")["is_founder"]
        run.allow(math.inf)
        run.wait_said(site, "finished, with")
        run.wait(lambda: run.members()[site]["holds_model"], "the site to hold the model")
        assert "The run is finished" in run.command("start", "run.toml", "--group", "lab")
        run.wait(lambda: not run.run_folders(site), "the run's files to be deleted")

        (run.folder,) = (each.parent for each in run.state_of(run.owner).glob("runs/*/key.pem"))
        assert json.loads((run.folder / "manifest.json").read_text())["admission"] == "token"
        first = run.ask("status", run.folder)
        run.command("extend", run.folder, "--set", f"tokens={2 * first['tokens_total']}")
        run.command("export", run.folder, "--to", "model")
        facts = checks.Export(tmp_path / "model").facts
        assert facts["final"]
        assert facts["heldout_loss"] < first["heldout"][-1][1] < first["heldout"][0][1]
        assert run.members()[site]["device"] == "2 x cpu"
        run.stop_member(site)
        assert run.ended("node") == 0

        run.start_member(site, job=("--nproc-per-node=1", f"--master-port={free_port()}"))
        run.wait_waiting([site])
        (membership,) = run.state_of(site).glob("memberships/*/")
        assert is_held(membership)
        run.may_fail = {site}
        run.processes[site].kill()
        run.wait(lambda: not is_held(membership), "the member to follow its torchrun")
        checks.no_traceback(run)
