"""`init --model --data` writes a manifest that suits them."""

from __future__ import annotations

import itertools
import json
import re
from pathlib import Path

import numpy as np
import pytest
from typer.testing import CliRunner

from geo_diloco.cli.app import app
from geo_diloco.config import load_manifest, manifest_from_toml
from geo_diloco.data.tokens import batches_for
from geo_diloco.errors import ConfigError, UserError
from geo_diloco.groups.folder import GroupAddress, GroupFolder, GroupPublishing
from geo_diloco.manifest import ChatSpec, DataSpec, ModelSpec, RunManifest
from geo_diloco.models.builder import build_model
from geo_diloco.models.pretrained import prepare_model
from geo_diloco.planning.recipes.presets import demo_model_config
from geo_diloco.planning.recipes.recipe import Recipe, RecipeOptions, choose_settings, to_toml
from tests.support.model_folders import save_folder
from tests.support.tuned_fleet import Fleet

CORPUS = 'my "corpus" \U0001f30a.txt'


@pytest.fixture(autouse=True)
def _files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("geo_diloco.cli.init._learners_device", lambda *_, yes: "cpu")
    save_folder(Path("tiny"))
    Path(CORPUS).write_text("".join(f"the tide turned {n} minutes late\n" for n in range(3000)))


def init(*arguments: str) -> tuple[RunManifest, str]:
    result = CliRunner().invoke(app, ["init", "--force", *arguments], catch_exceptions=False)
    return load_manifest(Path("run.toml")), result.stdout


def figure(said: str, words: str) -> float:
    """Return the number after the words, in bytes if it is a size."""
    number, unit = re.search(rf"{words} (\d[\d,]*(?:\.\d+)?) ?([kMGT]B)?", said).groups()
    return float(number.replace(",", "")) * 1000 ** ("kMGT".index(unit[0]) + 1 if unit else 0)


def test_the_manifest_works_from_another_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    manifest, said = init("--model", "tiny", "--data", CORPUS)
    assert (manifest.data.source, manifest.data.serve) == (str(tmp_path / CORPUS), True)
    assert all(word in said for word in ("founder", "learner", "traffic in the whole run", "serve = true"))
    monkeypatch.chdir("tiny")
    assert prepare_model(manifest, tmp_path / "assets", pytest.fail)[0].data == manifest.data
    model = build_model(manifest.model, with_weights=True)  # as the simulator and the baselines do
    batch = batches_for(model, manifest.data, share=0).next_batch()
    assert batch.shape[1] == 64 and batch.max() > 256 and model(batch, labels=batch).loss.isfinite()


@pytest.mark.parametrize("flags", [(), ("--model", "tiny", "--data", CORPUS), ("--model", "tiny", "--script")])
def test_a_run_is_private_unless_its_owner_opens_it(flags):
    assert init(*flags)[0].admission == init(*flags, "--private")[0].admission == "token"
    manifest, said = init(*flags, "--public")
    assert manifest.admission == "open"
    assert "anyone who reaches it can train, and can download the model" in said
    with pytest.raises(ConfigError, match="contradict"):
        init(*flags, "--public", "--private")


def test_every_run_may_change_its_codecs_and_its_steps_but_muon_keeps_its_momentum():
    fine_tune = init("--model", "tiny", "--data", CORPUS)[0].adaptive
    assert {"interval_steps", "batch_size", "betas", "tokens"} <= set(fine_tune.names())
    assert (fine_tune.codec_up, fine_tune.codec_down) == ("int4", "int4")
    from_scratch = init("--data", CORPUS, "--epochs", "20")[0].adaptive
    assert set(fine_tune.names()) - set(from_scratch.names()) == {"betas", "tokens"}


@pytest.mark.parametrize("flags", [(), ("--learners", "4"), ("--model", "tiny", "--from-scratch")])
def test_a_run_from_scratch_is_plain_training_alone_and_fits_its_learners(flags):
    rules = init("--data", CORPUS, *flags)[0].rules()
    assert Fleet([1], rules).rules == rules
    assert (rules.plans_for_usual_fleet, rules.outer.eta, rules.outer.mu) == (True, 1.0, 0.0)
    plan = Fleet([1] * 4, rules).plan
    assert (plan.merge, plan.batch_size) == ("mean", rules.adaptive.batch_size // 4)
    assert 0.3 < plan.mu < 0.5


@pytest.mark.parametrize("vocabulary", [65, 50_304])
def test_token_files_need_no_tokenizer_but_text_does(tmp_path, vocabulary):
    for name in ("bare", "char"):
        Path(name).mkdir()
    config = json.loads(Path("tiny/config.json").read_text())
    Path("bare/config.json").write_text(json.dumps(config | {"vocab_size": vocabulary}))
    for name, count in (("train", 100_000), ("val", 10_000)):
        (np.arange(count) % 65).astype("<u2").tofile(f"char/{name}.bin")
    Path(CORPUS).rename("char/input.txt")
    model = "--model", "bare", "--from-scratch"
    assert init(*model, "--own-data", "--token-dtype", "uint16")[0].data.tokenizer == "bytes"
    manifest, said = init(*model, "--data", "char")
    assert all(each in said for each in ("char: 1 token file, 100,000 tokens", "corpus: about 200 kB", " 31 32 "))
    assert prepare_model(manifest, tmp_path / "assets", pytest.fail)[0].data.tokenizer == "bytes"
    with pytest.raises(UserError, match="has no tokenizer"):
        init(*model, "--data", "char/input.txt")


def test_sites_are_planned_by_their_gpus_and_a_budget_in_tokens():
    config = json.loads(Path("tiny/config.json").read_text())
    large = {"hidden_size": 2048, "intermediate_size": 8192, "num_hidden_layers": 16, "max_position_embeddings": 8192}
    heads = {"num_attention_heads": 32, "num_key_value_heads": 8, "head_dim": 64, "vocab_size": 128_256}
    Path("tiny/config.json").write_text(json.dumps(config | large | heads | {"tie_word_embeddings": True}))
    with open("tokens.bin", "wb") as tokens:
        tokens.truncate(2 * 10**9)
    job = "--model", "tiny", "--from-scratch", "--data", "tokens.bin", "--token-dtype", "uint16", "--learners", "3"
    manifest, said = init(*job, "--gpus", "8", "--tokens", "100B")
    assert (manifest.stop.tokens, manifest.adaptive.tokens, manifest.data.heldout_share) == (10**11, None, 0.001)
    assert "a guessed 1.4 s per step" in said and "context of 1,024 tokens" in said and "--parallel fsdp" in said
    interval, each = figure(said, "merge every"), figure(said, "learner sends")
    assert each == pytest.approx(1236 * 3.7 / (interval * 1.4), rel=0.01)
    assert figure(said, "server receives") == pytest.approx(3 * each, rel=0.01)
    rented_days = figure(said, "H100 would take")
    assert rented_days == pytest.approx(figure(said, "time at best:"), rel=0.15), "24 GPUs take as many hours"
    assert "on an H100 (350 TFLOP/s)" in said
    assert 2.5 < float(re.search(r"about ([\d.]+) times as fast", said)[1]) < 3
    remedy = re.search(r"they need `(--tokens \S+)`", said)[1].split()
    assert 1.05e11 < init(*job, "--gpus", "8", *remedy)[0].stop.tokens < 1.2e11
    manifest, said = init(*job, "--gpus", "8", "--tokens", "100B", "--syncer-link", "50mbit")
    assert "needs 1 server" in said
    planned = figure(said, "merge every")
    assert manifest.sync.interval_steps == pytest.approx(planned, abs=1) and planned > 200
    assert "a guessed 1.7 s per step" in init(*job, "--gpus", "8", "--tokens", "100B", "--sequence-length", "8192")[1]


@pytest.mark.parametrize(
    ("text", "tokens"), [("500k", 500_000), ("1.5b", 15 * 10**8), ("2e9", 2 * 10**9), ("1_001", 1001)]
)
def test_a_budget_in_tokens_is_exact(text, tokens):
    assert init("--device", "cpu", "--tokens", text)[0].stop.tokens == tokens


def test_either_flag_works_alone_and_no_weights_are_read() -> None:
    Path("tiny/model.safetensors").write_bytes(b"unreadable")
    continued, said = init("--model", "tiny")
    assert (continued.data.source, continued.data.serve) == ("stdlib", False) and "serve" not in said
    assert continued.inner.learning_rate <= 4e-5  # steps on a CPU are small
    scratch, _ = init("--model", "tiny", "--from-scratch")
    assert scratch.model.from_scratch and scratch.inner.learning_rate > continued.inner.learning_rate
    assert (scratch.inner.optimizer, continued.inner.optimizer) == ("muon", "adamw")
    assert init("--data", CORPUS)[0].data.tokenizer == "bytes"


def test_a_thinner_uplink_changes_the_interval_and_then_the_codec() -> None:
    (fast, _), (thin, _), (thinner, said) = (
        init("--device", "cpu", "--uplink", rate) for rate in ("5mbit", "500kbit", "100kbit")
    )
    assert fast == init("--device", "cpu")[0]
    assert [each.name for each in fast.codec_up_choices] == ["sparse"] * 6
    assert (thin.codec_up.name, thin.sync.interval_steps) == ("int4", 45)
    assert (thinner.codec_up.name, thinner.codec_down.name) == ("sparse", "sparse")
    assert thinner.sync.merge_embeddings == "rda" and thinner.codec_up_choices
    assert 0.05 < figure(said, "learner sends") <= 0.1 and "warning" not in said
    assert "warning: an uplink of 0.1 Mbit/s" in init("--uplink", "100kbit", "--step-seconds", "0.001")[1]


@pytest.mark.parametrize(
    "flags",
    [
        "--tokens 20M",
        "--learners 1 --gpus 1 --tokens 1B",
        "--learners 3 --tokens 2583000 --step-seconds 1.05",
        "--learners 3 --device cuda --tokens 1B --uplink 100kbit",
        "--learners 40 --syncer-link 2mbit --tokens 1B",
        "--learners 120 --step-seconds 30 --tokens 1B --public",
        "--learners 8 --step-seconds 100 --model tiny",
    ],
)
def test_the_estimate_agrees_with_itself(flags):
    manifest, said = init(*flags.split())
    first = "interval_steps =" if "interval_steps =" in said else "merge every"
    assert figure(said, first) == manifest.sync.interval_steps
    learners = figure(flags, "--learners") if "--learners" in flags else 1
    assert set(re.findall(r"(?:with|fleet of|worth:|note:) (\d+) learner", said)) == {f"{learners:g}"}
    assert said.count("merge every") == said.count("in the whole run") == 1
    assert len(re.findall("link of \\d", said)) <= 1
    amount, unit = re.search(r"time at best: ([\d.]+) (\w+)", said).groups()
    seconds = float(amount) * {"s": 1, "min": 60, "h": 3600, "days": 86400}[unit]
    up, down = figure(said, "learner sends"), figure(said, "and receives")
    joining = figure(said, "of which") if "for joining" in said else 0
    assert figure(said, "run: about") - joining == pytest.approx(learners * (up + down) * seconds * 1e6 / 8, rel=0.05)
    if "--learners" not in flags:
        return
    servers = figure(said, "(?:needs|fit on)")
    received, sent = figure(said, "server receives"), figure(said, "and sends")
    assert servers * received >= 0.99 * learners * up and servers * sent >= 0.99 * learners * down
    assert figure(said, "link of") >= max(received, sent)


def test_a_public_run_is_pointed_to_a_public_group(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    GroupFolder("lab").set_address(GroupAddress())
    assert "geo-diloco group create NAME --public" in init("--public")[1]
    GroupFolder("friends").set_address(GroupAddress(), GroupPublishing())
    assert "--group friends" in init("--public")[1]
    assert "friends" not in init()[1]


def test_the_estimate_names_its_gpu_and_compares_with_a_rented_one():
    said = init("--device", "cuda", "--learners", "3", "--tokens", "1B")[1]
    assert "on an RTX 3090 (30 TFLOP/s)" in said and "One rented H100 would take only minutes" in said
    assert "RTX" not in init("--device", "cuda", "--learners", "3", "--step-seconds", "2")[1]


def test_a_budget_in_tokens_of_very_many_epochs_is_warned_of():
    assert "mostly memorises" in init("--data", CORPUS, "--tokens", "1B")[1]
    assert "mostly memorises" not in init("--data", CORPUS, "--tokens", "200k")[1]


def test_the_traffic_counts_the_shorter_interval_of_a_fleet() -> None:
    manifest, said = init("--model", "tiny", "--data", CORPUS, "--step-seconds", "100", "--learners", "8")
    parameters = int(re.search(r"([\d,]+) (trained )?parameters", said)[1].replace(",", ""))
    merges_alone = manifest.stop.tokens / manifest.rules().tokens_per_step / manifest.sync.interval_steps
    assert figure(said, "run: about") - figure(said, "of which") > 2 * merges_alone * 2 * 0.47 * parameters > 0


def test_the_traffic_of_a_long_public_run_counts_volunteers_who_come_and_go() -> None:
    fleet = "--device", "cpu", "--learners", "120", "--tokens", "1B"
    said = init(*fleet, "--step-seconds", "30", "--public")[1]
    newcomers = figure(said, "2 hours,")
    assert newcomers == pytest.approx(1440 * figure(said, "time at best:"), rel=0.05)
    assert figure(said, "of which") == pytest.approx(newcomers * 4 * figure(said, "model:"), rel=0.01)
    assert figure(said, "and sends") > figure(said, "together only") > 0
    assert "to serve those who join" not in said
    assert "volunteer" not in init(*fleet, "--step-seconds", "30")[1]
    assert "to serve those who join" in init(*fleet, "--step-seconds", "300", "--syncer-link", "100kbit", "--public")[1]


def test_each_fleet_flag_works_alone() -> None:
    plain, said = init("--device", "cpu")
    assert "server" not in said
    assert init("--device", "cpu", "--learners", "1")[0] == plain
    manifest, said = init("--device", "cpu", "--syncer-link", "7.14mbit")
    assert manifest == plain and "carries 7 learners; 4 servers carry 21." in said and "bottleneck: egress" in said
    _, said = init("--device", "cpu", "--learners", "4", "--step-seconds", "0.1")
    assert "4 learners needs 1 server" in said and "warning" not in said
    link = re.search(r"needs a link of (\w+)", said)[1]
    again = init("--device", "cpu", "--learners", "4", "--step-seconds", "0.1", "--syncer-link", link)[1]
    assert figure(again, "merge every") == figure(said, "merge every") and "needs 1 server" in again


def test_the_servers_never_undo_what_the_uplink_needs() -> None:
    fleet = ("--device", "cpu", "--learners", "2", "--uplink", "100kbit")
    thin, _ = init(*fleet, "--syncer-link", "1gbit")
    assert thin.codec_up.name == "sparse" and thin.sync.interval_steps > 24
    thinner, said = init(*fleet, "--syncer-link", "100kbit")
    assert thinner.codec_up == thin.codec_up and thinner.sync.interval_steps > thin.sync.interval_steps
    assert "needs 2 servers" in said and "join invite.txt --no-train --host 0.0.0.0 --announce HOST" in said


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
    with pytest.raises(UserError, match=r"--data rows\.jsonl --device cpu --text '{right}'"):
        init("--data", "rows.jsonl")
    assert init("--data", "rows.jsonl", "--text", "{right}")[0].data.rows[0].text == "{right}"
    assert init("--data", "rows.jsonl", "--text-field", "left")[0].data.text_field == "left"


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["--from-scratch"], "add --model, or --size"),
        (["--uplink", "5"], "--uplink: '5' is not"),
        (["--step-seconds", "1"], "without --uplink"),
        (["--learners", "0"], "--learners 0: .* from 1 to 10000"),
        (["--tokens", "100GB"], "--tokens: '100GB' is not a number of tokens"),
        (["--tokens", "100", "--device", "cpu"], "less than one step"),
        (["--tokens", "0"], "--tokens: '0' is not"),
        (["--tokens", "9e99"], "from 1 to 100T"),
        (["--tokens", "1M", "--epochs", "2"], "give one of them"),
        (["--tokens", "1M", "--factory", "a:b"], "only --learning-rate applies"),
        (["--gpus", "0"], "--gpus 0: .* from 1 to 64"),
        (["--gpus", "8", "--device", "cpu"], "give one of them"),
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
    monkeypatch.setattr("geo_diloco.data.survey.SAMPLE_BYTES", 1 << 14)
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


@pytest.mark.parametrize(
    ("parameters", "tokens", "rate", "decay"),
    [(200_000, 4_000_000, 1.5e-2, 0.027), (200_000, 500_000, 2.5e-2, 0.016), (10**6, 10**8, 9e-3, 0.044)],
)
def test_muon_decays_linearly_to_zero_from_a_higher_peak_in_short_runs(parameters, tokens, rate, decay) -> None:
    base = RunManifest(model=ModelSpec(config=demo_model_config()))
    chosen = choose_settings(base, parameters, tokens, on_gpu=False, wishes=RecipeOptions(epochs=1, learners=8))
    text = to_toml(Recipe(manifest=chosen, parameters=200_000, corpus_bytes=1, corpus_tokens=1, on_gpu=False))
    inner = manifest_from_toml(text).inner
    assert (inner.optimizer, inner.schedule, inner.final_share, inner.learning_rate) == ("muon", "linear", 0.0, rate)
    assert inner.weight_decay == decay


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


@pytest.mark.parametrize(("parameters", "rate"), [(140_000, 2e-3), (920_000, 9e-4), (135_000_000, 2e-5)])
def test_a_small_model_gets_the_rate_at_which_it_learns_chats(parameters, rate):
    base = RunManifest(model=ModelSpec(pretrained="some/model"), data=DataSpec(chat=ChatSpec()))
    assert choose_settings(base, parameters, 150_000, on_gpu=False).inner.learning_rate == rate
