"""The dashboard in headless Chromium."""

from __future__ import annotations

import math
import re
import signal
import socket
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, contextmanager
from pathlib import Path

import pytest

from geo_diloco.common.peer_names import name_in
from geo_diloco.demo.processes import Child, Children
from geo_diloco.monitoring.dashboard.server import DashboardServer
from geo_diloco.monitoring.health import Observation
from geo_diloco.node import amend
from geo_diloco.node.api.thread import NodeThread
from geo_diloco.runtime.wire.invite import Invite
from geo_diloco.runtime.wire.status import CreditInfo, PersonInfo, RunStatus
from geo_diloco.tools.admin import dashboard
from tests.fixtures.generate import MANIFEST
from tests.support.browser import check_layout, expect, needs_chromium, open_page
from tests.support.commands import CLI
from tests.support.election_status import election
from tests.support.owner import Owner
from tests.support.reports import finished_status
from tests.support.waiting import LIMIT_S, wait_until

pytestmark = [pytest.mark.integration, needs_chromium]
MARKUP = "<img src=x><b>name</b>"
ANY_PORT = ("127.0.0.1", 0)


@pytest.mark.slow
def test_a_private_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(socket, "gethostname", lambda: MARKUP)
    owner = Owner(tmp_path)
    with owner.found() as founder, dashboard.Dashboard(ANY_PORT) as served, ThreadPoolExecutor() as pool:
        served.watch_on_demand(owner.folder)
        with open_page(served.server.url) as page:
            expect(page.locator("#state")).to_have_text("Starting")
            expect(page.locator("#range")).to_have_text("No learner has joined.")
            pool.submit(owner.train, founder.invite, "learner").result()  # Playwright owns this thread's loop
            expect(page.locator("#state")).to_have_text("Stalled")
            expect(page.locator("#problems code")).to_have_text("geo-diloco join INVITE")
            expect(page.locator("#rows")).to_contain_text("100%")
            expect(page.locator("#rounds .scatterlayer .point").first).to_be_visible()
            expect(page.locator("#rows")).to_contain_text(MARKUP)
            expect(page.locator("#failover")).to_have_text("No standby")
            assert not re.search(r"(?i)\b(quorum|grace|term|not possible)\b", page.locator("main").inner_text())
            check_layout(page, "stalled")
            document = page.evaluate("fetch('status.json').then(response => response.text())")
        assert founder.info.run in document
        assert not [each for each in ("gd1-", Invite.parse(founder.invite).token, str(tmp_path)) if each in document]
        monkeypatch.setattr(dashboard, "IDLE_S", 0)
        wait_until(lambda: served._watcher is None, "polling to stop")
    with dashboard.Dashboard(ANY_PORT) as served:
        served.watch(owner.folder)
        with open_page(served.server.url) as page:
            expect(page.locator("#state")).to_have_text("Peer stopped")
            expect(page.locator("#problems code")).to_have_text("geo-diloco start RUN_DIR")
            expect(page.locator("#updated")).to_contain_text("Not live")
            expect(page.locator("#rows")).to_contain_text("100%")
            check_layout(page, "stopped")


def printed_url(child: Child) -> str:
    wait_until(lambda: b"dashboard: " in child.output() or child.status is not None, "the dashboard's address")
    return re.findall(r"dashboard: (\S+)", child.output().decode())[0]


@pytest.mark.slow
def test_failover_and_finish(tmp_path: Path) -> None:
    manifest = MANIFEST.replace("seconds = 3.0", "seconds = 6.0").replace("every_seconds = 0", "every_seconds = 3")
    (tmp_path / "run.toml").write_text('admission = "token"\n' + manifest)
    with Children(tmp_path, program=CLI) as children:

        def peer(name: str, *arguments: str) -> Child:
            return children.start(name, *arguments, "--run-dir", str(tmp_path / name), "--dashboard-listen", "0")

        founder = peer("founder", "start", str(tmp_path / "run.toml"), "--port", "0", "--json")
        info = children.wait_ready(founder, "invite", limit_s=LIMIT_S)
        viewer = children.start("viewer", "dashboard", info["learner_invite"], "--listen", "0")
        standby = peer("standby", "join", info["invite"], "--no-train", "--announce", "127.0.0.1", "--port", "0")
        learner = peer("learner", "join", info["learner_invite"], "--pace", "500")
        with open_page(printed_url(viewer)) as page, ThreadPoolExecutor() as pool:
            tabs = [page.context.new_page() for _ in range(2)]
            for tab, child in zip(tabs, (founder, learner), strict=True):
                tab.goto(printed_url(child))
                expect(tab.locator("#state")).to_have_text("Healthy")
            expect(page.locator("#failover")).to_have_text("Failover is possible")
            expect(page.locator("#syncer")).to_contain_text(f"{name_in(socket.gethostname())} ({info['peer'][:8]})")
            expect(page.locator("#loss .js-line")).to_be_visible()
            check_layout(page, "healthy")

            children.kill(founder)
            expect(tabs[0].locator("#state")).to_have_text("Dashboard offline")
            for tab in (page, tabs[1]):
                expect(tab.locator("#syncer")).to_have_text(re.compile(rf"^(?!.*{info['peer'][:8]}).* serves the run"))
            for tab in tabs:
                tab.close()
            commits = page.locator("#commits")
            expect(commits).not_to_have_text(commits.inner_text())
            expect(page.locator("#failover")).to_have_text("Failover is not possible")
            check_layout(page, "failover")

            last = int(commits.inner_text()) + 15
            pool.submit(amend, str(tmp_path / "founder"), [f"commits={last}"]).result()
            expect(page.locator("#state")).to_have_text("Finished")
            learner.process.wait(LIMIT_S)
            for child in (viewer, standby):
                child.process.send_signal(signal.SIGINT)
            assert [child.process.wait(LIMIT_S) for child in (viewer, learner, standby)] == [0, 0, 0]
            expect(page.locator("#state")).to_have_text("Finished")

        reader = children.start("reader", "dashboard", str(tmp_path / "standby"), "--listen", "0")
        with open_page(printed_url(reader)) as page:
            expect(page.locator("#state")).to_have_text("Finished")
            assert int(page.locator("#commits").inner_text()) >= last
            expect(page.locator("#loss .js-line")).to_be_visible()
            expect(page.locator("#rows tr")).to_have_count(1)
            check_layout(page, "finished")


@contextmanager
def serving(source):
    server, thread, stack = DashboardServer(ANY_PORT), NodeThread("dashboard"), AsyncExitStack()
    thread.wait(stack.enter_async_context(server.serving(source)))
    try:
        yield server.url
    finally:
        thread.wait(stack.aclose())
        thread.stop()


SEAT = {"peer": "cd" * 32, "enrolment": "", "host": "", "address": "", "here": True}


def large_status() -> RunStatus:
    """A generated status of 1,000 learners after 100,000 commits, with every history at its limit."""
    learners = [
        {"peer": f"{n:08x}" * 8, "host": f"node-{n}", "connected": True, "doing": "training", "rounds": 99 * n}
        | {"doing_code": "training"}
        | {"tokens_merged": n * 10**6, "tokens_per_s": 2000.0 - n, "loss": 2.5, "upload_bytes_per_s": 10**4 * n}
        for n in range(1, 1001)
    ]
    learners[-1] |= {"host": MARKUP + "\u202e" + "x" * 200, "loss": math.nan}
    rounds = {"participants": 950, "quorum_wait_ms": 9000, "grace_ms": 4000}
    rows = [(n * 39 * 10**8, 2 + 7 / (n + 1) ** 0.5, 2000.0, 3e-4, None) for n in range(128)]
    return RunStatus.model_validate(
        {
            "run": "ab" * 32,
            "name": MARKUP * 5,
            "role": "syncer",
            "served_by": {"peer": "cd" * 32, "address": MARKUP},
            "commits": 100_000,
            "progress": 0.5,
            "tokens_total": sum(each["tokens_merged"] for each in learners),
            "activity": {"tokens_per_s": 8e5, "commits_per_s": 0.17, "commit_age_s": 1.0},
            "schedule": {"quorum": 500, "stop_commits": 200_000},
            "learners": learners,
            "curve": [(n * 200, n * 195, n * 977 * 10**6, 2 + 8 / (n + 1) ** 0.5) for n in range(512)],
            "throughput": [(n * 2400.0, 8e5 + 1e5 * math.sin(n / 6)) for n in range(255, -1, -1)],
            "timeline": [rounds | {"fragment": n % 8, "age_s": 6.0 * (64 - n)} for n in range(64)],
            "waiting": [{"reason": MARKUP}],
            "training": [(n * 977 * 10**6, 2 + 7 / (n + 1) ** 0.5, 3e-4 * (1 - n / 1024)) for n in range(512)],
            "sites": [{"peer": f"{n:x}", "name": f"{MARKUP}{11 - n}", "rows": rows} for n in range(12)],
            "changes": [{"tokens": n * 10**9, "kind": "amendment", "settings": MARKUP} for n in range(127)]
            + [{"tokens": 3 * 10**11, "kind": "rollback"}],
            "metrics": {MARKUP: 0.5},
            "scores": [(800 * n, {"bits_per_byte": 1.2, "arc/acc": 0.25 + n / 500, MARKUP: 0.5}) for n in range(128)],
            "prompts": [MARKUP],
            "answers": [{"commits": n, "texts": [f"{MARKUP}\n{n}"]} for n in (0, 7)],
            "epoch": 1.5,
            "election": {"held": (0, 1, 9), "best": (0, 1, 9, ""), "seat": SEAT, "offers": [], "roster": []}
            | {"electors": [SEAT], "standbys": [SEAT | {"peer": "ef" * 32}]},
            "versions": [1] * 4,
            "collectors": [{"peer": "ef" * 32, "fragments": [1, 3]}],
        }
    )


@pytest.mark.slow
def test_a_finished_fine_tune_shows_its_report() -> None:
    observed = [Observation(finished_status([2.0, 1.0, 0.5], text=MARKUP))]
    with serving(lambda: observed[-1]) as url, open_page(url) as page:
        expect(page.locator("#verdict")).to_contain_text("Keep this model")
        expect(page.locator("#report")).to_contain_text("went from 2.000 to 0.500")
        expect(page.locator("#report h3")).to_have_text([MARKUP])
        answers = [f"{version} {MARKUP}" for version in ("right", "before", "after")]
        expect(page.locator("#report li p:not(.note)")).to_have_text(answers)
        assert page.locator("b, img[src=x]").count() == 0
        check_layout(page, "report")

        observed.append(Observation(finished_status([2.0, 1.0, 1.5])))
        expect(page.locator("#verdict")).to_contain_text("overfitted")
        expect(page.locator("#report code")).to_contain_text(["--epochs 1.5"])
        observed.append(Observation(large_status()))
        expect(page.locator("#report-card")).to_be_hidden()


@pytest.mark.slow
def test_a_large_run_and_stale_data() -> None:
    observed = [Observation(None)]
    with serving(lambda: observed[-1]) as url, open_page(url) as page:
        expect(page.locator("#state")).to_have_text("Connecting")
        check_layout(page, "empty")
        page.emulate_media(color_scheme="dark")
        observed.append(Observation(large_status()))
        expect(page.locator("#commits")).to_have_text("100,000")
        expect(page.locator("#range")).to_have_text("1–10 of 1,000")
        first = page.locator("#rows bdi").first
        expect(first).to_have_text(MARKUP + "x" * 200)
        expect(page.locator("#answers p:not(.note)")).to_have_text([f"{MARKUP}0", f"{MARKUP}7"])
        expect(page.locator("#epoch")).to_have_text("1.50")
        expect(page.locator("#electors li")).to_contain_text(["merges fragments 0, 2", "merges fragments 1, 3"])
        for chart in ("training", "schedule"):
            expect(page.locator(f"#{chart} .js-line")).to_be_visible()
        expect(page.locator("#sites li")).to_have_text([f"{MARKUP}{site}" for site in range(12)])
        expect(page.locator("#score-names li")).to_have_text(["arc/acc", MARKUP])
        expect(page.locator("#scores .js-line")).to_have_count(2)
        expect(page.locator("#site-loss .js-line")).to_have_count(12)
        expect(page.locator("#site-norm-note")).to_contain_text("no learner reports it")
        expect(page.locator("#changes li").first).to_contain_text("rolled back at 300B tokens")
        expect(page.locator("#loss .annotation-text").last).to_have_text("128")
        assert page.locator("b, img[src=x]").count() == 0
        check_layout(page, "large")
        assert page.locator("*").count() < 2200
        page.get_by_label("Last half only").check()
        assert page.locator("#loss").evaluate("chart => chart.data[0].x.length") == 256

        page.get_by_role("button", name="Next").click()
        expect(first).to_have_text("node-990")
        page.get_by_role("button", name="Tokens/s").press("Enter")
        expect(first).to_have_text("node-1")
        page.get_by_label("Filter learners").fill("NODE-777")
        expect(page.locator("#rows bdi")).to_have_text(["node-777"])

        page.get_by_role("button", name="Pause updates").click()
        expect(page.locator("#updated")).to_have_text("Updates paused")
        observed.append(Observation(large_status(), age_s=86400, stale=True, error="connection refused"))
        page.get_by_role("button", name="Resume updates").click()
        expect(page.locator("#state")).to_have_text("Unreachable")
        expect(page.locator("#updated")).to_contain_text("Data from 24 h")
        expect(page.locator("#eta")).to_have_text("No estimate")
        expect(page.locator("#rows bdi")).to_have_text(["node-777"])
        check_layout(page, "stale")

        def change(**fields: object) -> None:
            observed.append(Observation(RunStatus.model_validate(dict(large_status()) | fields)))

        change(election=election(standbys=[]))
        expect(page.locator("#health")).to_contain_text("Failover is not possible")
        twins = [each.model_copy(update={"host": "node-777"}) for each in large_status().learners[:2]]
        change(learners=twins)
        expect(page.locator("#rows bdi").first).to_have_text(re.compile(r"node-777 · \w{8}"))
        change(learners=[])
        expect(page.locator("#state")).to_have_text("Stalled")
        expect(page.locator("#trend")).not_to_have_attribute("data-tone", "good")
        expect(page.locator("#loss-note")).not_to_contain_text("rollback")
        change(rollback=512 * 200)
        expect(page.locator("#loss-note")).to_contain_text("measured before the rollback")
        change(finished=True)
        expect(page.locator("#health code")).to_contain_text("geo-diloco export")
        expect(page.locator("#pause")).to_be_hidden()

        earlier_release = {"role": "syncer", "heldout": [[1, 5.0, 1.0], [9, math.inf, 2.0]], "rounds": [{}]}
        observed.append(Observation(RunStatus.parse(earlier_release)))
        expect(page.locator("#loss-note")).to_contain_text("latest not finite")
        expect(page.locator("#loss")).to_contain_text("Chain entry")


@pytest.mark.slow
def test_the_leaderboard_shows_names_as_text_and_else_ids() -> None:
    names = [MARKUP * 3, *[""] * 99]
    leaders = [PersonInfo(id=f"{n:012x}", name=name, tokens=500 - n, machines=2) for n, name in enumerate(names)]
    status = large_status().model_copy(update={"credit": CreditInfo(people=12_345, tokens=10_000, leaders=leaders)})
    with serving(lambda: Observation(status)) as url, open_page(url) as page:
        expect(page.locator("#leaders .name")).to_have_text([names[0], *(each.id for each in leaders[1:10])])
        expect(page.locator("#leaders tr").first).to_contain_text("5%")
        expect(page.locator("#people")).to_have_text("The first 10 of 12,345 people")
        check_layout(page, "credit")
