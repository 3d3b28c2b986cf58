"""A run scores its model as it trains, and the scores outlive its processes."""

import json
import math
import os
import struct
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from transformers import AutoModelForCausalLM, AutoTokenizer

import geo_diloco
from geo_diloco.errors import DataError
from geo_diloco.learner.evaluation.heldout import heldout_loss
from geo_diloco.learner.loop.builtin import train
from geo_diloco.node import amend, export
from geo_diloco.node.folder.finished import ended_status, saved_history
from geo_diloco.node.folder.rundir import RunDir
from geo_diloco.node.handlers import evaluation, evaluation_model
from geo_diloco.protocol.rests import Rest
from tests.support.model_folders import save_folder
from tests.support.multiple_choice import plain_scores, sharp_model, write_rows
from tests.support.peers import Peers
from tests.support.slow_founder import take_an_hour
from tests.support.waiting import LIMIT_S, wait_until

pytestmark = [pytest.mark.integration, pytest.mark.slow, pytest.mark.usefixtures("direct_peers")]

MANIFEST = """
model = {{ pretrained = '{root}/base', continues_pretraining = true }}
data = {{ source = '{root}/corpus.txt', serve = true, tokenizer = '{root}/base', sequence_length = 32, batch_size = 2 }}
sync = {{ interval_steps = 4, num_fragments = 2 }}
stop = {{ commits = {commits} }}
evaluation = {{ every_seconds = 1, sequences = 4, prompts = ["the tide"], choices = ['{root}/My quiz.jsonl'] }}
"""


@pytest.fixture(autouse=True)
def usual_priority(monkeypatch):
    """On a busy host, a founder at low priority measures only every few minutes."""
    monkeypatch.setattr(evaluation_model, "NICENESS", 0)


def write_manifest(root, commits):
    save_folder(root / "base", sharp_model())
    write_rows(root / "My quiz.jsonl")
    (root / "corpus.txt").write_text("".join(f"the tide turned in Zürich at {n}\n" for n in range(2000)), "utf-8")
    (root / "run.toml").write_text(MANIFEST.format(root=root, commits=commits))
    return root / "run.toml"


def found(root, commits):
    return geo_diloco.found(write_manifest(root, commits), run_dir=root / "founder", port=0, port_mapping=False)


def learn(invite, folder):
    with geo_diloco.join(invite, run_dir=folder, device="cpu", threads=1, pace_ms=30, port_mapping=False) as peer:
        batches = peer.heldout_batches()
        train(peer)
    return batches


def true_scores(folder, batches):
    model = AutoModelForCausalLM.from_pretrained(folder)
    tokenizer = AutoTokenizer.from_pretrained(folder)
    rows = [row[1:] for batch in batches for row in batch]
    size = sum(len(tokenizer.decode(row, skip_special_tokens=True).encode()) for row in rows)
    bits = heldout_loss(model, batches) * sum(map(len, rows)) / math.log(2)
    accuracies = {f"my-quiz/{name}": value for name, value in plain_scores(model, tokenizer).items()}
    return pytest.approx({"bits_per_byte": bits / size} | accuracies, rel=1e-4)


@pytest.mark.parametrize("is_slow", [False, True], ids=["syncer", "learner"])
def test_the_final_scores_are_those_of_the_export(tmp_path, monkeypatch, is_slow):
    if is_slow:
        monkeypatch.setattr(evaluation_model.EvaluationModel, "loss", take_an_hour)
        monkeypatch.setattr(evaluation, "is_slow_on_cpu", lambda *_: True)
        monkeypatch.setattr(Rest, "is_over", lambda *_: True)
    with ThreadPoolExecutor(1) as pool, found(tmp_path, 10_000) as founder:
        learner = pool.submit(learn, founder.invite, tmp_path / "learner")
        try:
            wait_until(lambda: len(founder.status()["scores"]) > 1, "scores during the run")
            wait_until(lambda: any(each["is_trusted"] for each in founder.status()["answers"]), "trusted answers")
        finally:
            amend(str(tmp_path / "founder"), [f"stop.commits={founder.status()['commits'] + 6}"])
            assert founder.wait_finished(LIMIT_S)
        batches = learner.result()
        status = founder.status()
        model = export(tmp_path / "founder", tmp_path / "model")  # the founder has not left yet
    assert status["metrics"] == true_scores(model, batches)
    assert status["scores"][-1] == [status["commits"], status["metrics"]]
    assert json.loads((model / "geo_diloco.json").read_text())["metrics"] == status["metrics"]
    assert all(each["is_trusted"] != is_slow for each in status["answers"] if each["commits"] == 0)
    folder = RunDir(tmp_path / "founder")
    assert b"My quiz" not in folder.manifest.read_bytes()
    assert ended_status(status["run"], [folder]).metrics == status["metrics"]
    folder.summary.unlink()  # as if it had been killed after the end
    assert ended_status(status["run"], [folder]).metrics == status["metrics"]


def test_scores_and_answers_survive_a_killed_owner(tmp_path):
    folder = RunDir(tmp_path / "founder")
    with Peers(tmp_path) as peers:
        arguments = ("--run-dir", folder.root, "--port", "0", "--no-port-mapping")
        owner = peers.start("owner", "start", write_manifest(tmp_path, 10_000), *arguments)
        before = wait_until(lambda: (saved := saved_history(folder)).answers and saved, "the saved history")
        owner.kill()
        owner.wait()
    assert before.scores[0][1].keys() == {"bits_per_byte", "my-quiz/acc", "my-quiz/acc_norm"}
    (tmp_path / "My quiz.jsonl").unlink()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(evaluation_model.EvaluationModel, "loss", lambda *_: None)
        with geo_diloco.found(folder.root, port=0, port_mapping=False) as founder:
            status = founder.status()
    assert status["metrics"] == before.scores[0][1]
    assert status["answers"][0]["texts"] == before.answers[0].texts


def test_a_bad_file_is_refused_before_the_run_begins(tmp_path):
    manifest = write_manifest(tmp_path, 4)
    (tmp_path / "My quiz.jsonl").write_text('{"text": "Hi"}\n')
    with pytest.raises(DataError, match="no multiple-choice questions"):
        geo_diloco.found(manifest, run_dir=tmp_path / "founder", port=0, port_mapping=False)


def offline_records(path):
    """Read W&B's offline file: LevelDB's log format, after a header of 7 bytes."""
    from wandb.proto.wandb_internal_pb2 import Record

    data = path.read_bytes()
    place = 7
    record = b""
    while place + 7 <= len(data):
        if (left := -place % 32768) and left < 7:
            place += left
            continue
        _, size, kind = struct.unpack_from("<IHB", data, place)
        record += data[place + 7 : place + 7 + size]
        place += 7 + size
        if kind in (1, 4):
            yield Record.FromString(record)
            record = b""


def test_wandb_gets_the_curves_of_a_live_run(tmp_path, monkeypatch):
    packages = Path(pytest.importorskip("wandb").__file__).parents[1]
    for name in [each for each in os.environ if each.startswith("WANDB_")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("WANDB_MODE", "offline")
    monkeypatch.setenv("WANDB_ERROR_REPORTING", "false")
    for name in ("CONFIG", "CACHE", "DATA"):
        monkeypatch.setenv(f"WANDB_{name}_DIR", str(tmp_path / "client"))
    with found(tmp_path, 12) as founder, Peers(tmp_path) as peers:
        flags = "--wandb", "team/tides", "--logdir", tmp_path / "logs"
        peers.start("wandb", "tensorboard", founder.invite, *flags, code=packages)
        (path,) = peers.wait(lambda: list(tmp_path.glob("logs/wandb/offline-run-*/*.wandb")), "the client")
        learn(founder.invite, tmp_path / "learner")
        assert founder.wait_finished(LIMIT_S)
        assert peers.ended("wandb") == 0
        status = founder.status()
    records = list(offline_records(path))
    items = [each.history.item for each in records if each.HasField("history")]
    rows = [{item.key or ".".join(item.nested_key): json.loads(item.value_json) for item in each} for each in items]

    def curve(name):
        return [(row["tokens"], row[name]) for row in rows if name in row]

    assert dict(curve("loss/heldout")) == {tokens: loss for _, _, tokens, loss in reversed(status["curve"])}
    for name, value in status["metrics"].items():
        assert curve(f"scores/{name}")[-1] == (status["tokens_total"], value)
    tables = [json.loads(each.read_text()) for each in path.parent.glob("files/media/table/answers/*.json")]
    assert [0, f"the tide\n\n{status['answers'][0]['texts'][0]}"] in [table["data"][0] for table in tables]
    assert {(each.run.entity, each.run.project) for each in records if each.HasField("run")} == {("team", "tides")}
    written = b"".join(each.read_bytes() for each in path.parent.rglob("*") if each.is_file())
    assert str(founder.invite).encode() not in written
