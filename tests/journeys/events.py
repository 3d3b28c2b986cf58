"""What happens in the middle of a journey. Each function takes the `Run`, whose learners are ready to begin."""

import math
import os
import signal
import time

from geo_diloco.monitoring.health import assess
from geo_diloco.monitoring.problems import SILENCE_S
from geo_diloco.node import list_snapshots
from geo_diloco.node.services.setbacks import OUTAGE_MS
from geo_diloco.runtime.wire.status import RunStatus
from tests.journeys import command
from tests.support import pacing


def _kept_snapshots(run):
    return [each["snapshot"] for each in list_snapshots(run.root / "founder") if each["kept_tokens"]]


def nothing(run):
    pass


def kill_learner(run):
    run.reach_midway()
    run.kill(run.learners[0])
    run.join(run.learners[:1])


def come_and_go(run):
    """One volunteer is killed and one leaves. The third trains alone until a site would be missed, and both return."""
    killed, leaving, _ = run.learners

    def is_absence_long(status):
        health = assess(RunStatus.parse(status))
        assert health.state == "healthy", health.problems
        lost = [each for each in status["learners"] if not (each["connected"] or each["has_left"])]
        return any(each["idle_s"] >= SILENCE_S for each in lost)

    run.reach_midway()
    run.kill(killed)
    run.processes[leaving].send_signal(signal.SIGINT)
    # At once, since a pause of the third during that slow upload would be a true outage.
    run.allow(1.5)  # a third of this is half of the budget
    assert run.ended(leaving) == 0
    run.wait_status(is_absence_long, "a long absence of the killed volunteer")
    run.allow(0)
    run.join([killed, leaving])


def crash_site(run):
    """The member must start its learner again by itself."""
    run.reach_midway()
    run.crash_learner(run.learners[0])
    run.join(run.learners[:1])


def kill_founder(run):
    run.reach_midway()
    run.kill("founder")
    run.serve("founder", "start", "founder")


def suspend_founder(run):
    """The learners have time for all the rest of the budget, and must leave some of it."""
    run.reach_midway()
    run.processes[run.founder].send_signal(signal.SIGSTOP)
    try:
        run.allow(math.inf)
        with pacing.lifted():
            time.sleep(OUTAGE_MS / 1000 + 1)
        run.allow(0)
    finally:
        run.processes[run.founder].send_signal(signal.SIGCONT)
    assert run.trained() < 0.95 * run.budget


def take_over(run):
    """Make the first learner's standby the syncer, and give the owner's commands that learner's folder.

    The founder is killed if another learner can complete the majority, and otherwise hands over.
    """
    run.reach_midway()
    founder = run.printed("founder")["peer"]
    has_majority = len(run.learners) > 1
    if has_majority:
        run.kill("founder")
    else:
        run.command("handover", "founder")
    run.syncer = run.learners[0]
    run.wait_status(lambda status: status["peer"] != founder, "the standby to take over")
    if has_majority:
        run.serve("founder", "start", "founder")
    run.command("amend", run.syncer, "--key", "founder/key.pem", "--set", "evaluation.every_seconds=30")
    if not run.journey.data.stays_on_site:
        run.wait(lambda: list_snapshots(run.root / run.syncer / "standby"), "a snapshot of the standby")
        assert run.ask("snapshots", run.syncer)


def restart_and_take_over(run):
    kill_learner(run)
    run.wait_status(run.can_fail_over, "the standby and the electors")
    take_over(run)


def roll_back(run):
    """Go back to the best snapshot, and let a better one replace it while the owner reads the question."""

    def best():
        return next((each["snapshot"] for each in list_snapshots(run.root / "founder") if each["best"]), 0)

    run.command("amend", "founder", "--set", "evaluation.every_seconds=1")
    run.allow(0.2)
    run.wait(best, "a snapshot that is better than the initial weights")
    pipe = run.root / "answers"
    os.mkfifo(pipe)
    with pipe.open("r+b", buffering=0) as answers:
        run.begin("rollback", "rollback", "founder", "--snapshot", "best", variables={command.ANSWERS_VARIABLE: pipe})
        run.wait(lambda: "?" in run.log("rollback"), "the question")
        offered = best()
        run.reach_midway()
        run.wait(lambda: best() != offered, "a better snapshot")
        reached = run.ask("status", "founder")["commits"]
        answers.write(b"y\n" * 10)
        run.expect_end("rollback")
    run.wait_status(lambda status: status["rollback"], "the rollback in the status")
    assert max(_kept_snapshots(run)) >= reached  # the weights that the rollback has replaced
    run.budget += run.budget // 3  # the discarded tokens still count
    run.command("amend", "founder", "--set", f"tokens={run.budget}")


def steer(run):
    """Change the batch, keep a snapshot, and cool down over the rest of the budget."""
    run.reach_midway()
    run.command("amend", "founder", "--set", "batch_size=3")
    assert "kept" in run.command("snapshots", "founder", "--keep")
    run.command("finish", "founder", "--cooldown", run.budget - run.ask("status", "founder")["tokens_total"])
    run.budget = run.ask("status", "founder")["schedule"]["stop_tokens"]


def finish_and_extend(run):
    run.reach_midway()
    run.command("finish", "founder", "--wait")
    for name in run.learners:
        run.expect_end(name)
    finished = run.ask("status", "founder")
    assert finished["tokens_total"] < run.budget
    run.serve("extend", "extend", "founder", "--set", f"tokens={run.budget}")
    run.expect_end("founder")
    assert finished["commits"] in _kept_snapshots(run)
    run.allow(0)
    run.join(run.learners)
