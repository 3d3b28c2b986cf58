"""`evaluate` and `chat` ask a run and its exports as they were trained."""

import json
import shutil
from contextlib import closing

import pytest
import transformers
from typer.testing import CliRunner

import geo_diloco
from geo_diloco.cli.app import app
from geo_diloco.data.chat.encoder import Skipped
from geo_diloco.data.chat.packing import TOKEN, TRAINED
from geo_diloco.errors import ModelError
from geo_diloco.models.corpus import run_encoder
from geo_diloco.node.folder.prompting import PROMPTING_ASSET, read_prompting
from geo_diloco.node.folder.rundir import RunDir, read_manifest
from geo_diloco.tools.admin.export import export
from tests.support.chats import WORDS, published_template, save_chat_model, turns
from tests.support.prepared import prepared

pytestmark = [pytest.mark.integration, pytest.mark.usefixtures("direct_peers")]

SYSTEM = 'Name the "topic".'


@pytest.fixture(autouse=True)
def _no_other_runs(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))


def command(*arguments, typed=None):
    return CliRunner().invoke(app, list(map(str, arguments)), input=typed, catch_exceptions=False)


def write_rows(path, rows):
    path.write_text("".join(json.dumps({"text": text, "topic": topic}) + "\n" for text, topic in rows))
    return path


def found_and_export(folder, *flags):
    base = save_chat_model(
        folder / "base", published_template("qwen3"), tie_word_embeddings=False, initializer_range=0.3
    )
    data = write_rows(folder / "secret.jsonl", [(f"secret {number}", "secret") for number in range(40)])
    rows = ["--data", data, "--prompt", r"Sort:\n\n{text}", "--answer", "{topic}", "--system", SYSTEM]
    command("init", folder / "run.toml", "--model", base, *rows, "--device", "cpu", "--private", *flags)
    with geo_diloco.found(folder / "run.toml", run_dir=folder / "run", port=0, port_mapping=False) as founder:
        export(founder.invite, folder / "export")


@pytest.fixture
def full():
    return prepared("evaluate-full", found_and_export)


def greedy(folder, questions, system=SYSTEM):
    tokenizer = transformers.AutoTokenizer.from_pretrained(folder)
    model = transformers.AutoModelForCausalLM.from_pretrained(folder)
    options = {"add_generation_prompt": True, "enable_thinking": False, "return_tensors": "pt"}
    for question in questions:
        inputs = tokenizer.apply_chat_template(turns(question, system=system), **options)
        output = model.generate(**inputs, max_new_tokens=6, do_sample=False)
        yield tokenizer.decode(output[0, inputs["input_ids"].shape[1] :], skip_special_tokens=True)


@pytest.mark.parametrize("source", ["run", "export"])
@pytest.mark.parametrize("is_lora", [False, True])
def test_evaluate_answers_every_row_as_transformers_does(full, tmp_path, source, is_lora):
    made = prepared("evaluate-lora", lambda folder: found_and_export(folder, "--lora")) if is_lora else full
    texts = [" ".join(WORDS[start : start + 1 + start % 2]) for start in range(5)]
    answers = [each.strip() for each in greedy(made / "export", [f"Sort:\n\n{each}" for each in texts])]
    rows = [*zip(texts, [*answers[:3], "other", None], strict=True), ("", "blank"), ("tide " * 600, "long")]
    flags = ["--max-tokens", 6, "--json", "--predictions", tmp_path / "out.jsonl", *["--compare"] * is_lora]
    result = command("evaluate", made / source, write_rows(tmp_path / "test.jsonl", rows), *flags)
    records = list(map(json.loads, (tmp_path / "out.jsonl").read_bytes().splitlines()))
    assert [each["prediction"] for each in records] == [*answers, None, None]
    assert "the model takes 512" in records[-1]["skipped"]
    scores = json.loads(result.stdout)
    assert (scores["exact_match"], scores["rows"], scores["skipped"]) == (0.75, 7, 2)
    assert ("base" in scores) == ("base_prediction" in records[0]) == is_lora
    assert result.stderr.count("commit") == (source == "run")


def test_the_scores_are_printed_with_their_rows(full, tmp_path):
    path = write_rows(tmp_path / "test.jsonl", [("rope", "gear"), ("rope", "gear"), ("mast", None)])
    shown = command("evaluate", full / "export", path, "--max-tokens", 2).stdout
    assert shown.startswith("Exact match: 0.0% (0 of 2 rows; 95% interval: 0% to 66%)")
    assert "     2  'gear' -> " in shown
    assert "Not scored: 1 row(s)" in shown


@pytest.mark.parametrize(("flags", "system"), [([], SYSTEM), (["--system", r"a\nb"], "a\nb"), (["--system", ""], None)])
def test_chat_uses_the_trained_system_turn_unless_told_otherwise(full, flags, system):
    (answer,) = greedy(full / "export", ["rope"], system)
    shown = "".join(each if each.isprintable() or each in "\n\t" else "?" for each in answer)
    assert command("chat", full / "export", "--max-tokens", 6, *flags, typed="rope").stdout == shown + "\n"


def test_the_export_says_how_to_ask_and_holds_no_row(full):
    modelfile = (full / "export/Modelfile").read_text()
    assert f'SYSTEM """{SYSTEM}"""' in modelfile
    assert r'{{- end }}{{ "<think>\n\n</think>\n\n" }}"""' in modelfile
    card = (full / "export/README.md").read_text()
    assert repr(SYSTEM) in card
    assert "enable_thinking=False" in card
    tokenizer = transformers.AutoTokenizer.from_pretrained(full / "export")
    prompt = tokenizer.apply_chat_template(turns("Hi"), add_generation_prompt=True, tokenize=False)
    assert prompt == "<|im_start|>user\nHi<|im_end|>\n<|im_start|>assistant\n<think>\n\n</think>\n\n"
    assert not [path for path in (full / "export").iterdir() if b"secret" in path.read_bytes()]


def test_the_loss_covers_no_empty_block_of_reasoning(full):
    run = RunDir(full / "run")
    with closing(run_encoder(read_manifest(run), run.assets)) as encoder:
        (row,) = encoder.examples([json.dumps({"messages": turns("Hi", "rope")}).encode()], 512, Skipped())
        assert encoder.decode(row[row & TRAINED == 0] & TOKEN).endswith("<think>\n\n</think>\n\n")


def test_an_earlier_run_is_asked_as_its_manifest_says(full, tmp_path):
    assets = shutil.copytree(full / "run/assets", tmp_path / "assets")
    (assets / PROMPTING_ASSET).unlink()
    prompting = read_prompting(read_manifest(RunDir(full / "run")), assets)
    assert (prompting.system, prompting.form) == (SYSTEM, "Sort:\n\n{text}")


@pytest.mark.parametrize("arguments", [("chat", "m.gguf"), ("evaluate", "smollm2:135m", "test.csv")])
def test_gguf_is_refused_by_name(arguments):
    with pytest.raises(ModelError, match="GGUF"):
        command(*arguments)
