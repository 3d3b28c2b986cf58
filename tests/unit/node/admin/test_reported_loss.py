"""A held-out loss is reported only for the weights that it measured."""

import json

import pytest

from geo_diloco.node import export, list_snapshots, rollback
from geo_diloco.node.admin.stopped import stopped_status
from geo_diloco.node.host.finished import ended_status
from geo_diloco.node.host.rundir import RunDir, read_manifest
from tests.support.stored_runs import copy_run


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


def test_the_plan_of_a_rollback_says_how_old_the_newest_loss_is(root):
    plans = []
    assert rollback(root / "first", confirm=plans.append) == "nothing is rolled back"
    loss = stopped_status(RunDir(root / "first")).heldout[-1][1]
    drop_last_record(root / "first")
    rollback(root / "first", confirm=plans.append)
    assert plans[0].startswith(
        f"The run is at commit 10; the held-out loss was {loss:.4f} at commit 10. The model goes"
    )
    assert plans[1].startswith("The run is at commit 10. The model goes")
