"""Every field of a row is trained on, shown, harmless, named, or a reason to stop. The rows are made up."""

import json
import re
import shlex
from pathlib import Path

import pytest
from typer.testing import CliRunner

from geo_diloco.cli.app import app
from geo_diloco.data.sources import Location, Reader, discover
from geo_diloco.errors import DataError, ManifestError
from geo_diloco.manifest import ChatSpec, DataSpec
from tests.support.chats import save_chat_model
from tests.support.corpora import jsonl, parquet, table

CHATML_WITHOUT_EXTRAS = (
    "{% for m in messages %}{% if loop.first and m.role != 'system' %}<|im_start|>system\nBe kind.<|im_end|>\n"
    "{% endif %}<|im_start|>{{ m.role }}\n{{ m.content }}<|im_end|>\n{% endfor %}"
    "{% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}"
)
FRUIT = ["nail", "pear", "rope"]
ASKED = "Which fruit 0?\n\nA. nail\nB. pear\nC. rope"


def said(*texts, **last):
    messages = [{"role": ("user", "assistant")[i % 2], "content": text} for i, text in enumerate(texts)]
    return [*messages[:-1], messages[-1] | last]


def reply(text, rank, *replies, role="assistant", **more):
    return {"role": role, "text": text, "rank": rank, "replies": list(replies), **more}


def read(path, **keys):
    """Return the conversations of a file, and the notes on it."""
    released = keys.pop("released", None)
    corpus = discover(Location(str(path)), DataSpec(source=str(path), chat=ChatSpec(), **keys), released=released)
    file = corpus.train[0]
    reader = Reader(Location(corpus.root))
    try:
        contents = [each.content for each in reader.read(file, 0, file.extent) if each.content]
    finally:
        reader.close()
    return [json.loads(each)["messages"] if file.is_chat else each for each in contents], "\n".join(corpus.notes)


def written(folder, make, count=12):
    (folder / "rows.jsonl").write_bytes(jsonl([make(i) for i in range(count)]))
    return folder / "rows.jsonl"


def remedies(error):
    """Return each setting that a message offers, as arguments of `DataSpec`."""
    found = re.findall(r"""data\.(\w+) = (\[.*?\]|'[^']*')""", str(error))
    return [{key: tuple(json.loads(value)) if value[0] == "[" else value[1:-1]} for key, value in found]


READ = {
    "positions": (lambda i: {"question": f"Which fruit {i}?", "choices": FRUIT, "answer": 1}, said(ASKED, "B. pear")),
    "positions from one": (
        lambda i: {"question": f"Which fruit {i}?", "options": FRUIT, "answer": 2 + i % 2},
        said(ASKED, "B. pear"),
    ),
    "table of labels": (
        lambda i: {"question": f"Which fruit {i}?", "choices": {"text": FRUIT, "label": [*"ABC"]}, "answerKey": "B"},
        said(ASKED, "B. pear"),
    ),
    "mapping and text": (
        lambda i: {"question": f"Which fruit {i}?", "options": dict(zip("ABC", FRUIT, strict=True)), "answer": "pear"},
        said(ASKED, "B. pear"),
    ),
    "lettered, with a rationale": (
        lambda i: {
            "question": f"Which fruit {i}?",
            "options": ["A)nail", "B)pear", "C)rope"],
            "rationale": "It grows on trees.",
            "correct": "B",
        },
        said(ASKED, "B. pear", reasoning_content="It grows on trees."),
    ),
    "a column for each option": (
        lambda i: {"question": f"Which fruit {i}?", "opa": "nail", "opb": "pear", "opc": "rope", "cop": 1 - i % 2},
        said(ASKED, "B. pear"),
    ),
    "options in one text": (
        lambda i: {"Problem": f"Which fruit {i}?", "options": "A ) nail , B ) pear , C ) rope", "correct": "b"},
        said(ASKED, "B. pear"),
    ),
    "article": (
        lambda i: {"article": f"Ada rows {i}.", "question": "Who rows?", "answer": "Ada"},
        said("Who rows?\n\nAda rows 0.", "Ada"),
    ),
    "names of sections": (
        lambda i: {"prompt": f"Hi {i}", "completion": "Hello", "labels": ["methods", "results"]},
        said("Hi 0", "Hello"),
    ),
    "an empty option": (
        lambda i: {"question": f"Which fruit {i}?", "choices": ["nail", "", "pear", "rope"], "answer": 2},
        said("Which fruit 0?\n\nA. nail\nC. pear\nD. rope", "C. pear"),
    ),
    "endings": (lambda i: {"ctx": f"Which fruit {i}?", "endings": FRUIT, "label": "1"}, said(ASKED, "B. pear")),
    "two numbered options": (
        lambda i: {"sentence": f"Eat _ {i}.", "option1": "nail", "option2": "pear", "answer": str(2 - i % 2)},
        said("Eat _ 0.\n\nA. nail\nB. pear", "B. pear"),
    ),
    "numbers as options": (
        lambda i: {"question": f"{i} + 7?", "choices": ["7", "1", "0"], "answer": 0},
        said("0 + 7?\n\nA. 7\nB. 1\nC. 0", "A. 7"),
    ),
    "reasoning column": (
        lambda i: {"Question": f"Double {i}.", "Complex_CoT": "Add it twice.", "Response": str(2 * i)},
        said("Double 0.", "0", reasoning_content="Add it twice."),
    ),
    "tree": (
        lambda i: {
            "message_tree_id": str(i),
            "prompt": reply(
                f"Colour {i}?",
                None,
                reply("No.", 1),
                reply("Spam.", 0, deleted=True),
                reply("Red.", 0, reply("Sure?", None, reply("Yes.", None), role="prompter")),
                role="prompter",
            ),
        },
        said("Colour 0?", "Red.", "Sure?", "Yes."),
    ),
    "all rated good": (lambda i: {"prompt": f"Hi {i}", "completion": "Hello", "label": True}, said("Hi 0", "Hello")),
}
BAD_IF_ODD = {
    "messages": lambda i: {"messages": said(f"Hi {i}", "Go away." if i % 2 else "Hello"), "label": not i % 2},
    "pair": lambda i: {"prompt": f"Hi {i}", "completion": "Go away." if i % 2 else "Hello", "label": not i % 2},
    "tag": lambda i: {"instruction": f"Hi {i}", "output": "Go away." if i % 2 else "Hello", "kto_tag": not i % 2},
    "scores": lambda i: {"prompt": f"Hi {i}", "response": "Go away." if i % 2 else "Hello", "helpfulness": 4 - i % 2},
    "nested": lambda i: {"query": f"Hi {i}", "answer": "Go away." if i % 2 else "Hello", "meta": {"toxic": i % 2}},
    "words": lambda i: {
        "input": f"{i}",
        "output": "Go away." if i % 2 else "Hello",
        "quality": ("good", "poor")[i % 2],
    },
    "in a message": lambda i: {"messages": said(f"Hi {i}", "Go away." if i % 2 else "Hello", rating=1 - i % 2)},
}


@pytest.mark.parametrize("form", READ)
@pytest.mark.parametrize(("suffix", "released"), [("jsonl", None), ("parquet", None), ("jsonl", "accounting")])
def test_a_form_gives_its_conversation(tmp_path, form, suffix, released):
    make, expected = READ[form]
    (tmp_path / f"rows.{suffix}").write_bytes({"jsonl": jsonl, "parquet": parquet}[suffix]([*map(make, range(12))]))
    conversations, _ = read(tmp_path / f"rows.{suffix}", released=released)
    assert len(conversations) == 12 and conversations[0] == expected


def test_options_in_a_csv_file(tmp_path):
    rows = [{"prompt": f"Which fruit {i}?", "A": "nail", "B": "pear", "C": "rope", "answer": "B"} for i in range(9)]
    (tmp_path / "rows.csv").write_bytes(table(rows))
    assert read(tmp_path / "rows.csv")[0][0] == said(ASKED, "B. pear")


@pytest.mark.parametrize("form", BAD_IF_ODD)
@pytest.mark.parametrize("released", [None, "accounting"])
def test_rated_rows_are_refused_and_both_remedies_work(tmp_path, form, released):
    path = written(tmp_path, BAD_IF_ODD[form])
    with pytest.raises(DataError, match="rated in") as refusal:
        read(path, released=released)
    keep, ignore = (each | {"released": released} for each in remedies(refusal.value))
    assert [each[-1]["content"] for each in read(path, **keep)[0]] == ["Hello"] * 6
    assert len(read(path, **ignore)[0]) == 12


@pytest.mark.parametrize(("suffix", "write"), [("jsonl", jsonl), ("parquet", parquet), ("csv", table)])
def test_a_bad_row_after_many_good_ones_is_refused(tmp_path, suffix, write):
    path = tmp_path / f"rows.{suffix}"
    path.write_bytes(write([{"prompt": f"Hi {i}", "completion": "Hello", "label": i < 1500} for i in range(1510)]))
    with pytest.raises(DataError, match="rated in 'label'") as refusal:
        read(path)
    assert len(read(path, **remedies(refusal.value)[0])[0]) == 1500


@pytest.mark.parametrize(
    ("make", "problem"),
    [
        (lambda i: {"prompt": f"Hi {i}", "completion": "No.", "label": False}, "rated in"),
        (lambda i: {"question": f"Which {i}?", "answer": "pear", "distractor1": "nail"}, "would not see the options"),
        (lambda i: {"messages": said(f"Hi {i}", "Hello", thoughts="Greet them back.")}, "reasoning in"),
    ],
)
def test_a_decisive_field_that_cannot_be_read_must_be_ignored_by_name(tmp_path, make, problem):
    path = written(tmp_path, make)
    with pytest.raises(DataError, match=problem) as refusal:
        read(path)
    assert len(read(path, **remedies(refusal.value)[-1])[0]) == 12


@pytest.mark.parametrize(
    "answers",
    [
        {"output": ["Hello", "Go away."]},
        {"completions": ["Hello", "And welcome."], "labels": [True, True]},
        {"answers": [{"answer": "Hello", "rank": 1}, {"answer": "Go away.", "rank": 2}]},
    ],
)
def test_a_list_of_answers_is_refused_until_one_is_named(tmp_path, answers):
    path = written(tmp_path, lambda i: {"prompt": f"Hi {i}", **answers})
    with pytest.raises(DataError, match="rival answers") as refusal:
        read(path)
    assert read(path, **remedies(refusal.value)[0])[0][0] == said("Hi 0", "Hello")


def test_an_answer_of_several_tool_calls_keeps_them_all(tmp_path):
    calls = [{"name": "weigh", "arguments": {"lamp": number}} for number in (1, 2)]
    path = written(tmp_path, lambda i: {"query": f"Weigh {i}", "answers": json.dumps(calls)})
    assert [each["function"] for each in read(path)[0][0][-1]["tool_calls"]] == calls


def test_questions_are_not_read_as_text_without_their_answers(tmp_path):
    path = written(tmp_path, lambda i: {"user_query": f"Hi you {i}", "bot_response": "Yo", "hallucination": "no"})
    with pytest.raises(DataError, match="holds questions") as refusal:
        read(path)
    prompt, answer, _ = remedies(refusal.value)
    assert read(path, **prompt, **answer)[0][0] == said("Hi you 0", "Yo")


def test_questions_nested_in_articles_are_not_dropped(tmp_path):
    asked = {"question": "Who rows?", "answers": [{"text": "Ada", "answer_start": 0}]}
    articles = [
        {"title": f"Boats {i}", "paragraphs": [{"context": f"Ada rows boat {i}. " * 9, "qas": [asked]}]} for i in "ab"
    ]
    (tmp_path / "rows.json").write_text(json.dumps({"version": "1", "data": articles}))
    with pytest.raises(DataError, match=r"qas\.question.* would not be read") as refusal:
        read(tmp_path / "rows.json")
    assert read(tmp_path / "rows.json", **remedies(refusal.value)[0])[0][0] == "Ada rows boat a. " * 9


def test_a_label_beside_text_is_named_with_a_way_to_train_on_it(tmp_path):
    (tmp_path / "rows.csv").write_bytes(table([{"text": f"Lamp {i} is broken.", "category": "repair"} for i in "ab"]))
    texts, notes = read(tmp_path / "rows.csv")
    assert texts[0] == "Lamp a is broken." and "'category' (26% of the text)" in notes
    prompt, answer = remedies(notes)
    assert read(tmp_path / "rows.csv", **prompt, **answer)[0][0] == said("Lamp a is broken.", "repair")


def test_the_advice_for_preferred_transcripts_trains_on_the_answers(tmp_path):
    text = "\n\nHuman: Hi {}\n\nAssistant: Hello\n\nHuman: Well?\n\nAssistant: {}"
    path = written(tmp_path, lambda i: {"chosen": text.format(i, "Yes."), "rejected": text.format(i, "No.")})
    with pytest.raises(DataError, match="preference pairs") as refusal:
        read(path)
    assert read(path, **remedies(refusal.value)[0])[0][0] == said("Hi 0", "Hello", "Well?", "Yes.")


@pytest.mark.parametrize(
    ("make", "problem"),
    [
        (lambda i: {"messages": [{"role": "assistant", "content": f"Red {i}."}]}, "no conversation has a message from"),
        (lambda i: {"parent_id": i, "role": ("prompter", "assistant")[i % 2], "text": "Hi you"}, "a single message"),
        (lambda i: {"question": f"Which {i}?", "choices": FRUIT, "answer": "E"}, "none of its 3 options"),
    ],
)
def test_rows_that_would_be_misread_are_refused(tmp_path, make, problem):
    with pytest.raises(DataError, match=problem):
        read(written(tmp_path, make))


def test_other_fields_are_named_with_their_share_unless_they_are_harmless(tmp_path):
    path = written(tmp_path, lambda i: {"id": "x", "messages": said("Hi", "Hello", critique="c" * 21)})
    assert read(path)[1].endswith("not read: 'messages.critique' (50% of the text)")


def test_a_run_from_before_the_accounting_reads_its_files_as_it_did(tmp_path):
    assert read(written(tmp_path, READ["positions"][0]), released="lenient")[0][0] == said("Which fruit 0?", "1")
    assert len(read(written(tmp_path, BAD_IF_ODD["messages"]), released="lenient")[0]) == 12


@pytest.fixture
def init(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    save_chat_model(Path("tiny"), CHATML_WITHOUT_EXTRAS)

    def run(flags=""):
        words = ["init", "--force", "--model", "tiny", "--lora", "--data", "rows.jsonl", *shlex.split(flags)]
        CliRunner().invoke(app, [*words, "--device", "cpu"], catch_exceptions=False)
        return CliRunner().invoke(app, ["preview", "run.toml"], catch_exceptions=False).stdout

    return run


def test_only_the_greeting_is_trained_on(init):
    written(Path(), lambda i: {"messages": [{"role": "assistant", "content": "Welcome."}, *said(f"Hi {i}", "Done.")]})
    assert re.search(r"Be kind.<\|im_end\|>\s+<\|im_start\|>assistant\s+\[\[Welcome.<\|im_end\|>", init())


@pytest.mark.parametrize(
    ("make", "field", "shown"),
    [
        (lambda i: {"messages": said(f"Double {i}.", "0", thinking="Add twice.")}, "reasoning_content", "Add twice."),
        (lambda i: {"messages": said(f"Hi {i}", "Hello"), "tools": [{"name": "weigh"}]}, "tools", "weigh"),
    ],
)
def test_a_template_that_drops_a_part_is_refused_and_both_remedies_work(init, make, field, shown):
    written(Path(), make)
    with pytest.raises(DataError, match=f"(?s)leaves out the.*--chat-template chatml.*--ignore-field {field}"):
        init()
    assert shown in init("--chat-template chatml")
    assert shown not in (text := init(f"--ignore-field {field}")) and "12 conversations" in text


def test_init_keeps_the_good_rows_and_counts_the_others(init):
    written(Path(), BAD_IF_ODD["messages"], 40)
    with pytest.raises(DataError, match="--keep-rows label=true"):
        init()
    text = init("--keep-rows label=true")
    assert "Go away" not in text and "20 row(s) skipped: empty, or not kept" in text
    with pytest.raises(DataError, match="no column 'lable'"):
        init("--keep-rows lable=true")
    with pytest.raises(DataError, match="none of the rows"):
        init("--keep-rows label=maybe")
    with pytest.raises(ManifestError, match="conditions such as"):
        init("--keep-rows label")
