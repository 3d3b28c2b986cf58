"""A group's run outlives its owner's machine. The journeys have a run that finishes without it."""

import json
import math
import signal

import pytest

from geo_diloco.node.folder.rundir import is_held
from geo_diloco.runtime.storage.chain import read_log, winning_chain
from tests.integration.groups.test_group_life import FIRST, base_of, with_machines
from tests.journeys import checks
from tests.journeys.group import FinetuneRun
from tests.support.ports import free_port

pytestmark = [pytest.mark.integration, pytest.mark.slow]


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
        run.wait_said(run.owner, f"run `geo-diloco group trust lab {trusted} --revoke`")
        run.trust(trusted, "--revoke")
        run.wait_syncer(is_owner=True)
        run.wait(lambda: run.status_now()["access"]["revoked"], "the standby's invite to be revoked")
        run.finish(2)

        assert checks.Export(tmp_path / "model").facts["final"]
        assert commits_of(run)[: len(known)] == known
        run.wait(lambda: not run.run_folders(other), "the run's files to be deleted")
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
