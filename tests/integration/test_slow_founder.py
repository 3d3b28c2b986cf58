"""Learners measure the held-out loss for a founder that would need an hour, and a run that learns nothing says so."""

import json
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from transformers import AutoModelForCausalLM

import geo_diloco
from geo_diloco.cli.monitor.status_text import status_text
from geo_diloco.errors import ModelError, RunDirError
from geo_diloco.learner.evaluation import cost, requested
from geo_diloco.learner.evaluation.heldout import heldout_loss
from geo_diloco.learner.loop import builtin
from geo_diloco.learner.loop.builtin import train
from geo_diloco.node import amend, export, list_snapshots
from geo_diloco.node.api.standby import Standby
from geo_diloco.node.handlers import evaluation, evaluation_model
from geo_diloco.protocol.events import EvaluationOffered
from geo_diloco.protocol.syncer.delegation import Delegation
from geo_diloco.runtime.wire.status import RunStatus
from geo_diloco.serving.progress import is_trained
from tests.support.slow_founder import take_an_hour
from tests.support.waiting import LIMIT_S, wait_until

pytestmark = [pytest.mark.integration, pytest.mark.usefixtures("direct_peers")]

MANIFEST = """
data = { sequence_length = 32, batch_size = 2 }
sync = { interval_steps = 4, num_fragments = 2 }
stop = { commits = COMMITS }
[model.config]
model_type = "llama"
vocab_size = 256
hidden_size = 16
intermediate_size = 32
num_hidden_layers = 1
num_attention_heads = 2
"""


def found(folder, commits, more=""):
    (folder / "run.toml").write_text(MANIFEST.replace("COMMITS", str(commits)) + more)
    return geo_diloco.found(folder / "run.toml", run_dir=folder / "founder", port=0, port_mapping=False)


def join(founder, folder):
    return geo_diloco.join(founder.invite, run_dir=folder, device="cpu", threads=1, pace_ms=200, port_mapping=False)


def learn(founder, folder):
    with join(founder, folder) as peer:
        batches = peer.heldout_batches()
        train(peer)
    return batches


@pytest.fixture
def slow_founder(monkeypatch):
    monkeypatch.setattr(evaluation_model.EvaluationModel, "loss", take_an_hour)


def checked_export(folder, batches):
    model = export(folder, folder.with_name(f"{folder.name}-model"))
    facts = json.loads((model / "geo_diloco.json").read_text())
    assert facts["final"]
    assert facts["heldout_commit"] == facts["commit"]
    true_loss = heldout_loss(AutoModelForCausalLM.from_pretrained(model), batches)
    assert facts["heldout_loss"] == pytest.approx(true_loss, abs=1e-5)
    assert f"Learner {facts['heldout_measured_by'][0][:8]}" in (model / "README.md").read_text()
    return facts


@pytest.mark.usefixtures("slow_founder")
def test_a_learner_measures_the_first_and_the_final_loss(tmp_path, monkeypatch):
    monkeypatch.setattr(evaluation, "SLOW_S", 3.0)
    with ThreadPoolExecutor(1) as pool, found(tmp_path, 750) as founder:  # five minutes of steps
        began = time.monotonic()
        learner = pool.submit(learn, founder, tmp_path / "learner")
        while not (founder.status()["heldout"] or learner.done()):
            time.sleep(0.2)
        print(f"first loss after {time.monotonic() - began:.1f} s")
        assert founder.status()["progress"] < 1
        assert "measured by learner" in status_text(founder.status())
        amend(str(tmp_path / "founder"), [f"stop.commits={founder.status()['commits'] + 8}"])
        assert founder.wait_finished(LIMIT_S)
        print(f"finished after {time.monotonic() - began:.1f} s")
        batches = learner.result()
    facts = checked_export(tmp_path / "founder", batches)
    checked_export(tmp_path / "learner", batches)
    (best,) = [each for each in list_snapshots(tmp_path / "founder") if each["best"]]
    assert best["heldout_loss"] <= facts["heldout_loss"]
    is_final = best["heldout_loss"] == facts["heldout_loss"]
    tolerance = 1e-5 if is_final else 0.05  # an earlier loss may include the commits of the learner's next step
    model = AutoModelForCausalLM.from_pretrained(export(tmp_path / "founder", tmp_path / "best", snapshot="best"))
    assert heldout_loss(model, batches) == pytest.approx(best["heldout_loss"], abs=tolerance)


@pytest.mark.usefixtures("slow_founder")
def test_a_run_that_ends_before_the_founder_knows_its_speed_has_a_final_loss(tmp_path, monkeypatch):
    monkeypatch.setattr(evaluation, "SLOW_S", 15.0)
    monkeypatch.setattr(evaluation, "END_WAIT_S", 0)
    with found(tmp_path, 4) as founder:
        batches = learn(founder, tmp_path / "learner")
        assert founder.wait_finished(LIMIT_S)
    checked_export(tmp_path / "founder", batches)


@pytest.mark.usefixtures("slow_founder")
def test_a_standbys_export_names_the_learner_that_measured(tmp_path, monkeypatch):
    monkeypatch.setattr(evaluation, "is_slow_on_cpu", lambda *_: True)
    config = geo_diloco.PeerConfig(run_dir=tmp_path / "standby", port=0, announce="127.0.0.1", port_mapping=False)
    with found(tmp_path, 8) as founder, Standby(geo_diloco.Invite.parse(founder.invite), config) as standby:
        batches = learn(founder, tmp_path / "learner")
        wait_until(lambda: standby.status()["finished"], "the end")
    checked_export(tmp_path / "standby", batches)


@pytest.fixture
def own_passes(monkeypatch):
    """Count the model as large and the learners as GPUs, and record the founder's forward passes."""
    own_passes = []
    monkeypatch.setattr(evaluation_model.EvaluationModel, "_check_pass", lambda *_: own_passes.append(1))
    monkeypatch.setattr(cost, "LARGE_PARAMETERS", 0)
    monkeypatch.setattr(requested, "EvaluationOffered", lambda offer, **_: EvaluationOffered(offer, True))
    return own_passes


def test_learners_with_gpus_catch_a_faulty_one_and_answer_the_prompts(tmp_path, monkeypatch, own_passes):
    """Of two learners, only an audit can tell which is wrong."""
    ascends = [False, True]

    def make_optimizer(model, inner):
        return torch.optim.AdamW(model.parameters(), inner.learning_rate, maximize=ascends.pop())

    def rejected():
        return {each["peer"] for each in founder.status()["standings"] if each["rejected"]}

    monkeypatch.setattr(builtin, "make_optimizer", make_optimizer)
    more = '[inner]\nlearning_rate = 0.01\nwarmup_steps = 0\n[evaluation]\nsequences = 4\nprompts = ["def "]\n'
    with ThreadPoolExecutor(2) as pool, found(tmp_path, 750, more) as founder:
        pool.submit(learn, founder, tmp_path / "faulty")
        (faulty,) = wait_until(lambda: founder.status()["learners"], "the faulty learner")
        honest = pool.submit(learn, founder, tmp_path / "honest")
        try:
            assert wait_until(rejected, "a finding") == {faulty["peer"]}
        finally:
            amend(str(tmp_path / "founder"), [f"stop.commits={founder.status()['commits'] + 6}"])
            assert founder.wait_finished(LIMIT_S)
        batches = honest.result()
        status = founder.status()
    checked_export(tmp_path / "founder", batches)
    assert [status["answers"][end]["commits"] for end in (0, -1)] == [0, status["commits"]]
    assert not own_passes


def test_a_founder_that_resumes_at_the_end_waits_for_the_gpu(tmp_path, monkeypatch, own_passes):
    answer = requested.RequestedEvaluation._answer

    def leave_at_the_end(self, request):
        if not request.is_final:
            return answer(self, request)
        monkeypatch.setattr(requested.RequestedEvaluation, "_answer", answer)
        return self._peer.request_stop("Ctrl-C")

    monkeypatch.setattr(requested.RequestedEvaluation, "_answer", leave_at_the_end)
    with found(tmp_path, 6, "[election]\nlease_seconds = 3\n") as founder:
        learn(founder, tmp_path / "learner")
    with geo_diloco.found(tmp_path / "founder", port_mapping=False) as founder:
        wait_until(lambda: is_trained(RunStatus.parse(founder.status())), "the closing rounds to give the learner up")
        batches = learn(founder, tmp_path / "learner")
        assert founder.wait_finished(LIMIT_S)
    checked_export(tmp_path / "founder", batches)
    assert not own_passes


def test_the_end_waits_for_a_gpu_that_cannot_measure_just_then(tmp_path, monkeypatch, own_passes):
    with ThreadPoolExecutor(1) as pool, found(tmp_path, 750) as founder:
        learner = pool.submit(learn, founder, tmp_path / "learner")
        wait_until(lambda: founder.status()["heldout"], "the first loss")
        with monkeypatch.context() as paused:
            paused.setattr(Delegation, "_can_measure", lambda self, member: False)
            amend(str(tmp_path / "founder"), [f"stop.commits={founder.status()['commits'] + 6}"])
            wait_until(lambda: is_trained(RunStatus.parse(founder.status())), "the end of the training")
            assert not founder.wait_finished(2)
        assert founder.wait_finished(LIMIT_S)
        batches = learner.result()
    checked_export(tmp_path / "founder", batches)
    assert not own_passes


def test_a_last_measurement_has_a_time_limit_and_its_remedy_works(tmp_path, monkeypatch):
    monkeypatch.setattr(evaluation, "AFTER_END_S", 0)
    monkeypatch.setattr(evaluation, "END_WAIT_S", 0)
    monkeypatch.setattr(requested, "is_slow_on_cpu", lambda *_: True)
    with monkeypatch.context() as patch:
        patch.setattr(evaluation_model.EvaluationModel, "loss", take_an_hour)
        with found(tmp_path, 2) as founder:
            learn(founder, tmp_path / "learner")
            assert founder.wait_finished(LIMIT_S)
            assert not founder.status()["heldout"]
    assert "measures it on this CPU without a limit" in (tmp_path / "founder/log.jsonl").read_text()
    with geo_diloco.found(tmp_path / "founder", port_mapping=False) as founder:
        assert founder.wait_finished(LIMIT_S)
        assert founder.status()["heldout"]


def test_status_and_export_report_weights_that_do_not_move(tmp_path, capsys):
    with found(tmp_path, 10) as founder, join(founder, tmp_path / "learner") as peer:
        model = peer.build_model()
        learner = peer.learner(model, torch.optim.SGD(model.parameters(), lr=0.1))
        texts = []
        while not learner.step(tokens=64):
            texts.append(status_text(founder.status()))
        assert "weights_unchanged" not in texts[0]
        assert any("degraded (weights_unchanged)" in text for text in texts)
        wait_until(lambda: founder.status()["finished"], "the end")
        assert "weights_unchanged" in status_text(founder.status())
    capsys.readouterr()
    folder = export(tmp_path / "learner", tmp_path / "learner-model")  # it does not know the initial weights
    assert "float16" in capsys.readouterr().err
    assert json.loads((folder / "geo_diloco.json").read_text())["weights_unchanged"]
    with pytest.raises(RunDirError, match=r"changed none of its initial weights.*float16.*--snapshot 0"):
        export(tmp_path / "founder", tmp_path / "model")
    assert "initial weights" in (export(tmp_path / "founder", tmp_path / "model", snapshot=0) / "README.md").read_text()


def test_advice_on_a_nonfinite_loss_of_finite_weights_names_float16_first(tmp_path):
    with found(tmp_path, 750) as founder, join(founder, tmp_path / "learner") as peer:
        model = peer.build_model()
        learner = peer.learner(model, torch.optim.SGD(model.parameters(), lr=0.1))
        with pytest.raises(ModelError, match=r"float16.*learning rate"):
            any(learner.step(tokens=64, loss=float("nan")) for _ in range(100))
