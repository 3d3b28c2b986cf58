"""The length, the metrics and the end of a script run, with real peers on threads."""

import pytest
import torch

import geo_diloco
from geo_diloco.cli.monitor.status_text import status_lines
from geo_diloco.errors import ConfigError
from geo_diloco.monitoring.metrics import StatusCollector
from geo_diloco.node import amend, export, hand_over, list_snapshots
from geo_diloco.node.folder.finished import ended_status
from geo_diloco.node.folder.rundir import RunDir
from geo_diloco.tools.admin.extend import extend
from geo_diloco.tools.admin.finish import finish
from tests.support.script_runs import script_manifest
from tests.support.threaded_peers import ThreadedPeer, ThreadedServer, health_of
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.integration, pytest.mark.paced]

SWEEP = script_manifest().sync.num_fragments


class NoisyLearner(ThreadedPeer):
    """Takes random steps of 500 samples, after 12 steps that change nothing."""

    def __init__(self, folder, invite, steps, declared=None):
        self._invite = invite
        self._steps = steps
        self._samples = 500 * (declared or steps)
        super().__init__(folder)

    def _run(self):
        with geo_diloco.join(self._invite, run_dir=self.folder, pace_ms=40, port_mapping=False) as peer:
            model = peer.build_model()
            learner = peer.learner(model, torch.optim.SGD(model.parameters()))
            learner._declare_workload(rows=self._samples, samples=self._samples, step_samples=500)
            for step in range(self._steps):
                size = 0 if step < 12 else 1e-2 * torch.rand(()) ** 4
                for parameter in model.parameters():
                    parameter.data += size * torch.randn_like(parameter)
                learner.report_metrics({"reward": learner.progress, "<b>kl": 2} | {"last": 1 if step == 39 else None})
                if learner.step(500, loss=-1e6 * step) or self._stop.is_set():
                    break


def until(condition, *peers):
    wait_until(lambda: any(each.error for each in peers) or condition(), "the run")
    for each in peers:
        if each.error:
            raise each.error


@pytest.mark.usefixtures("direct_peers")
def test_one_learner_finishes_with_its_declared_samples(tmp_path):
    folder = tmp_path / "founder"
    with ThreadedServer(folder, script_manifest()) as founder:
        until(lambda: founder.handle, founder)
        with NoisyLearner(tmp_path / "a", founder.handle.invite, 40) as learner:
            until(lambda: founder.handle.status()["finished"], learner, founder)
        run = founder.handle.status()["run"]
    status = ended_status(run, [RunDir(folder)])
    assert status.tokens_total == 20_000
    assert status.reported_values.keys() == {"reward", "<b>kl", "last"}
    text = "\n".join(status_lines(status))
    assert "20000 samples" in text
    assert "held-out" not in text.lower()
    families = StatusCollector(status.model_copy(update={"role": "syncer"})).collect()
    assert [len(each.samples) for each in families if each.name == "geo_diloco_reported_metric"] == [3]
    assert next(each for each in list_snapshots(folder) if each["best"])["reported"]["reward"] > 0
    export(folder, tmp_path / "model")
    assert "reward, as learners reported it" in (tmp_path / "model/README.md").read_text()


@pytest.mark.usefixtures("direct_peers")
def test_snapshots_and_the_final_model_get_the_values_of_their_own_weights(tmp_path, monkeypatch):
    """The reward counts a replica's samples. A learner that leaves early has no say about the final model."""
    monkeypatch.setattr("geo_diloco.node.handlers.archive.WRITE_BYTES_PER_S", 1e12)
    folder = tmp_path / "founder"

    def train(name, steps):
        with geo_diloco.join(founder.invite, run_dir=tmp_path / name, pace_ms=40, port_mapping=False) as peer:
            model = peer.build_model()
            learner = peer.learner(model, torch.optim.SGD(model.parameters()))
            learner._declare_workload(rows=20_000, samples=20_000, step_samples=500)
            for _ in range(steps):
                for parameter in model.parameters():
                    parameter.data += 1e-3 * torch.randn_like(parameter)
                learner.report_metrics({"reward": 500 * learner.num_steps})
                if learner.step(500):
                    learner.report_metrics({"reward": -7})
                    wait_until(lambda: final_reward(folder) == -7, "the final reward")
                    return
            peer.request_stop("test")

    def final_reward(folder):
        status = ended_status(run, [RunDir(folder)])
        return status and status.reported_values.get("reward")

    with geo_diloco.found(script_manifest(), run_dir=folder) as founder:
        run = founder.status()["run"]
        train("early", 2)
        train("late", 1000)
        curve = founder.status()["reported"]["curve"]
    assert curve[-1][3] == -7
    assert "reward -7 for the final model" in (folder / "log.jsonl").read_text()
    measured = [each for each in list_snapshots(folder) if each["reported"]]
    assert measured
    for snapshot in measured:
        merged = [value for _, commits, _, value in curve if commits + SWEEP <= snapshot["snapshot"]]
        assert snapshot["reported"]["reward"] <= max(merged, default=-7)
    with geo_diloco.found(folder) as founder:
        wait_until(lambda: founder.status()["reported"]["curve"] == curve, "the same curve after a restart")
    for name in ("founder", "late"):
        export(tmp_path / name, tmp_path / f"{name}-model")
        assert "| reward, as learners reported it | -7 |" in (tmp_path / f"{name}-model/README.md").read_text()


@pytest.mark.slow
def test_a_latecomer_a_handover_finish_and_extend(tmp_path):
    folder = tmp_path / "founder"
    with ThreadedServer(folder, script_manifest()) as founder:
        until(lambda: founder.handle, founder)
        invite = founder.handle.invite
        with pytest.raises(ConfigError, match="nothing to finish"):
            finish(str(folder))
        with ThreadedServer(tmp_path / "standby", invite) as standby, NoisyLearner(tmp_path / "a", invite, 9000) as a:
            until(lambda: founder.commits > 4 and standby.handle, a, standby)
            with NoisyLearner(tmp_path / "b", invite, 9000, declared=1) as b:
                until(lambda: founder.handle.status()["rules"]["mu"]["value"] > 0 and founder.commits > 40, a, b)
                until(lambda: founder.handle.status()["election"]["standbys"], a, b, standby)
                before = founder.handle.status()["reported"]["curve"]
                hand_over(folder)
                until(lambda: len(standby.handle.status()["reported"]["curve"]) > len(before) + 3, a, b, standby)
                status = standby.handle.status()
                assert status["reported"]["curve"][: len(before)] == before
                assert status["schedule"]["stop_tokens"] == 4_500_000
                assert not status["standings"]
                assert health_of(status).learning.state != "rising"
                status["reported"] |= {"selected": "rewards", "curve": []}
                assert "metric_missing" in [each.code for each in health_of(status).problems]
                with pytest.raises(ConfigError, match="script sets"):
                    amend(str(folder), ["learning_rate=0.1"])
                assert "samples merged" in finish(str(folder), wait=True)
                until(lambda: founder.handle.status()["finished"], founder)
                total = founder.handle.status()["tokens_total"] + 10_000
    assert finish(str(folder)) == "the run is already finished"
    extend(folder, [f"tokens={total}"])
    with ThreadedServer(folder) as founder:
        until(lambda: founder.handle, founder)
        with NoisyLearner(tmp_path / "a", founder.handle.invite, 9000) as a:
            until(lambda: founder.handle.status()["finished"], a, founder)
        assert total <= founder.handle.status()["tokens_total"] < 2 * total
