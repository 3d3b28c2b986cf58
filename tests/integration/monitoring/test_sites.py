"""The owner of a group watches each site: on the console, in the dashboard, in Prometheus and in TensorBoard."""

import math
import re
import signal
from pathlib import Path

import psutil
import pytest

from geo_diloco.monitoring.health import assess
from geo_diloco.monitoring.tensorboard import TensorBoardLog
from geo_diloco.node.control.channel import send_request
from geo_diloco.node.folder.rundir import RunDir
from geo_diloco.runtime.wire.status import RunStatus
from geo_diloco.tools.admin.owner import running_status
from tests.journeys import checks
from tests.journeys.group import FinetuneRun
from tests.support.browser import check_layout, expect, needs_chromium, open_page
from tests.support.ports import free_port
from tests.support.scraping import fetch, role, samples
from tests.support.small_group import FIRST, base_of, with_machines
from tests.support.tensorboard_logs import read

pytestmark = [pytest.mark.integration, pytest.mark.slow, needs_chromium, pytest.mark.paced]
CURVES = ("loss", "tokens_per_second", "learning_rate", "gradient_norm")


def sites_with(url, metric):
    found = samples(fetch(url), f"learner_{metric}")
    return {each.labels["name"].split()[0] for each in found if each.value > 0}


def learner_process(run, name):
    (folder,) = run.run_folders(name)
    return psutil.Process(send_request(Path((folder / "lock").read_text()), "state").pid)


def has_copied_curves(run, name, syncers):
    (folder,) = run.run_folders(name)
    own = running_status(RunDir(folder / "standby"), syncers.run)
    return own is not None and {each.peer for each in own.sites} == {each.peer for each in syncers.sites}


def test_sites_are_watched_through_a_silence_a_rollback_and_a_takeover(tmp_path):
    with FinetuneRun(tmp_path, with_machines(3), base_of(FIRST)) as run:
        trusted, other = sites = run.member_names
        owner_port = free_port()
        member_port = free_port(2)
        run.create("--announce", "127.0.0.1", "--port", free_port(2))
        run.start_member(trusted, "--metrics", member_port, "--announce", "127.0.0.1", "--port", 0)
        run.start_member(other)
        run.wait_waiting(sites)
        run.trust(trusted)
        plan = "--from-scratch", "--data", "rows.jsonl", "--device", "cpu", "--tokens", "50M", "--sequence-length", 80
        run.command("init", "run.toml", "--model", run.start_folder, *plan)
        run.budget = 1
        run.allow(math.inf)
        run.folder = tmp_path / "founder"
        flags = "--run-dir", "founder", "--dashboard-listen", 0, "--metrics", owner_port
        run.begin(run.owner, "start", "run.toml", "--group", "lab", *flags)
        run.wait_said(run.owner, "has the folder")
        owner_url = f"http://127.0.0.1:{owner_port}/metrics"
        standby_url = f"http://127.0.0.1:{member_port + 1}/metrics"
        run.wait(lambda: all(sites_with(owner_url, each) == set(sites) for each in CURVES), "each site's metrics")
        run.wait(lambda: role(standby_url) == "standby", "the standby's metrics")
        run.wait(lambda: re.search(r"\d:\d\d training, .* tokens, .* tokens/s", run.log(run.owner)), "a progress line")

        run.command("amend", run.folder, "--set", "learning_rate=0.002", "--set", "every_seconds=3")
        run.wait_said(run.owner, "tokens: learning_rate=0.002, every_seconds=3")
        run.wait(lambda: any(each["best"] for each in run.ask("snapshots", run.folder)), "a trained snapshot")
        run.command("rollback", run.folder, "--yes")
        run.wait_said(run.owner, "the model was rolled back at")

        frozen = [learner_process(run, other), psutil.Process(run.processes[other].pid)]
        for process in frozen:  # the member would restart its learner
            process.suspend()
        try:
            run.wait_said(run.owner, f"Learner {other} has ")
            assert f"degraded (learners_silent): Learner {other} has " in run.command("status", run.folder)
            assert sites_with(owner_url, "silent_seconds") == {other}
            assert sites_with(owner_url, "loss") == {trusted}
            with open_page(re.search(r"dashboard: (\S+)", run.log(run.owner))[1]) as page:
                expect(page.locator("#problems")).to_contain_text(f"Learner {other} has ")
                expect(page.locator("#sites li")).to_have_text(sites)
                for chart in ("loss", "speed", "rate", "norm"):
                    expect(page.locator(f"#site-{chart} .trace")).to_have_count(2)
                expect(page.locator("#changes li")).to_contain_text(["rolled back", "learning_rate=0.002"])
                expect(page.locator("#electors")).to_contain_text(trusted)
                check_layout(page, "sites")
        finally:
            for process in frozen:
                process.resume()
        run.wait(lambda: sites_with(owner_url, "loss") == set(sites), "the site to train again")
        run.wait(lambda: assess(RunStatus.parse(run.status_now())).failover.possible, "three electors")

        before = RunStatus.parse(run.wait_syncer(is_owner=True))
        run.wait(lambda: has_copied_curves(run, trusted, before), "the standby's periodic copy of the curves")
        run.stop(run.owner, signal.SIGKILL)
        run.wait(lambda: all(sites_with(standby_url, each) == set(sites) for each in CURVES), "the successor's metrics")
        after = RunStatus.parse(run.wait_syncer(is_owner=False))
        assert after.changes == before.changes
        assert (after.names[after.peer], after.names[before.peer]) == (trusted, before.names[before.peer])
        TensorBoardLog(tmp_path / "logs").write(after)
        for site in before.sites:
            for curve in CURVES:
                first_step, _ = read(tmp_path / "logs" / after.run[:8] / f"site-{site.name}", f"site/{curve}")[0]
                assert first_step < before.changes[-1].tokens
        checks.no_traceback(run)
