"""A held-out loss is reported only for the weights that it measured."""

import json
import shutil
from importlib import import_module
from unittest.mock import Mock

import pytest

from geo_diloco.cli.group_run import result_lines
from geo_diloco.common.observability import EventLog
from geo_diloco.monitoring.outlook import loss_trend
from geo_diloco.node import export, list_snapshots, rollback
from geo_diloco.node.folder.finished import ended_status, last_status, save_setbacks
from geo_diloco.node.folder.rundir import RunDir, read_manifest
from geo_diloco.node.handlers.rollback import RollbackHandler
from geo_diloco.protocol.amendments import Changes
from geo_diloco.protocol.chain.series import CurveRow
from geo_diloco.runtime.storage.chain import read_entries
from geo_diloco.runtime.wire.status import RunStatus, SetbacksInfo
from geo_diloco.tools.admin.stopped import stopped_status
from tests.support.stored_runs import FIXTURES, copy_run


@pytest.fixture
def root(tmp_path):
    """`first` rolled back from commit 8 to make commit 10. `founder` continued from there and finished at commit 14."""
    return copy_run("revision3/recovered", tmp_path)


def facts(folder, **arguments):
    out = export(folder, folder.with_name(f"{folder.name}-model"), **arguments)
    return json.loads((out / "geo_diloco.json").read_text()) | {"card": (out / "README.md").read_text()}


def drop_last_record(folder):
    """Leave the folder as if its peer was killed before it measured the restored weights."""
    lines = (folder / "chain.jsonl").read_text().splitlines(keepends=True)
    (folder / "chain.jsonl").write_text("".join(lines[:-1]))
    (folder / "summary.json").unlink()


def test_an_export_has_the_loss_measured_after_a_rollback(root):
    found = facts(root / "first")
    assert (found["commit"], found["heldout_commit"]) == (10, 10)


def test_an_export_omits_the_loss_of_discarded_weights(root):
    drop_last_record(root / "first")
    found = facts(root / "first")
    assert found["commit"] == 10 and "first_heldout_loss" in found
    assert "heldout_loss" not in found and "Held-out loss" not in found["card"]


def test_an_exported_snapshot_has_its_own_loss(root):
    best = next(each for each in list_snapshots(root / "first") if each["best"])
    path = root / "first/snapshots" / str(best["snapshot"]) / "snapshot.json"
    path.write_text(json.dumps(json.loads(path.read_text()) | {"loss": 1.25}))  # a standby's are not in the chain
    found = facts(root / "first", snapshot="best")
    assert (found["heldout_commit"], found["heldout_loss"]) == (best["snapshot"], 1.25)


@pytest.mark.parametrize(("snapshot", "is_final"), [(14, True), (10, False)])
def test_a_snapshot_of_the_final_commit_is_final(root, snapshot, is_final):
    assert facts(root / "founder", snapshot=snapshot)["final"] is is_final


def test_the_final_model_is_listed_although_the_archive_lacks_it(root):
    *_, archived = list_snapshots(root / "founder")
    shutil.rmtree(root / "founder/snapshots/14")
    *_, listed = rows = list_snapshots(root / "founder")
    assert listed | {"saved_at": 0} == archived | {"saved_at": 0}
    assert sum(each["best"] for each in rows) == 1
    assert facts(root / "founder", snapshot=14)["final"]


def test_the_final_model_does_not_become_the_best_with_the_loss_of_earlier_weights(root, monkeypatch):
    shutil.rmtree(root / "founder/snapshots/14")
    exporting = import_module("geo_diloco.tools.admin.export")
    monkeypatch.setattr(exporting, "_curve", lambda status: [CurveRow(10**6, 12, 0, 0.01)])
    final = list_snapshots(root / "founder")[-1]
    assert (final["snapshot"], final["heldout_loss"], final["best"]) == (14, None, False)


def test_a_discarded_snapshot_is_not_the_best(root, as_if_running):
    """The folder's release did not record its rollback, which went back from commit 8 to 6."""
    snapshots = root / "first/snapshots"
    record = json.loads((snapshots / "0/snapshot.json").read_text())
    shutil.copytree(snapshots / "0", snapshots / "8")
    (snapshots / "8/snapshot.json").write_text(json.dumps(record | {"commit": 8, "loss": 1.0}))
    assert {each["snapshot"]: each["best"] for each in list_snapshots(root / "first")} == {0: False, 6: True, 8: False}
    plans = []
    rollback(root / "first", confirm=plans.append)
    assert "goes back to snapshot 6" in plans[0]
    assert facts(root / "first", snapshot="best")["commit"] == 6


def test_the_card_does_not_count_discarded_tokens(root):
    """1,504 tokens were merged, and 1,297 of them before the snapshot that was restored."""
    found = facts(root / "first")
    assert found["tokens"] == 1297
    assert "| Trained on | 1,297 tokens |" in found["card"]
    assert "unmerged_fragments" not in found
    assert "| Trained on | At most 2,256 tokens;" in facts(root / "founder")["card"]  # its chain begins later


def test_missing_work_is_named_by_the_export_its_card_and_a_fine_tunes_last_lines(root, capsys):
    folder = RunDir(root / "founder")
    setbacks = {"setbacks": {"missing_share": 0.073, "missing_learners": 1}}
    folder.summary.write_text(json.dumps(json.loads(folder.summary.read_text()) | setbacks))
    sentence = "The model lacks 7.3% of the training"
    assert sentence in facts(folder.root)["card"]
    assert sentence in capsys.readouterr().err
    assert sentence in " ".join(result_lines(ended_status(read_manifest(folder).run_id(), [folder])))


@pytest.mark.parametrize("has_left_since", [False, True])
def test_the_card_names_an_outage_although_the_founder_has_not_left_yet(root, has_left_since):
    folder = RunDir(root / "founder")
    save_setbacks(folder, last_status(folder).seq, SetbacksInfo(outage_s=81.0), EventLog(None))
    if not has_left_since:
        folder.summary.unlink()
    assert ("out of touch for 81 s" in facts(folder.root)["card"]) != has_left_since


def test_the_initial_weights_are_not_called_trained(root, capsys):
    found = facts(root / "first", snapshot=0)
    assert "these are the initial weights" in capsys.readouterr().err
    assert found["unmerged_fragments"] == [0, 1]
    assert "initial weights" in found["card"]
    assert "was trained" not in found["card"]


@pytest.mark.parametrize(("num_commits", "warning"), [(0, "the initial weights"), (1, "1 of 2 fragments hold no")])
def test_an_export_warns_of_fragments_that_were_never_merged(tmp_path, capsys, num_commits, warning):
    folder = copy_run("release050", tmp_path) / "founder"
    commits = [each for each in read_entries(folder / "chain.jsonl") if each.kind == "commit"]
    lines = (folder / "chain.jsonl").read_text().splitlines(keepends=True)
    (folder / "chain.jsonl").write_text("".join(lines[: commits[num_commits].header.seq]))
    (folder / "summary.json").unlink()
    for snapshot in sorted((folder / "state").glob("snapshot-*.json"))[1:]:
        snapshot.unlink()
    found = facts(folder)
    assert warning in capsys.readouterr().err
    assert (found["commit"], len(found["unmerged_fragments"])) == (num_commits, 2 - num_commits)
    assert ("was trained" in found["card"]) == ("| Untrained | 1 of 2" in found["card"]) == bool(num_commits)


def test_losses_on_other_sequences_are_no_rise():
    losses = [[seq, 2.0 if seq < 10 else 3.0, 0.0] for seq in range(4, 13)]
    assert loss_trend(RunStatus(heldout=losses)).state == "rising"
    amended = RunStatus(heldout=losses, rules={"sequences": {"value": 8, "amended_at": 10}})
    assert loss_trend(amended).state == "unknown"

    ledger = Mock(heads=[], heldout=[(seq, loss) for seq, loss, _ in losses], amended=())
    context = Mock(run_dir=RunDir(FIXTURES), manifest=Mock(script=None))
    handler = RollbackHandler(context, Mock(core=Mock(ledger=ledger)), Mock(), lambda: False, Mock())
    assert "rose from 2.0000" in handler.loss_problem()
    ledger.amended = (Mock(seq=10, changes=Changes(sequences=8)),)
    assert handler.loss_problem() == ""


def test_the_final_loss_is_exported_before_the_syncer_has_exited(root):
    (root / "founder/summary.json").unlink()
    [[_, loss]] = json.loads((root / "founder/heldout.json").read_text())
    found = facts(root / "founder")
    assert (found["final"], found["heldout_commit"], found["heldout_loss"]) == (True, 14, loss)


@pytest.mark.parametrize(
    ("changes", "is_exported"),
    [
        ({}, True),
        ({"served_by": {"peer": "ab" * 32, "address": "192.0.2.1:1"}}, False),
        ({"curve": [[1, 0, 0, 5]]}, False),
    ],
    ids=["final", "former syncer", "earlier commit"],
)
def test_only_metrics_of_the_final_model_are_exported(root, changes, is_exported):
    path = root / "founder/summary.json"
    path.write_text(json.dumps(json.loads(path.read_text()) | {"metrics": {"accuracy": 0.5}} | changes))
    assert ("metrics" in facts(root / "founder")) == is_exported


def test_a_stored_status_knows_the_last_rollback(root):
    drop_last_record(root / "first")
    finished = RunDir(root / "founder")
    assert stopped_status(RunDir(root / "first")).rollback == 18
    assert ended_status(read_manifest(finished).run_id(), [finished]).rollback == 18


def test_the_plan_of_a_rollback_says_how_old_the_newest_loss_is(root, as_if_running):
    plans = []
    assert rollback(root / "first", confirm=plans.append) == "nothing is rolled back"
    loss = stopped_status(RunDir(root / "first")).heldout[-1][1]
    drop_last_record(root / "first")
    rollback(root / "first", confirm=plans.append)
    assert plans[0].startswith(
        f"The run is at commit 10; the held-out loss was {loss:.4f} at commit 10. The model goes"
    )
    assert plans[1].startswith("The run is at commit 10. The model goes")
