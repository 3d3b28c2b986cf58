"""`status --watch` follows a real run from its founder to a standby, and to its end."""

import json
import subprocess

import pytest
from typer.testing import CliRunner

from geo_diloco.cli.app import app
from geo_diloco.monitoring.health import assess
from geo_diloco.node import folder_status
from geo_diloco.runtime.wire.status import RunStatus
from tests.support.commands import CLI
from tests.support.owner import Owner, until

pytestmark = [pytest.mark.integration, pytest.mark.slow, pytest.mark.timeout(300), pytest.mark.paced]


def test_watch_follows_a_change_of_syncer_to_the_end(tmp_path, request):
    owner, log = Owner(tmp_path), tmp_path / "watch.jsonl"

    def last():
        lines = log.read_text().split("\n")[:-1]
        return RunStatus.parse(json.loads(lines[-1])["status"] or {}) if lines else RunStatus()

    with owner.found() as founder, owner.standby(founder.invite, "standby") as standby, log.open("w") as out:
        command = [*CLI, "status", str(owner.folder), "--watch", "--json"]
        watch = subprocess.Popen(command, stdout=out)
        request.addfinalizer(lambda: (watch.kill(), watch.wait()))
        until(lambda: last().election and last().election.standbys)
        assert assess(last()).state == "starting"
        owner.train(founder.invite, "learner")
        until(lambda: last().commits and assess(last()).state == "stalled")
        before = last()
        assert assess(before).problems[0].code == "no_learners"
        until(lambda: (seen := last().activity).shortage_age_s and seen.shortage_age_s < seen.commit_age_s)
        assert last().throughput[-1] == (0, 0)
        founder.close()
        until(lambda: (last().peer, last().role) == (standby.status()["peer"], "syncer"))
        after = last()
        assert after.curve[: len(before.curve)] == before.curve != []
        assert len(after.timeline) == after.commits and all(each.age_s for each in after.timeline)
        assert after.contributors[0].tokens_merged == pytest.approx(after.tokens_total, abs=after.commits)
        args = ["amend", str(owner.folder), "--set", "commits=1", "--contact", after.served_by.address]
        assert CliRunner().invoke(app, args, catch_exceptions=False).exit_code == 0
        standby.wait_finished(90)
        until(lambda: last().finished)  # the command stays a minute for its watchers, but this object closes at once
    assert watch.wait(90) == 0 and last().finished and last().progress == 1
    ended = RunStatus.parse(folder_status(tmp_path / "standby"))
    assert ended.curve[-1][1:3] == (ended.commits, ended.tokens_total) and ended.contributors == after.contributors
    own = json.loads((tmp_path / "learner" / "summary.json").read_text())
    del own["state_digests"]
    assert RunStatus.parse(own).to_json() == own and own["rounds"] >= 1
