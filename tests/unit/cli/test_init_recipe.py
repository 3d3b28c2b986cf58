"""`init --model --data` writes a manifest that suits them."""

from __future__ import annotations

import itertools
import re
from dataclasses import replace
from pathlib import Path

import pytest
from typer.testing import CliRunner

from geo_diloco.cli.app import app
from geo_diloco.cli.fleet_text import assumed_links, time_lines
from geo_diloco.config import load_manifest, manifest_from_toml
from geo_diloco.errors import UserError
from geo_diloco.manifest import DataSpec, ModelSpec, RunManifest, StopSpec
from geo_diloco.training.data.tokens import batches_for
from geo_diloco.training.models.builder import build_model
from geo_diloco.training.models.pretrained import prepare_model
from geo_diloco.training.planning.presets import demo_model_config
from geo_diloco.training.planning.recipe import Recipe, RecipeOptions, choose_settings, make_recipe, to_toml
from geo_diloco.tuning.fitting import fitted, manifest_plan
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
    assert all(word in said for word in ("founder", "learner", "traffic in the whole run", "serve = true"))
    monkeypatch.chdir("tiny")
    assert prepare_model(manifest, tmp_path / "assets", pytest.fail)[0].data == manifest.data
    model = build_model(manifest.model, with_weights=True)  # as the simulator and the baselines do
    batch = batches_for(model, manifest.data, share=0).next_batch()
    assert batch.shape[1] == 64 and batch.max() > 256 and model(batch, labels=batch).loss.isfinite()


@pytest.mark.parametrize("flags", [(), ("--model", "tiny", "--data", CORPUS)])
def test_only_private_runs_need_an_invite(flags):
    assert init(*flags)[0].admission == "open"
    assert init(*flags, "--private")[0].admission == "token"


def test_every_run_may_change_its_codecs_and_a_fine_tune_its_steps():
    from_scratch = init("--data", CORPUS, "--epochs", "20")[0].adaptive
    assert set(from_scratch.names()) == {"interval_steps", "codec_up", "codec_down"}
    fine_tune = init("--model", "tiny", "--data", CORPUS)[0].adaptive
    assert {"interval_steps", "batch_size"} <= set(fine_tune.names())
    assert (fine_tune.codec_up, fine_tune.codec_down) == ("int4", "int4")


def test_a_short_run_from_scratch_fits_its_learners_unless_it_was_planned_for_them():
    rules = init("--data", CORPUS)[0].rules()
    alone = manifest_plan(rules)
    assert fitted(rules, {"one": 1.0}, alone, is_sticky=False) == alone
    plan = fitted(rules, dict.fromkeys("abcd", 1.0), alone, is_sticky=False)
    assert plan.batch_size == rules.adaptive.batch_size // 4
    assert (plan.merge, plan.eta, plan.learning_rate) == ("mean", 0.871, alone.learning_rate)
    assert init("--data", CORPUS, "--learners", "4")[0].adaptive.is_links_only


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


def test_the_relays_traffic_is_that_of_both_directions_for_every_learner() -> None:
    _, said = init("--device", "cpu", "--learners", "4", "--step-seconds", "0.1", "--epochs", "50")
    up, down = re.search(r"needs ([\d.]+) Mbit/s up and ([\d.]+) down", said).groups()
    each, total = re.search(r"about ([\d.]+) GB an hour for one learner, and ([\d.]+) GB for 4", said).groups()
    assert float(each) == pytest.approx((float(up) + float(down)) * 3600 / 8000, rel=0.1)
    assert float(total) == pytest.approx(4 * float(each), rel=0.1)


def test_the_relays_traffic_counts_the_shorter_interval_of_a_fleet() -> None:
    manifest, said = init("--model", "tiny", "--data", CORPUS, "--step-seconds", "100", "--uplink", "9gbit")
    total = re.search(r"8 learners merge more often, .* about ([\d.]+) MB", said)[1]
    parameters = int(re.search(r"([\d,]+) (trained )?parameters", said)[1].replace(",", ""))
    merges_alone = manifest.stop.tokens / manifest.rules().tokens_per_step / manifest.sync.interval_steps
    assert float(total) * 1e6 > 2 * merges_alone * 2 * 0.47 * parameters > 0


def test_a_slow_founder_is_told_what_a_relay_would_gain() -> None:
    recipe = make_recipe(ModelSpec(pretrained="tiny"), DataSpec(source=CORPUS), on_gpu=False, note=print)
    recipe = replace(recipe, parameters=42_000_000, manifest=replace(recipe.manifest, stop=StopSpec(tokens=300_000)))
    at_home = "\n".join(time_lines(recipe, 2.7, assumed_links(None, None)))
    direct, relayed = re.search(r"uplink of 20 Mbit/s lets 8 learners merge (\d+) times?, or (\d+)", at_home).groups()
    assert int(relayed) > 2 * int(direct)
    assert "with a relay" not in "\n".join(time_lines(recipe, 2.7, assumed_links(10_000, None)))


def test_each_fleet_flag_works_alone() -> None:
    plain, said = init("--device", "cpu")
    assert "server" not in said
    assert init("--device", "cpu", "--learners", "1")[0] == plain
    manifest, said = init("--device", "cpu", "--syncer-link", "10mbit")
    assert manifest == plain and "carries 7 learners; 4 servers carry 21." in said and "bottleneck: egress" in said
    _, said = init("--device", "cpu", "--learners", "4", "--step-seconds", "0.1")
    assert "4 learners needs 1 server" in said and "needs a link of 3mbit" in said and "warning" not in said
    assert "join invite.txt --no-train --host 0.0.0.0 --announce HOST" in said


def test_the_servers_never_undo_what_the_uplink_needs() -> None:
    fleet = ("--device", "cpu", "--learners", "2", "--uplink", "100kbit")
    thin, _ = init(*fleet, "--syncer-link", "1gbit")
    assert thin.codec_up.name == "sparse" and thin.sync.interval_steps > 24
    thinner, said = init(*fleet, "--syncer-link", "140kbit")
    assert thinner.codec_up == thin.codec_up and thinner.sync.interval_steps > thin.sync.interval_steps
    assert "needs 2 servers" in said


def test_a_lora_run_is_planned_for_its_adapters() -> None:
    manifest, said = init("--model", "tiny", "--lora", "--device", "cpu", "--learners", "4", "--syncer-link", "10mbit")
    assert manifest.model.lora and manifest.codec_up.name == "int4" and "founder alone is enough" in said


def test_the_remedies_for_a_fleet_that_does_not_fit_work() -> None:
    fleet = ("--device", "cpu", "--learners", "40", "--syncer-link", "2mbit")
    _, said = init(*fleet)
    assert "does not fit on 4 servers" in said and "bottleneck: egress" in said
    remedies = re.findall(r"^  (?:or )?(--\S+) (\S+)$", said, re.MULTILINE)
    assert [flag for flag, _ in remedies] == ["--learners", "--syncer-link"]
    factor = int(re.findall(r"take (\d+) times as long", said)[0])
    for remedy in (*remedies, ("--step-seconds", str(0.05 * factor))):
        assert "40 learners does not fit" not in (again := init(*fleet, *remedy)[1]) and "servers: a fleet" in again


def test_a_fleet_too_large_for_its_data_is_warned_and_repeats_no_more_of_it() -> None:
    manifest, said = init("--device", "cpu", "--data", CORPUS, "--learners", "10000", "--syncer-link", "64kbit")
    assert manifest.stop.tokens <= 4.2 * Path(CORPUS).stat().st_size
    assert all(part in said for part in ("too few steps", "No single change", "has been tested"))
    assert "sending the model" not in said, "learners rebuild it from the seed"
    _, said = init("--model", "tiny", "--data", CORPUS, "--learners", "10000", "--syncer-link", "64kbit")
    assert "sending the model" in said


def test_an_ambiguous_column_names_the_flag_that_settles_it() -> None:
    Path("rows.jsonl").write_text('{"left": "the tide turned late", "right": "the tide turned early"}\n' * 100)
    with pytest.raises(UserError, match=r"--data rows\.jsonl --text '{right}'"):
        init("--data", "rows.jsonl")
    assert init("--data", "rows.jsonl", "--text", "{right}")[0].data.rows[0].text == "{right}"
    assert init("--data", "rows.jsonl", "--text-field", "left")[0].data.text_field == "left"


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["--from-scratch"], "without --model"),
        (["--uplink", "5"], "--uplink: '5' is not"),
        (["--step-seconds", "1"], "without --uplink"),
        (["--learners", "0"], "--learners 0: .* from 1 to 10000"),
        (["--learners", "-4"], "--learners -4"),
        (["--learners", "9" * 400], "from 1 to 10000"),
        (["--syncer-link", "100"], "--syncer-link: '100' is not a rate"),
        (["--syncer-link", ""], "--syncer-link: '' is not a rate"),
        (["--learners", "4", "--syncer-link", "0gbit"], "--syncer-link: '0gbit' is too slow"),
        (["--learners", "4", "--step-seconds", "0"], "from 0.001 to 3600"),
        (["--learners", "4", "--factory", "a:b"], "only --learning-rate applies"),
        (["--syncer-link", "1gbit", "--factory", "a:b"], "only --learning-rate applies"),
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
        assert (read.data, read.inner, read.rules()) == (chosen.data, chosen.inner, recipe.adaptive_manifest().rules())
        assert read.stop.tokens >= 10 * read.sync.interval_steps * read.rules().tokens_per_step


@pytest.mark.parametrize("count", [1, 3])
def test_text_files_that_exceed_the_sample_are_counted_exactly(monkeypatch, count):
    monkeypatch.setattr("geo_diloco.training.data.survey.SAMPLE_BYTES", 1 << 14)
    Path("texts").mkdir()
    for number in range(count):
        Path(f"texts/{number}.txt").write_text(f"{number}\n" + Path(CORPUS).read_text())
    said = init("--model", "tiny", "--data", "texts")[1]
    assert f": {count} document{'s' * (count > 1)}, about " in said


@pytest.mark.parametrize(
    ("on_gpu", "from_scratch", "optimizer"), [(True, True, "muon"), (False, True, "adamw"), (True, False, "adamw")]
)
def test_a_large_model_gets_muon_only_from_scratch_on_gpus(on_gpu: bool, from_scratch: bool, optimizer: str) -> None:
    model = ModelSpec(pretrained="tiny", from_scratch=from_scratch, config=demo_model_config())
    assert choose_settings(RunManifest(model=model), 135_000_000, 10**10, on_gpu=on_gpu).inner.optimizer == optimizer


@pytest.mark.parametrize(("learners", "rate"), [(1, 6e-3), (8, 1e-2)])
def test_muon_decays_linearly_to_zero_from_a_higher_peak_in_short_runs(learners: int, rate: float) -> None:
    base = RunManifest(model=ModelSpec(config=demo_model_config()))
    chosen = choose_settings(base, 200_000, 4_000_000, on_gpu=False, wishes=RecipeOptions(epochs=1, learners=learners))
    text = to_toml(Recipe(manifest=chosen, parameters=200_000, corpus_bytes=1, corpus_tokens=1, on_gpu=False))
    inner = manifest_from_toml(text).inner
    assert (inner.optimizer, inner.schedule, inner.final_share, inner.learning_rate) == ("muon", "linear", 0.0, rate)


def test_the_built_in_corpus_can_be_named():
    data = init("--data", "stdlib", "--device", "cpu")[0].data
    assert (data.source, data.chat) == ("stdlib", None)


@pytest.mark.parametrize(("trained", "fragments"), [(300_000, 4), (4_900_000, 5), (40_000_000, 24), (None, 24)])
def test_the_number_of_fragments_follows_the_trained_parameters(trained, fragments):
    base = RunManifest(model=ModelSpec(pretrained="some/model"))
    assert choose_settings(base, 135_000_000, 10**10, on_gpu=True, trained=trained).sync.num_fragments == fragments


def test_a_short_run_gets_a_short_summary_with_one_step_time_and_its_total_traffic() -> None:
    _, said = init("--model", "tiny", "--lora", "--data", CORPUS, "--device", "cpu", "--private")
    lines = said[said.index(CORPUS) :].splitlines()
    assert len(lines) <= 15 and said.count("per step") == 1 and "step a second" not in said
    assert "traffic in the whole run" in said and "an hour" not in said
    assert lines[-2] == "  geo-diloco start run.toml" and "--relay ADDRESS" in lines[-1]
