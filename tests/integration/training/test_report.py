"""A fine-tune's report, `chat` and `runs`, on real runs of a tiny chat model."""

import json
import shutil
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
import transformers
from typer.testing import CliRunner

import geo_diloco
from geo_diloco.cli.app import app
from geo_diloco.errors import ConfigError, DataError
from geo_diloco.learner.loop.builtin import train
from geo_diloco.node.folder.registry import register_folder
from geo_diloco.node.handlers import evaluation, evaluation_model
from geo_diloco.runtime.wire.samples import SampledAnswers
from tests.support.chats import numbered_chats, published_template, save_chat_model, turns, write_chats
from tests.support.prepared import prepared
from tests.support.slow_founder import take_an_hour
from tests.support.waiting import LIMIT_S

pytestmark = [pytest.mark.integration, pytest.mark.usefixtures("direct_peers")]

TRAINING = numbered_chats(120, words=3)
FEW = TRAINING[:40]
UNSEEN = [turns(f"secret {number}", "the tide") for number in range(6)]
QUESTIONS = ["the tide", "what is <b>this</b>?"]


@pytest.fixture(autouse=True)
def _no_other_runs(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))


def command(*arguments, typed=None):
    return CliRunner().invoke(app, list(map(str, arguments)), input=typed, catch_exceptions=False).stdout


def base_folder():
    varied = {"tie_word_embeddings": False, "initializer_range": 0.3}  # or else it only repeats its last token
    return prepared("report-base", lambda folder: save_chat_model(folder, published_template("smollm2"), **varied))


def init(folder, *flags, training_rows=TRAINING, test_rows=UNSEEN):
    data = write_chats(folder / "data" / "chats.jsonl", training_rows)
    test = write_chats(folder / "elsewhere" / "mine.jsonl", test_rows)
    task = ["--model", base_folder(), "--data", data, "--test-data", test, "--device", "cpu", "--private"]
    command("init", folder / "run.toml", *task, "--epochs", 1, "--learning-rate", 0.02, *flags)
    return geo_diloco.found(folder / "run.toml", run_dir=folder / "founder", port=0, port_mapping=False)


def join(founder, folder):
    return geo_diloco.join(founder.invite, run_dir=folder / "learner", device="cpu", threads=1, port_mapping=False)


def fine_tune(folder, *flags, **options):
    with init(folder, *flags, **options) as founder:
        with join(founder, folder) as peer:
            train(peer)
        assert founder.wait_finished(LIMIT_S)
    return folder / "founder"


@pytest.fixture
def run(tmp_path):
    """A finished LoRA run. Its test file has six new rows, and two that repeat training rows."""
    shouted = [turn | {"content": turn["content"].upper()} for turn in TRAINING[1]]
    rows = [*UNSEEN, TRAINING[0], shouted]
    made = prepared("report-run", lambda folder: fine_tune(folder, "--lora", test_rows=rows))
    return shutil.copytree(made / "founder", tmp_path / "finished")


def samples_of(run):
    return json.loads(command("status", run, "--json"))["samples"]


def greedy(folder, questions, count, *, skip_special_tokens=False):
    """Return the answers without the token that ends them. A report shows other special tokens, and `chat` does not."""
    tokenizer = transformers.AutoTokenizer.from_pretrained(folder)
    model = transformers.AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32)
    answers = []
    for question in questions:
        inputs = tokenizer.apply_chat_template(turns(question), add_generation_prompt=True, return_tensors="pt")
        output = model.generate(**inputs, max_new_tokens=count, do_sample=False)
        tokens = output[0, inputs["input_ids"].shape[1] :]
        has_ended = torch.isin(tokens[-1], torch.tensor(model.generation_config.eos_token_id))
        answers.append(tokenizer.decode(tokens[:-1] if has_ended else tokens, skip_special_tokens=skip_special_tokens))
    return answers


def test_the_report_measures_the_owners_rows_without_those_that_repeat_training_rows(run, tmp_path):
    samples = samples_of(run)
    assert samples["num_rows"] == len(UNSEEN)
    assert samples["expected"] == ["the tide"]
    command("export", run, "--to", tmp_path / "model", "--merge")
    assert samples["after"]["answers"] == greedy(tmp_path / "model", samples["prompts"], 20)
    assert samples["before"]["answers"] != samples["after"]["answers"]
    shown = command("status", run)
    assert "The loss on 6 held-out rows went from" in shown
    assert f"prompt: {samples['prompts'][0]}" in shown
    assert "Verdict: " in shown
    assert "Measured by the owner's machine." in shown
    assert "of 6 held-out rows exactly right" in shown


def test_the_card_of_a_private_run_shows_rows_only_if_asked(run, tmp_path):
    for name, flags in {"plain": [], "open": ["--show-rows"]}.items():
        command("export", run, "--to", tmp_path / name, *flags)
        assert "The loss on 6 held-out rows" in (tmp_path / name / "README.md").read_text()
    assert "secret" in (tmp_path / "open/README.md").read_text()
    assert not [path for path in (tmp_path / "plain").iterdir() if b"secret" in path.read_bytes()]


@pytest.mark.parametrize("source", ["finished", "adapter", "model"])
def test_chat_answers_as_transformers_does(run, tmp_path, source):
    register_folder(run)
    command("export", run, "--to", tmp_path / "model", "--merge")
    command("export", run, "--to", tmp_path / "adapter")
    tuned = greedy(tmp_path / "model", QUESTIONS, 8, skip_special_tokens=True)
    base = greedy(base_folder(), QUESTIONS, 8, skip_special_tokens=True)
    assert tuned != base

    def chat(*flags):
        return command("chat", tmp_path / source, "--max-tokens", 8, *flags, typed="\n\n".join(QUESTIONS))

    def shown(text):
        return "".join(each if each.isprintable() or each in "\n\t" else "?" for each in text)

    assert chat() == shown("".join(f"{each}\n" for each in tuned))
    compared = map("you:   {}\nbase:  {}\nmodel: {}\n".format, QUESTIONS, base, tuned, strict=True)
    assert chat("--compare") == shown("".join(compared))


def test_chat_refuses_a_folder_without_a_model(tmp_path):
    with pytest.raises(ConfigError, match="is no model, adapter or run"):
        command("chat", tmp_path)
    with pytest.raises(ConfigError, match="no such folder or run"):
        command("chat", tmp_path / "missing")


def test_a_scaled_adapter_goes_that_part_of_the_way_from_the_base(run, tmp_path):
    def weights(folder):
        return transformers.AutoModelForCausalLM.from_pretrained(folder).state_dict()

    command("export", run, "--to", tmp_path / "whole", "--merge")
    command("export", run, "--to", tmp_path / "mild", "--merge", "--adapter-scale", 0.25)
    base, whole, mild = map(weights, (base_folder(), tmp_path / "whole", tmp_path / "mild"))
    for name in [each for each in base if "_proj" in each]:
        assert not torch.equal(whole[name], base[name])
        torch.testing.assert_close(mild[name], torch.lerp(base[name], whole[name], 0.25))
    assert "heldout_loss" not in json.loads((tmp_path / "mild/geo_diloco.json").read_text())
    assert "## Result" not in (tmp_path / "mild/README.md").read_text()
    with pytest.raises(ConfigError, match="out of range"):
        command("export", run, "--to", tmp_path / "wrong", "--adapter-scale", "nan")


def test_runs_have_distinct_names_and_are_compared_only_on_the_same_rows(run, tmp_path):
    register_folder(run)
    fine_tune(tmp_path / "full", training_rows=FEW)
    fine_tune(tmp_path / "other", "--lora-rank", 4, training_rows=FEW, test_rows=UNSEEN[:3])
    first, full, other = sorted(json.loads(command("runs", "--json")), key=lambda each: each["name"])
    assert [each["name"][-5:] for each in (first, full, other)] == ["-run1", "-run2", "-run3"]
    assert first["heldout_rows"] == full["heldout_rows"] != other["heldout_rows"]
    assert (full["data"], full["lora_rank"], full["learning_rate"]) == (["chats.jsonl"], None, 0.02)
    assert (other["lora_rank"], other["exact_match_rows"]) == (4, 3)
    (lowest,) = [line for line in command("runs").splitlines() if "the lowest" in line]
    assert min(first, full, key=lambda each: each["heldout_loss"])["name"] in lowest


def test_a_slow_founder_leaves_the_answers_to_a_learner(tmp_path, monkeypatch):
    monkeypatch.setattr(evaluation_model.EvaluationModel, "loss", take_an_hour)
    monkeypatch.setattr(evaluation, "is_slow_on_cpu", lambda *_: True)
    monkeypatch.setattr("geo_diloco.node.handlers.answers.AnswerKeeper.sample", None)
    with ThreadPoolExecutor(1) as pool, init(tmp_path, "--lora", training_rows=FEW) as founder:

        def learn():
            with join(founder, tmp_path) as peer:
                peer._session.send_samples(SampledAnswers(commits=7, answers=["not asked for"]).model_dump())
                assert founder.status()["samples"] is None
                train(peer)

        pool.submit(learn).result()
        assert founder.wait_finished(LIMIT_S)
    samples = samples_of(tmp_path / "founder")
    command("export", tmp_path / "founder", "--to", tmp_path / "model", "--merge")
    assert samples["after"]["answers"] == greedy(tmp_path / "model", samples["prompts"], 20)
    assert samples["before"]["commits"] == 0
    assert {0, samples["after"]["commits"]} <= {each["commit"] for each in samples["scores"]}
    (learner,) = samples["last_witnesses"]["answers"]
    assert f"which peer {learner[:8]} alone decided" in (tmp_path / "model/README.md").read_text()


def test_a_test_file_of_another_kind_is_refused(tmp_path):
    (tmp_path / "notes.txt").write_text("Plain text.\n" * 50)
    data = ["--data", write_chats(tmp_path / "chats.jsonl", TRAINING), "--test-data", tmp_path / "notes.txt"]
    with pytest.raises(DataError, match="must be conversations"):
        command("init", tmp_path / "run.toml", "--model", base_folder(), *data, "--device", "cpu")
