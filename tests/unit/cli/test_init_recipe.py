"""`init --model --data` writes a manifest that suits them."""

from __future__ import annotations

import itertools
from dataclasses import replace
from pathlib import Path

import pytest
from typer.testing import CliRunner

from geo_diloco.cli.app import app
from geo_diloco.config import load_manifest, manifest_from_toml
from geo_diloco.errors import UserError
from geo_diloco.manifest import ModelSpec, RunManifest
from geo_diloco.training.data.tokens import batches_for
from geo_diloco.training.models.builder import build_model
from geo_diloco.training.models.pretrained import prepare_model
from geo_diloco.training.recipe import Recipe, choose_settings, to_toml
from tests.support.model_folders import save_folder

CORPUS = 'my "corpus" \U0001f30a.txt'


@pytest.fixture(autouse=True)
def _files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    save_folder(Path("tiny"))
    Path(CORPUS).write_text("".join(f"the tide turned {n} minutes late\n" for n in range(3000)))


def init(*arguments: str) -> tuple[RunManifest, str]:
    result = CliRunner().invoke(app, ["init", "--force", *arguments], catch_exceptions=False)
    return load_manifest(Path("run.toml")), result.stdout


def test_the_manifest_works_from_another_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    manifest, said = init("--model", "tiny", "--data", CORPUS)
    assert (manifest.data.source, manifest.data.serve) == (str(tmp_path / CORPUS), True)
    assert all(word in said for word in ("founder", "standby", "learner", "follower", "Mbit/s", "serve = true"))
    monkeypatch.chdir("tiny")
    assert prepare_model(manifest, tmp_path / "assets", pytest.fail)[0].data == manifest.data
    model = build_model(manifest.model, with_weights=True)  # as the simulator and the baselines do
    batch = batches_for(model, manifest.data, share=0).next_batch()
    assert batch.shape[1] == 64 and batch.max() > 256 and model(batch, labels=batch).loss.isfinite()


def test_either_flag_works_alone_and_no_weights_are_read() -> None:
    Path("tiny/model.safetensors").write_bytes(b"unreadable")
    continued, said = init("--model", "tiny")
    assert (continued.data.source, continued.data.serve) == ("stdlib", False) and "serve" not in said
    assert continued.inner.learning_rate <= 4e-5  # steps on a CPU are small
    scratch, _ = init("--model", "tiny", "--from-scratch")
    assert scratch.model.from_scratch and scratch.inner.learning_rate > continued.inner.learning_rate
    assert (scratch.inner.optimizer, continued.inner.optimizer) == ("muon", "adamw")
    assert init("--data", CORPUS)[0].data.tokenizer == "bytes"


def test_a_thinner_uplink_changes_the_codec_and_then_the_interval() -> None:
    (fast, _), (thin, _), (thinner, said) = (
        init("--device", "cpu", "--uplink", rate) for rate in ("5mbit", "500kbit", "100kbit")
    )
    assert fast == init("--device", "cpu")[0]
    sync = replace(fast.sync, merge_embeddings="rda")
    assert (thin.codec_up.name, thin.codec_down.name, thin.sync) == ("sparse", "sparse", sync)
    assert [each.name for each in fast.codec_up_choices] == ["sparse"] * 6
    assert thin.outer.eta > fast.outer.eta and thin.codec_up_choices
    assert thinner.sync.interval_steps > thin.sync.interval_steps
    assert "needs 0.05 Mbit/s up" in said and "warning" not in said
    assert "warning: that exceeds 0.1 Mbit/s" in init("--uplink", "100kbit", "--step-seconds", "0.001")[1]


def test_an_ambiguous_column_names_the_flag_that_settles_it() -> None:
    Path("rows.jsonl").write_text('{"left": "the tide turned late", "right": "the tide turned early"}\n' * 100)
    with pytest.raises(UserError, match="--text-field"):
        init("--data", "rows.jsonl")
    assert init("--data", "rows.jsonl", "--text-field", "left")[0].data.text_field == "left"


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["--from-scratch"], "without --model"),
        (["--uplink", "5"], "--uplink: '5' is not"),
        (["--step-seconds", "1"], "without --uplink"),
        (["--uplink", "5mbit", "--step-seconds", "nan"], "from 0.001 to 3600"),
        (["--model", "./missing"], "no folder with a config.json"),
        (["--model", "nobody/nothing"], "the hub did not provide it"),
        (["--data", "missing"], "missing"),
        (["--data", ""], "data.source"),
    ],
)
def test_bad_input_writes_nothing(arguments: list[str], message: str) -> None:
    with pytest.raises(UserError, match=message):
        init(*arguments)
    assert not Path("run.toml").exists()


def test_settings_are_valid_at_every_size() -> None:
    base = RunManifest(model=ModelSpec(pretrained="some/model"))
    for size, tokens, on_gpu in itertools.product((10**3, 10**8, 10**10), (1, 10**4, 10**7, 10**13), (False, True)):
        chosen = choose_settings(base, size, tokens, on_gpu=on_gpu)
        recipe = Recipe(manifest=chosen, parameters=size, corpus_bytes=4 * tokens, corpus_tokens=tokens, on_gpu=on_gpu)
        read = manifest_from_toml(to_toml(recipe))
        assert (read.data, read.inner, read.rules()) == (chosen.data, chosen.inner, chosen.rules())
        assert read.stop.tokens >= 10 * read.sync.interval_steps * read.rules().tokens_per_step
