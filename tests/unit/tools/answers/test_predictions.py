"""The file of predictions, and the totals."""

import csv
import json

import pytest

from geo_diloco.errors import ConfigError
from geo_diloco.models.batches import Completion
from geo_diloco.tools.answers.evaluation import AnswerTotals, Prediction
from geo_diloco.tools.answers.predictions import prediction_writer

GUARDED = ["=1+1", " =A1", "+A1", "-A1", "@SUM(A1)", "\t=1", "007", "1/2", "1e5", "2.50", "1234567890123456"]
PLAIN = ["-5", "3", "2.5", 'a "b",\n=c', "Tromsø\u2028潮"]


def test_a_spreadsheet_gets_text_and_json_lines_are_exact(tmp_path):
    for name in ("out.csv", "out.jsonl"):
        with prediction_writer(tmp_path / name, []) as write:
            for text in GUARDED + PLAIN:
                write({"prediction": text})
    assert (tmp_path / "out.csv").read_bytes().startswith(b"\xef\xbb\xbf")
    with (tmp_path / "out.csv").open(encoding="utf-8-sig", newline="") as file:
        assert [each["prediction"] for each in csv.DictReader(file)] == [f"'{each}" for each in GUARDED] + PLAIN
    lines = (tmp_path / "out.jsonl").read_text("utf-8").splitlines()
    assert [json.loads(each)["prediction"] for each in lines] == GUARDED + PLAIN


def test_neither_the_questions_nor_earlier_predictions_are_lost(tmp_path):
    path = tmp_path / "a.csv"
    path.write_text("kept")
    for target in (path, path / "b.csv", tmp_path / "b.xlsx"):
        with pytest.raises(ConfigError, match="--predictions"), prediction_writer(target, [path]):
            pytest.fail("it must be refused before the work")
    with pytest.raises(KeyboardInterrupt), prediction_writer(path, []):
        raise KeyboardInterrupt
    assert [each.read_text() for each in tmp_path.iterdir()] == ["kept"]


def test_the_totals_count_only_rows_with_a_right_answer():
    totals = AnswerTotals("model")
    for expected, answer in [
        ("a", "c"),
        ("a", "b"),
        ("a", "b"),
        ("b", " b"),
        ("[1]", "[ 1 ]"),
        ("[1]", "["),
        (None, "a"),
    ]:
        totals.add(Prediction(1, "", expected, {"model": Completion(answer, True)}))
    summary = totals.summary()
    assert (summary["rows"], summary["exact_match"]) == (7, 2 / 6)
    assert summary["forms"] == {"json": {"rows": 2, "valid": 1}}
    assert summary["confusions"][0] == {"expected": "a", "prediction": "b", "rows": 2}
