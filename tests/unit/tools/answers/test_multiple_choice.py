"""`evaluate` on multiple-choice rows, beside a plain loop."""

import csv
import json

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from transformers import AutoModelForCausalLM

from geo_diloco.data.multiple_choice import ChoiceQuestion, has_choices, read_questions
from geo_diloco.errors import ConfigError, DataError
from geo_diloco.learner.evaluation import likelihood
from tests.support.model_folders import save_folder, tiny_tokenizer
from tests.support.multiple_choice import ROWS, plain_choices, plain_scores, sharp_model, write_rows
from tests.support.small_run import command

TREES = {"question": "What grows?", "choices": ["nails", "pears"]}


def scores(*arguments):
    return json.loads(command("evaluate", *arguments, "--json", "--device", "cpu"))


@pytest.mark.parametrize("positions", [512, 12])
def test_the_scores_and_predictions_are_those_of_a_plain_loop(positions, tmp_path, monkeypatch):
    monkeypatch.setattr(likelihood, "WINDOW_QUESTIONS", 7)
    monkeypatch.setattr(likelihood, "TOKENS_MAX", 100)
    model = sharp_model()
    model.config.max_position_embeddings = positions
    folder = save_folder(tmp_path / "model", model)
    path = write_rows(tmp_path / "quiz.jsonl", [*ROWS, TREES | {"answer": -1}])
    model = AutoModelForCausalLM.from_pretrained(folder)

    found = scores(folder, path, "--predictions", tmp_path / "out.jsonl")

    assert found == pytest.approx({"scored": len(ROWS), "chance": 1 / 3} | plain_scores(model, tiny_tokenizer()))
    records = map(json.loads, (tmp_path / "out.jsonl").read_text().splitlines())
    predicted = [(each["prediction"], each["normalised_prediction"]) for each in records]
    assert predicted == plain_choices(model, tiny_tokenizer())
    assert any(first != second for first, second in predicted)


def test_answers_are_still_written_on_request(tmp_path):
    folder = save_folder(tmp_path / "model", sharp_model())
    path = write_rows(tmp_path / "quiz.jsonl", ROWS[:2])
    assert "Length-normalised accuracy: " in command("evaluate", folder, path, "--device", "cpu")
    assert "exact_match" in scores(folder, path, "--generate", "--max-tokens", 1)
    assert "exact_match" in scores(folder, path, "--prompt", "{question}", "--answer", "{answer}", "--max-tokens", 1)
    with pytest.raises(ConfigError, match="leave out --prompt"):
        scores(folder, path, "--likelihood", "--prompt", "{question}")


@pytest.mark.parametrize(
    "row",
    [
        TREES | {"answer": 1},
        TREES | {"answer": "B"},
        TREES | {"answer": "pears"},
        TREES | {"label": "1"},
        {"Question": "What grows?", "A": "nails", "B": "pears", "C": "", "Answer": "B"},
        {"goal": "What grows?", "sol1": "nails", "sol2": "pears", "label": "B"},
        TREES | {"choices": {"text": ["nails", "pears"], "label": ["A", "B"]}, "answerKey": "B"},
    ],
)
@pytest.mark.parametrize("suffix", [".jsonl", ".json", ".csv", ".parquet"])
def test_the_usual_layouts_give_the_same_question(row, suffix, tmp_path):
    path = write_rows(tmp_path / f"quiz{suffix}", [row])
    if suffix == ".json":
        path.write_text(json.dumps([row], indent=2))
    elif suffix == ".parquet":
        pq.write_table(pa.Table.from_pylist([row]), path)
    elif suffix == ".csv":
        with path.open("w", newline="") as file:
            csv.writer(file).writerows([row, row.values()])
    assert read_questions(path) == [ChoiceQuestion("Question: What grows?\nAnswer:", ["nails", "pears"], 1, row=1)]


def test_a_number_among_arcs_labels_is_no_choices_text(tmp_path):
    row = {"question": "How many?", "choices": {"text": ["2", "7"], "label": ["1", "2"]}, "answerKey": "2"}
    assert read_questions(write_rows(tmp_path / "arc.jsonl", [row]))[0].answer == 1


def test_hellaswags_rows_are_continued_without_their_tags(tmp_path):
    row = {"activity_label": "Home", "ctx_a": "[header] How to cook [title] Boil.", "ctx_b": "then YOU", "label": "0"}
    path = write_rows(tmp_path / "rows.jsonl", [row | {"endings": ["wait. [step] Eat.", "run."]}])
    assert read_questions(path) == [ChoiceQuestion("Home: How to cook. Boil. Then you", ["wait. Eat.", "run."], 0, 1)]


@pytest.mark.parametrize("change", [{"answer": 5}, {"answer": "plums"}, {"choices": ["nails"]}, {"question": " "}])
def test_a_bad_row_is_named(change, tmp_path):
    path = write_rows(tmp_path / "quiz.jsonl", [*ROWS, TREES | {"answer": 0} | change])
    with pytest.raises(DataError, match=f"row {len(ROWS) + 1} "):
        read_questions(path)


@pytest.mark.parametrize("content", [b"", b"\xff", b"[1]", b'{"text": "Hi"}', json.dumps(TREES).encode()])
def test_other_files_have_no_questions(content, tmp_path):
    (path := tmp_path / "rows.jsonl").write_bytes(content)
    assert not has_choices(path)
    with pytest.raises(DataError, match="rows such as"):
        read_questions(path)
