"""`evaluate` reads a file as the training data was read, unless flags say otherwise."""

import pytest

from geo_diloco.data.chat.prompting import Prompting
from geo_diloco.errors import DataError
from geo_diloco.manifest import RowSpec
from geo_diloco.planning.request import RunRequest
from geo_diloco.tools.answers.questions import QuestionFile
from tests.support.chats import turns, write_chats

STATED = Prompting(rows=(RowSpec(prompt="Topic of: {text}", answer="{topic}", system="Sort."),))
GUESSED = Prompting(
    rows=(RowSpec(prompt_field="question", answer_field="answer", context_fields=("context",), guessed=True),)
)
FILTERED = STATED.model_copy(update={"keep_rows": ("split=train",)})
UNKNOWN = Prompting()
TABLE = "text,topic,split\nrope,gear,test\n"


def read(path, trained, **flags):
    questions = QuestionFile(str(path), trained, RunRequest(**flags), lambda note: None)
    return [
        ("|".join(turn["content"] for turn in each.messages), each.answer and each.answer["content"])
        for each in questions
    ]


@pytest.mark.parametrize(
    ("trained", "table", "flags", "expected"),
    [
        (STATED, TABLE, {}, ("Sort.|Topic of: rope", "gear")),
        (STATED, "My rows\n\nText;Topic\r\nrope;gear\r\n", {}, ("Sort.|Topic of: rope", "gear")),
        (STATED, "text\nrope\n", {}, ("Sort.|Topic of: rope", None)),
        (STATED, TABLE, {"answer": "{split}"}, ("Sort.|Topic of: rope", "test")),
        (STATED, TABLE, {"prompt": r"A\n{text}"}, ("Sort.|A\nrope", "gear")),
        (STATED, TABLE, {"system": "Use {split}."}, ("Use test.|Topic of: rope", "gear")),
        (STATED, TABLE, {"system": ""}, ("Topic of: rope", "gear")),
        (GUESSED, "question,context\nwhy,tide\n", {}, ("why\n\ntide", None)),
        (GUESSED, "question,context,gold\nwhy,tide,moon\n", {"answer_field": "gold"}, ("why\n\ntide", "moon")),
        (GUESSED, "prompt,completion\nwhy,moon\n", {}, ("why", "moon")),
        (FILTERED, "text,topic\nrope,gear\n", {}, ("Sort.|Topic of: rope", "gear")),
        (FILTERED, TABLE, {"keep_rows": ["split=test"]}, ("Sort.|Topic of: rope", "gear")),
        (UNKNOWN, "question,answer\nwhy,moon\n", {"system": "Be brief."}, ("Be brief.|why", "moon")),
        (UNKNOWN, TABLE, {"prompt_field": "text", "answer_field": "topic"}, ("rope", "gear")),
        (UNKNOWN, "who,text\nA,why\nB,moon\n", {"answer_if": "who=B"}, ("why", "moon")),
        (UNKNOWN, TABLE, {"prompt": "{text}"}, ("rope", None)),
    ],
)
def test_a_table_gives_its_question(tmp_path, trained, table, flags, expected):
    (tmp_path / "test.csv").write_bytes(table.encode())
    assert read(tmp_path / "test.csv", trained, **flags) == [expected]


@pytest.mark.parametrize(
    ("trained", "table", "message"),
    [
        (STATED, "question,answer\nwhy,moon\n", "no row has the field 'text'.*--prompt"),
        (UNKNOWN, TABLE, "--prompt"),
        (FILTERED, TABLE, "split=train.*--keep-rows"),
    ],
)
def test_a_table_that_does_not_fit_is_refused(tmp_path, trained, table, message):
    (tmp_path / "test.csv").write_text(table)
    with pytest.raises(DataError, match=message):
        read(tmp_path / "test.csv", trained)


def test_an_answer_after_many_rows_without_one_is_found(tmp_path):
    (tmp_path / "a.jsonl").write_text('{"text": "mast"}\n' * 150 + '{"text": "rope", "topic": "gear"}\n')
    assert [answer for _, answer in read(tmp_path / "a.jsonl", STATED)] == [None] * 150 + ["gear"]


def test_a_conversation_is_asked_for_each_trained_answer(tmp_path):
    untrained = [*turns(*"abc"), {"role": "assistant", "content": "d", "weight": 0}]
    path = write_chats(tmp_path / "a.jsonl", [turns(*"abcd"), untrained, turns("a"), turns("a", ""), []])
    assert read(path, UNKNOWN) == [("a", "b"), ("a|b|c", "d"), ("a", "b"), ("a", None), ("a", None), ("", None)]
    assert read(path, STATED)[1] == ("Sort.|a|b|c", "d")
