"""A group's run cools down on a member's machine, and its owner extends it from before the cooldown."""

import math

import pytest

from geo_diloco.runtime.storage.archive import SnapshotArchive
from geo_diloco.runtime.storage.chain import read_entries
from tests.journeys import checks
from tests.journeys.group import FinetuneRun
from tests.support.small_group import FIRST, base_of, with_machines

pytestmark = [pytest.mark.integration, pytest.mark.slow, pytest.mark.paced]


def test_an_owner_that_was_away_extends_from_before_the_cooldown(tmp_path):
    with FinetuneRun(tmp_path, with_machines(2), base_of(FIRST)) as run:
        (member,) = run.member_names
        run.gather()
        run.trust(member)
        run.finetune("model", "--epochs", 20, "--detach")
        run.expect_end(run.owner)
        run.arguments = run.arguments[:-1]
        run.wait_ready([member])
        run.allow(0.2)  # or a quiet host would finish the run before the cooldown begins
        run.wait(lambda: run.wait_syncer(is_owner=False)["tokens_total"], "a merge of the member")
        run.command("amend", run.folder, "--set", "batch_size=3")
        assert "falls to zero" in run.command("finish", run.folder, "--cooldown", "10k")
        run.allow(math.inf)
        run.expect_end(member)
        run.repeat()
        run.expect_end(run.owner)
        cooled = run.ask("status", run.folder)
        kept = SnapshotArchive(run.folder / "snapshots").kept_for(cooled["rules"]["cooldown_from"]["value"])

        output = run.command(
            "extend", run.folder, "--group", "lab", "--set", f"tokens={cooled['tokens_total'] + 10_000}"
        )
        assert "lacks the snapshot" not in output
        commits = [each for each in read_entries(run.folder / "chain.jsonl") if each.kind == "commit"]
        later = [each for each in commits if each.header.seq > cooled["seq"]]
        assert tuple(each.state_digest for each in later if each.restores) == kept.digests
        assert later[0].restores and later[-1].tokens_total >= cooled["tokens_total"] + 10_000
        checks.no_traceback(run)
