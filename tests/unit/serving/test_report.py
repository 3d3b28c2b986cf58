"""The owner's folder records who measured a report, also after another syncer has finished the run."""

from types import SimpleNamespace

import pytest

from geo_diloco.common.observability import EventLog
from geo_diloco.groups.folder import MemberRecord
from geo_diloco.manifest import RunManifest
from geo_diloco.monitoring.report import report_of
from geo_diloco.node.folder.evaluators import newest_evaluators
from geo_diloco.node.folder.rundir import RunDir
from geo_diloco.node.folder.samples import read_samples, write_samples
from geo_diloco.runtime.wire.identity import Identity
from geo_diloco.runtime.wire.samples import ExactScore, SamplesInfo
from geo_diloco.runtime.wire.status import LossRow, RunStatus
from geo_diloco.serving.crew import LEARNER_FOLDER
from geo_diloco.serving.report import adopt_report, name_witnesses
from geo_diloco.tools.admin.export import _add_report
from tests.support.reports import finished_status

OWN_SCORE = ExactScore(commit=0, right=40, rows=100)
MEMBERS = {"a" * 64: MemberRecord(name="ada", peers=["standby"]), "b" * 64: MemberRecord(name="bob", peers=["learner"])}
GROUP = SimpleNamespace(read=lambda: SimpleNamespace(members=MEMBERS))


@pytest.fixture
def folder(tmp_path):
    """The folder of an owner who has measured the model before training."""
    folder = RunDir(tmp_path)
    founder = [Identity.load_or_create(folder.key).peer_id]
    write_samples(folder, SamplesInfo(scores=[OWN_SCORE]).with_witnesses(0, loss=founder, score=founder))
    return folder


def adopt(folder, measured_by=(), **samples):
    """Return the sentences of the owner's report."""
    status = finished_status([2.0, 1.0], right=[0, 90], **samples)
    facts = {"peer": "standby", "heldout": [LossRow(2, 1.0, 0.0)], "heldout_measured_by": list(measured_by)}
    status = status.model_copy(update=facts)
    adopt_report(folder, RunStatus(run=status.run, seq=3), status, EventLog())
    shown = name_witnesses(folder, status.model_copy(update={"samples": read_samples(folder)}), GROUP)
    assert shown.samples == read_samples(folder)
    return report_of(shown).measured_by


def test_the_learners_that_measured_for_another_syncer_are_kept_for_the_card(folder):
    text = adopt(folder, ["learner"])
    assert newest_evaluators(folder, [(2, 1.0)]) == ["learner"]
    assert text.startswith("Measured by member bob (bbbbbbbb). The model before training was measured by the owner's")


def test_the_card_names_no_member(folder, tmp_path, monkeypatch):
    """A member that has chosen no name goes by its host name."""
    status = finished_status([2.0, 1.0], right=[0, 90]).model_copy(update={"heldout_measured_by": ["learner"]})
    write_samples(folder, status.samples)
    status = name_witnesses(folder, status, GROUP)
    assert "member bob" in report_of(status).measured_by
    monkeypatch.setattr("geo_diloco.tools.admin.export._status_of", lambda *_: status)
    weights = SimpleNamespace(folder=folder, is_final=True)
    _add_report(tmp_path, weights, RunManifest(), EventLog(), show_rows=False)
    card = (tmp_path / "README.md").read_text()
    assert "Measured by member learner." in card
    assert "bob" not in card


def test_a_released_syncer_that_measured_by_itself_is_named(folder):
    assert adopt(folder).endswith("the final answers, which member ada (aaaaaaaa) alone decided.")


def test_another_syncer_replaces_neither_the_owners_first_score_nor_the_names(folder):
    claims = {"owners_peers": ["standby"], "members": {"stranger": "bob"}, "first_witnesses": {"score": ["standby"]}}
    text = adopt(folder, last_witnesses={"commit": 1, "loss": ["standby"], "answers": ["stranger"]}, **claims)
    assert read_samples(folder).scores[0] == OWN_SCORE
    assert text.startswith("Measured by member ada (aaaaaaaa) and peer stranger.")
    assert "before training was measured by the owner's machine." in text


@pytest.mark.parametrize("card", ["", "cuda-1"])
def test_the_learners_of_the_owners_machine_are_known_by_their_keys(folder, card):
    learner = RunDir(folder.root / LEARNER_FOLDER / card)
    learner.root.mkdir(parents=True)
    peer = [Identity.load_or_create(learner.identity_key).peer_id]
    text = adopt(folder, peer, last_witnesses={"commit": 1, "loss": peer, "answers": peer})
    assert text == "Measured by the owner's machine."
