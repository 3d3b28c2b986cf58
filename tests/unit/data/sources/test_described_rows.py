"""Rows that the manifest describes: the records are exactly what it names, in every container."""

import datetime
import gzip
import json
import random
import zipfile

import pytest

from geo_diloco.data.sources import workbooks
from geo_diloco.data.sources.rows import examples
from geo_diloco.errors import DataError
from geo_diloco.manifest import ChatSpec, RowSpec
from tests.support.chats import turns
from tests.support.corpora import arrow, find, jsonl, parquet, table, workbook, write
from tests.support.corpus_servers import file_server
from tests.support.rows import conversations_of, records_of

PAIR = RowSpec(prompt="{q}", answer="{a}")
NAMES = ("text", "answer", "score", "messages", "system", "input", "a", "b", "label", "Two Words", "größe", "chosen")
TRAPS = ("", " ", "\n", "{q}", "{{", '["x"]', '{"score": 1}', "null", "007", "\\n", "é€😀", '"', ",", "\t")


def described(tmp_path, content, rows, name="a.jsonl", **spec):
    return find(write(tmp_path, {name: content}) / name, chat=ChatSpec(), rows=(rows,), **spec)


def pairs(corpus, pieces=1):
    return [tuple(turn["content"] for turn in each["messages"]) for each in conversations_of(corpus, pieces)]


class RandomShape:
    """Nested rows in which every field has a text of its own, and the examples that a description must give."""

    def __init__(self, seed):
        self.chance = chance = random.Random(seed)
        self.count = 0
        self.lists = [f"list{depth}" for depth in range(chance.randrange(4))]
        self.fields = [self._paths() for _ in range(len(self.lists) + 1)]
        self.templates = {
            key: [self._use() for _ in range(chance.randint(1, 3))] for key in ("system", "prompt", "answer")
        }

    def _paths(self):
        """Levels share names, so that inner fields hide outer ones. A field is plain, in an object or in a list."""
        names = self.chance.sample(NAMES, self.chance.randint(2, 4))
        return {name: self.chance.choice(["", ".inner", ".1", ".0.inner"]) for name in names}

    def _use(self):
        depth = self.chance.randrange(len(self.fields))
        name = self.chance.choice(list(self.fields[depth]))
        is_hidden = any(name in each for each in self.fields[depth + 1 :])
        prefix = ".".join(self.lists[:depth]) + "." if is_hidden or self.chance.random() < 0.3 else ""
        return depth, name, f"{prefix}{name}{self.fields[depth][name]}"

    def _text(self):
        self.count += 1
        return f"{self.chance.choice(TRAPS)}<{self.count}>{self.chance.choice(TRAPS)}"

    def item(self, parents=()):
        """Return a row or an item of one, and the texts that each of its examples sees, by level."""
        depth = len(parents)
        texts = {name: self._text() for name in self.fields[depth]}
        item = {}
        for name, text in texts.items():
            forms = {".inner": {"inner": text, "other": self._text()}, ".1": [self._text(), text]}
            forms[".0.inner"] = [{"inner": text}, {"inner": self._text()}]
            item[name] = forms.get(self.fields[depth][name], text)
        if depth == len(self.lists):
            return item, [(*parents, texts)]
        children = [self.item((*parents, texts)) for _ in range(self.chance.randint(1, 3))]
        return item | {self.lists[depth]: [child for child, _ in children]}, [s for _, seen in children for s in seen]

    @property
    def rows(self):
        templates = {key: " | ".join(f"{{{path}}}" for *_, path in uses) for key, uses in self.templates.items()}
        return RowSpec(each=".".join(self.lists) or None, **templates)

    def expected(self, seen):
        system, *pair = (" | ".join(seen[depth][name] for depth, name, _ in uses) for uses in self.templates.values())
        return {"messages": turns(*pair, system=system)}


def cells(rows):
    return [{key: each if isinstance(each, str) else json.dumps(each) for key, each in row.items()} for row in rows]


WRITERS = {
    "a.jsonl": jsonl,
    "a.json": lambda rows: json.dumps(rows, indent=1, ensure_ascii=False).encode(),
    "a.jsonl.gz": lambda rows: gzip.compress(jsonl(rows)),
    "a.parquet": parquet,
    "a.arrow": arrow,
    "a.csv": lambda rows: table(cells(rows), quoting=1),
}


@pytest.mark.parametrize("name", WRITERS)
def test_random_shapes_give_exactly_the_named_text(tmp_path, name):
    for seed in range(25):
        shape = RandomShape(f"{name} {seed}")
        made = [shape.item() for _ in range(4)]
        corpus = described(tmp_path, WRITERS[name]([row for row, _ in made]), shape.rows, name)
        expected = [shape.expected(each) for _, seen in made for each in seen]
        assert conversations_of(corpus, pieces=1 + seed % 7) == expected, (seed, shape.rows)


def test_a_large_document_is_shared_out_and_its_items_see_its_top(tmp_path):
    items = [{"q": f"{n} " + "tide " * 400, "a": n} for n in range(1500)]
    content = json.dumps({"data": [{"items": items}, {"items": []}, {"items": items}], "site": "pier"}).encode()
    rows = RowSpec(each="data.items", prompt="{site}", answer="{a}")
    corpus = described(tmp_path, content, rows, "a.json")
    assert corpus.train[0].seek_points and pairs(corpus, pieces=9) == [("pier", str(n)) for n in range(1500)] * 2


def test_values_keep_their_spelling_and_no_path_reaches_python(tmp_path):
    content = b'{"q": 2.50, "a": [1e3, true, null, "x"], "b": {"k": 1}}\n' * 2
    assert pairs(described(tmp_path, content, RowSpec(prompt="{q} {b}", answer="{a}")))[0] == (
        '2.50 {"k": 1}',
        "1e3\ntrue\nx",
    )
    for path in ("q.__class__", "a.count", "q!r", "q:>9", "a[0]"):
        with pytest.raises(DataError, match="no row has the field"):
            described(tmp_path, content, RowSpec(prompt="{q}", answer=f"{{{path}}}"))


def test_the_best_item_and_the_conditions_apply_to_each_example(tmp_path):
    rated = [
        {"text": "poor", "score": "9"},
        {"text": "good", "score": "10", "q": "the answer's own"},
        {"text": "unrated"},
    ]
    asked = [{"q": "1", "answers": rated}, {"q": "2", "answers": rated[2:]}, {"q": "3", "answers": rated, "old": True}]
    for answer in ("{text}", "{answers.text}", "{qas.answers.text}"):
        rows = RowSpec(each="qas", best="answers.score", prompt="{q}", answer=answer)
        assert (
            pairs(described(tmp_path, jsonl([{"qas": asked}] * 2), rows, keep_rows=("old!=true",)))
            == [("1", "good")] * 2
        )


def test_a_long_chat_log_becomes_exchanges_and_a_short_one_stays_whole(tmp_path):
    def log(count):
        said = [("clerk", "Open."), *[("ada", "Hi."), ("bo", "Lamps?"), ("clerk", "Yes.")] * count, ("ada", "Bye.")]
        return {"log": [{"who": who, "say": text} for who, text in said]}

    rows = RowSpec(each="log", answer_if="who=clerk", prompt="{who}: {say}", answer="{say}")
    exchange = ("ada: Hi.\nbo: Lamps?", "Yes.")
    assert pairs(described(tmp_path, jsonl([log(2), log(17)]), rows)) == [exchange * 2, *[exchange] * 17]


def test_plain_text_is_described_too_and_streams_from_a_server(tmp_path):
    write(tmp_path, {"a.jsonl": jsonl([{"title": f"{n}", "pages": ["x", "y"]} for n in range(9)])})
    with file_server(tmp_path) as server:
        corpus = find(f"{server.url}/a.jsonl", rows=(RowSpec(each="pages", text="# {title}\n{pages}"),))
        assert records_of(corpus, pieces=4) == [f"# {n}\n{page}" for n in range(9) for page in "xy"]


def test_rows_past_the_limits_are_refused_with_their_line(tmp_path, monkeypatch):
    for depth in (101, 100_000):
        deep = b'{"q": "x", "a": "y"}\n' * 200 + b'{"q": "x", "a": ' + b"[" * depth + b"]" * depth + b"}\n"
        with pytest.raises(DataError, match="line 201: a row is nested over 100 levels deep"):
            records_of(described(tmp_path, deep, PAIR))
    monkeypatch.setattr(examples, "RECORD_BYTES_MAX", 1 << 20)
    repeating = jsonl([{"q": "x", "a": ["y"]}] * 200 + [{"q": "x" * 100_000, "a": ["y"] * 100_000}])
    with pytest.raises(DataError, match=r"line 201: the row gives over .* MiB of text"):
        records_of(described(tmp_path, repeating, RowSpec(each="a", prompt="{q}", answer="{a}")))
    with pytest.raises(DataError, match=r"2 item.* in 'q' and 1 in 'a'"):
        described(tmp_path, jsonl([{"q": ["x", "y"], "a": ["z"]}] * 2), RowSpec(each="q,a", prompt="{q}", answer="{a}"))


def test_a_file_that_is_guessed_anew_keeps_the_owner_s_system_turn(tmp_path):
    rows = RowSpec(prompt_field="prompt", answer_field="completion", system="Be brief.", guessed=True)
    corpus = described(tmp_path, jsonl([{"question": "Where?", "answer": "Here."}] * 2), rows)
    assert pairs(corpus)[0] == ("Be brief.", "Where?", "Here.")


def test_nulls_that_pad_a_table_are_dropped_and_others_stay(tmp_path):
    call = {"type": "function", "function": {"name": "find", "arguments": {"item": "lamp", "shelf": None}}}
    question = {"role": "user", "content": "Where?"}
    answer = {"role": "assistant", "content": "", "tool_calls": [call]}
    for padding, arguments in (({"tool_calls": None}, {"item": "lamp"}), ({}, call["function"]["arguments"])):
        write(tmp_path, {"a.jsonl": jsonl([{"messages": [question | padding, answer]}] * 2)})
        last = conversations_of(find(tmp_path, chat=ChatSpec()))[0]["messages"][-1]
        assert last["tool_calls"][0]["function"]["arguments"] == arguments


def test_an_ignored_name_is_not_removed_from_inside_an_answer(tmp_path):
    rows = [{"prompt": "Grade.", "completion": each, "score": 1} for each in ('{"score":  4}', {"score": 4})]
    corpus = find(write(tmp_path, {"a.jsonl": jsonl(rows)}), chat=ChatSpec(), ignored_fields=("score",))
    assert [answer for _, answer in pairs(corpus)] == ['{"score":  4}', '{"score": 4}']


def test_a_workbook_gives_the_examples_of_its_csv(tmp_path):
    values = ['say "hi";\nthen go', 3, 0.1 + 0.2, datetime.datetime(2026, 1, 2), True, "007"]
    expected = [
        (f"Ask {n}", text) for n, text in enumerate(['say "hi";\nthen go', "3", "0.3", "2026-01-02", "true", "007"])
    ]
    lines = [[None, f"Ask {n}", value] for n, value in enumerate(values)]
    sheet = [[None, "Lamps; all of them"], [], [None, "Question", "Answer"], *lines[:3], [], *lines[3:]]
    content = workbook([{"x": 1, "y": 2}], Cover=[["Made for the shop."]], Asked=sheet)
    assert pairs(find(write(tmp_path, {"a.xlsx": content}) / "a.xlsx", chat=ChatSpec()), pieces=3) == expected
    assert pairs(described(tmp_path, content, RowSpec(prompt="{question}", answer="{answer}"), "a.xlsx")) == expected


def test_a_damaged_or_oversized_workbook_is_refused(tmp_path, monkeypatch):
    with zipfile.ZipFile(tmp_path / "b.xlsx", "w") as archive:
        archive.writestr("x.xml", "<")
    with pytest.raises(DataError, match="not a readable workbook"):
        find(tmp_path / "b.xlsx")
    write(tmp_path, {"a.xlsx": workbook([{"text": "Some words."}]), "~$a.xlsx": b"the lock of Office"})
    with pytest.raises(DataError, match=r"b\.xlsx: not a readable workbook"):
        find(tmp_path)
    (tmp_path / "b.xlsx").unlink()
    assert [each.name for each in find(tmp_path).train] == ["a.xlsx"]
    monkeypatch.setattr(workbooks, "UNPACKED_BYTES_MAX", 1000)
    with pytest.raises(DataError, match="save its sheet as CSV"):
        described(tmp_path, workbook([{"q": "x", "a": "y"}]), PAIR, "a.xlsx")
