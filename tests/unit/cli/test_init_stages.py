"""`init` for a run without an end, and for the stage that follows a run."""

import json
from dataclasses import replace

import pytest
import torch

import geo_diloco
from geo_diloco.config import load_manifest
from geo_diloco.data.multiple_choice import named_questions, read_questions
from geo_diloco.data.sources import Location, discover
from geo_diloco.errors import ConfigError
from geo_diloco.node import amend, extend
from geo_diloco.runtime.storage.archive import SnapshotArchive
from geo_diloco.tools.admin.finish import finish
from tests.support.model_folders import save_folder
from tests.support.multiple_choice import ROWS, write_rows
from tests.support.small_run import command
from tests.support.waiting import wait_until


@pytest.fixture
def first(tmp_path):
    """The manifest of a run from scratch with a constant rate."""
    for name in ("corpus", "prose"):
        (tmp_path / f"{name}.txt").write_text("".join(f"line {n} of the {name}\n" for n in range(20_000)))
    model = save_folder(tmp_path / "tiny")
    flags = "--from-scratch", "--data", tmp_path / "corpus.txt", "--device", "cpu", "--schedule", "constant"
    assert "lasts until `finish --cooldown`" in command("init", tmp_path / "first.toml", "--model", model, *flags)
    return tmp_path / "first.toml"


def test_a_constant_rate_needs_no_end(first):
    manifest = load_manifest(first)
    assert (manifest.inner.schedule, manifest.stop.tokens, manifest.stop.minutes) == ("constant", 0, 0)
    assert manifest.adaptive.tokens is None
    assert manifest.rules().is_from_scratch


def test_questions_need_a_corpus(tmp_path):
    with pytest.raises(ConfigError, match="--choices needs a run on a corpus"):
        command("init", tmp_path / "run.toml", "--choices", write_rows(tmp_path / "quiz.jsonl"))


@pytest.mark.slow
@pytest.mark.usefixtures("direct_peers")
def test_the_next_stage_scores_the_same_questions(first, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    quiz = write_rows(tmp_path / "a" / "test.jsonl", [each | {"choices": [" yes", "A. no", "no"]} for each in ROWS])
    write_rows(tmp_path / "b" / "test.jsonl")
    flags = "--data", "corpus.txt", "--device", "cpu"
    command("init", "one.toml", "--model", "tiny", *flags, "--choices", "a/test.jsonl", "--choices", "b/test.jsonl")
    with geo_diloco.found(tmp_path / "one.toml", run_dir=tmp_path / "founder"):
        command("init", "two.toml", "--from", "founder", *flags)
    named = named_questions(load_manifest(tmp_path / "two.toml").evaluation)
    assert list(named) == ["a-test", "b-test"]
    assert named["a-test"] == read_questions(quiz)


def test_a_snapshot_needs_a_run(tmp_path):
    with pytest.raises(ConfigError, match="--snapshot has no meaning without --from"):
        command("init", tmp_path / "run.toml", "--snapshot", "best")


@pytest.mark.slow
@pytest.mark.usefixtures("direct_peers")
def test_the_next_stage_has_the_amended_settings_and_says_what_differs(first, tmp_path):
    first.write_text(first.read_text() + "[election]\none_machine = true\n")
    with geo_diloco.found(first, run_dir=tmp_path / "founder"):
        amend(str(tmp_path / "founder"), ["learning_rate=0.0077", "keep_every=2M", "batch_size=5"])
        wait_until(SnapshotArchive(tmp_path / "founder/snapshots").records, "the first evaluation's snapshot")
    earlier = load_manifest(first)
    flags = "--from", tmp_path / "founder", "--device", "cpu"

    said = command("init", tmp_path / "next.toml", *flags, "--data", tmp_path / "prose.txt", "--snapshot", 0)
    later = load_manifest(tmp_path / "next.toml")
    assert later.inner == replace(earlier.inner, learning_rate=0.0077)
    assert (later.inner.optimizer, later.data.batch_size) == ("muon", 5)
    assert (later.sync, later.outer, later.evaluation.keep_every) == (earlier.sync, earlier.outer, 2_000_000)
    assert later.election.one_machine
    assert later.adaptive == replace(earlier.adaptive, learning_rate=None, batch_size=None)
    assert later.rules().is_from_scratch and not later.model.from_scratch
    assert json.loads(next(tmp_path.glob("next-from-*/geo_diloco.json")).read_text())["commit"] == 0
    assert [line.split(":")[0].strip() for line in said.splitlines() if " -> " in line] == ["data.sources"]

    said = command("init", tmp_path / "anneal.toml", *flags, "--schedule", "linear", "--tokens", "1M")
    assert load_manifest(tmp_path / "anneal.toml").data.source == earlier.data.source
    assert 'inner.schedule: "constant" -> "linear"' in said
    assert "stop.tokens: 0 -> 1000000" in said

    said = command("init", tmp_path / "tune.toml", *flags, "--data", "example", "--lora", "--yes")  # 64 tokens cut them
    assert "planned anew" in said
    assert 'inner.optimizer: "muon" -> "adamw"' in said
    assert not load_manifest(tmp_path / "tune.toml").rules().is_from_scratch


@pytest.mark.slow
@pytest.mark.usefixtures("direct_peers")
@pytest.mark.parametrize("mixture", [(), ("--data", "prose.txt")], ids=["alone", "mixture"])
def test_the_next_stage_reads_the_corpus_as_the_earlier_one_did(first, tmp_path, monkeypatch, mixture):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "tables").mkdir()
    for name in ("good", "bad", "fine"):
        rows = "".join(f"Mağaza {name} {n},other {n},{n % 2}\n" for n in range(4000))
        (tmp_path / "tables" / f"{name}.csv").write_text(f"body,title,public\n{rows}", "cp1254")
    reading = "--encoding", "cp1254", "--text-field", "body", "--keep-rows", "public=1"
    model = "--model", "tiny", "--from-scratch", "--device", "cpu"
    command("init", "run.toml", *model, "--data", "tables", *mixture, *reading, "--yes")
    with geo_diloco.found("run.toml", run_dir="founder"):
        amend("founder", ["exclude=bad.csv"])
    command("init", "next.toml", "--from", "founder", "--device", "cpu", "--yes")
    later = load_manifest("next.toml").data.parts()[0]
    assert (later.encoding, later.text_field, later.keep_rows) == ("cp1254", "body", ("public=1",))
    assert later.exclude == ("bad.csv",)
    assert [file.path for file in discover(Location(later.source), later).train] == ["fine.csv", "good.csv"]


@pytest.mark.slow
@pytest.mark.usefixtures("direct_peers")
@pytest.mark.parametrize("chosen", [None, 0.0077])
@pytest.mark.parametrize("is_fine_tune", [False, True])
def test_a_cooldown_does_not_fix_the_next_stages_rate(first, tmp_path, chosen, is_fine_tune):
    if is_fine_tune:
        flags = "--model", tmp_path / "tiny", "--data", tmp_path / "corpus.txt", "--device", "cpu"
        command("init", first, *flags, "--force")
    folder = tmp_path / "founder"
    with geo_diloco.found(first, run_dir=folder) as founder, geo_diloco.join(founder.invite) as peer:
        model = peer.build_model()
        peer.learner(model, torch.optim.AdamW(model.parameters()))
        wait_until(lambda: founder.status()["learners"], "the learner")
        amend(str(folder), [f"learning_rate={chosen}" if chosen else "keep_every=2M"])
        finish(str(folder), cooldown=100_000)
        wait_until(lambda: founder.status()["rules"]["cooldown_from"]["value"], "the cooldown")
        is_fixed = founder.status()["rules"]["learning_rate"]["amended_at"] is not None
    assert is_fixed == bool(chosen or is_fine_tune)
    command("init", tmp_path / "next.toml", "--from", folder, "--device", "cpu")
    later = load_manifest(tmp_path / "next.toml")
    assert later.inner.learning_rate == (chosen or load_manifest(first).inner.learning_rate)
    assert later.adaptive.learning_rate == (None if chosen else later.inner.learning_rate)


@pytest.mark.slow
@pytest.mark.usefixtures("direct_peers")
def test_an_extension_leaves_the_rate_to_the_plan(first, tmp_path):
    folder = tmp_path / "founder"
    with geo_diloco.found(first, run_dir=folder) as founder:
        amend(str(folder), ["commits=2"])
        with geo_diloco.join(founder.invite) as peer:
            model = peer.build_model()
            learner = peer.learner(model, torch.optim.AdamW(model.parameters()))
            for batch in peer.data():
                if learner.step(batch.numel()):
                    break
        wait_until(lambda: founder.is_finished, "the end")
    extend(folder, ["commits=1000"])
    with geo_diloco.found(folder) as founder:
        wait_until(lambda: not founder.is_finished, "the extension")
        rules = founder.status()["rules"]
    assert rules["commits"]["value"] == 1000
    assert rules["learning_rate"]["amended_at"] is None
    command("init", tmp_path / "next.toml", "--from", folder, "--device", "cpu")
    assert load_manifest(tmp_path / "next.toml").adaptive.learning_rate == load_manifest(first).inner.learning_rate
