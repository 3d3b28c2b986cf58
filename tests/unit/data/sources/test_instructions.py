"""Instruction data in its usual spellings and containers, and the choice of a text column."""

import gzip
import io
import json
import tarfile

import pytest

from geo_diloco.data.sources import Location, discover
from geo_diloco.errors import DataError
from geo_diloco.manifest import ChatSpec, DataSpec
from tests.support.chats import turns
from tests.support.corpora import DOCUMENTS, arrow, contents, find, jsonl, parquet, table, write
from tests.support.corpus_servers import file_server
from tests.support.rows import conversations_of

PAIRS = [(f'Gauge {n}, "naïve";\nhow high?', f"It read {n} €,\nat most.") for n in range(30)]
EXPECTED = [{"messages": turns(*pair, system="Be brief.")} for pair in PAIRS]


def spelled(pair, role, content, names):
    return [{role: name, content: text} for name, text in zip(names, ("Be brief.", *pair), strict=True)]


FORMS = {
    "messages": lambda q, a: {"messages": turns(q, a, system="Be brief.")},
    "sharegpt": lambda q, a: {"id": 1, "conversations": spelled((q, a), "from", "value", ("system", "human", "gpt"))},
    "upper-case": lambda q, a: {"Messages": spelled((q, a), "Role", "CONTENT", ("System", "USER", "Assistant"))},
    "parts": lambda q, a: {
        "chat": [
            {"role": each["role"], "content": [{"type": "text", "text": each["content"]}]} for each in turns(q, a)
        ],
        "system": "Be brief.",
    },
    "gemini": lambda q, a: {
        "system_prompt": "Be brief.",
        "contents": [{"role": "user", "parts": [{"text": q}]}, {"role": "model", "parts": [{"text": a}]}],
    },
    "turns": lambda q, a: {"system": "Be brief.", "conversation": [{"human": q, "assistant": a}]},
    "alpaca": lambda q, a: {"instruction": q, "input": "", "output": a, "system": "Be brief.", "text": q + a},
    "completion": lambda q, a: {"System Prompt": "Be brief.", "Prompt": q, "Completion": a},
    "message-lists": lambda q, a: {"prompt": turns(q, system="Be brief."), "completion": turns(q, a)[1:]},
    "answers": lambda q, a: {"system": "Be brief.", "question": q, "answers": [a, "Unknown."]},
    "source-target": lambda q, a: {"system": "Be brief.", "source": q, "target": a},
    "text-response": lambda q, a: {"system": "Be brief.", "text": q, "response": a},
}


def as_cells(rows, write_value=json.dumps):
    return [{key: each if isinstance(each, str) else write_value(each) for key, each in row.items()} for row in rows]


CONTAINERS = {
    "a.jsonl": jsonl,
    "a.json": lambda rows: json.dumps({"data": rows}, indent=1).encode(),
    "a.parquet": parquet,
    "a.arrow": arrow,
    "a.csv": lambda rows: table(as_cells(rows)),
    "python.csv": lambda rows: table(as_cells(rows, repr)),
    "windows.csv": lambda rows: (
        table(as_cells(rows), delimiter=";", lineterminator="\n").decode().replace("\n", "\r\n").encode("utf-8-sig")
    ),
    "gaps.tsv": lambda rows: table([*as_cells(rows), dict.fromkeys(rows[0], "")], delimiter="\t"),
    "gaps.jsonl.gz": lambda rows: gzip.compress(b"\r\n{}\r\n" + jsonl(rows).replace(b"}\n", b"}\r\n\r\n")),
}


def conversations(source, **spec):
    return conversations_of(find(source, **{"chat": ChatSpec(), **spec}))


def converted(tmp_path, *rows, name="a.jsonl", **spec):
    return conversations(write(tmp_path, {name: CONTAINERS[name](list(rows))}) / name, **spec)


@pytest.mark.parametrize("form", FORMS)
def test_each_form_gives_the_same_conversations_in_each_container(tmp_path, form):
    for name in CONTAINERS:
        assert converted(tmp_path, *(FORMS[form](*pair) for pair in PAIRS), name=name) == EXPECTED, name
        released = discover(Location(str(tmp_path / name)), DataSpec(chat=ChatSpec()), released="accounting")
        assert conversations_of(released) == EXPECTED, name


def test_a_table_without_rows_is_left_out(tmp_path):
    write(tmp_path, {"a.csv": CONTAINERS["a.csv"](EXPECTED), "b.csv": b"prompt,completion\n"})
    assert conversations(tmp_path) == EXPECTED


def test_remote_files_are_recognised(tmp_path):
    write(tmp_path, {"a.parquet": parquet([FORMS["alpaca"](*pair) for pair in PAIRS])})
    with file_server(tmp_path) as server:
        assert conversations(f"{server.url}/a.parquet") == EXPECTED


def test_a_row_may_be_a_bare_list_and_a_file_a_single_row(tmp_path):
    assert converted(tmp_path, *(each["messages"] for each in EXPECTED)) == EXPECTED
    assert converted(tmp_path, EXPECTED[0]) == EXPECTED[:1]
    with pytest.raises(DataError, match="single message"):  # a table of messages is not one long conversation
        converted(tmp_path, [message for each in EXPECTED for message in each["messages"]])


def test_input_and_history_reach_the_prompt_even_if_the_first_rows_lack_them(tmp_path):
    late = {"instruction": "Add.", "input": "2, 3", "output": 5, "history": [["Hi", "Hello"]]}
    *_, last = converted(tmp_path, *[{"instruction": "Greet.", "output": "Hi"}] * 150, late)
    assert last == {"messages": turns("Hi", "Hello", "Add.\n\n2, 3", "5")}


def test_only_the_completion_of_a_pair_is_trained_on(tmp_path):
    (found,) = converted(tmp_path, {"prompt": turns("a", "b", "c"), "completion": "d"})
    assert [each.get("weight") for each in found["messages"]] == [None, 0, None, None]


@pytest.mark.parametrize("name", ["a.jsonl", "a.parquet", "a.csv"])
def test_tool_calls_have_one_form(tmp_path, name):
    tool, call = {"name": "depth", "parameters": {"type": "object"}}, {"name": "depth", "arguments": '{"pier": 4}'}
    question, result = {"role": "user", "content": "How deep?"}, {"role": "tool", "content": "7"}
    rows = [
        {
            "messages": [
                question,
                {"role": "assistant", "tool_calls": [{"type": "function", "function": call}]},
                result,
            ],
            "tools": [{"type": "function", "function": tool}],
        },
        {"messages": [question, {"role": "assistant", "function_call": call}, result], "functions": [tool]},
        {
            "conversations": [
                {"from": "human", "value": "How deep?"},
                {"from": "function_call", "value": json.dumps(call)},
                {"from": "observation", "value": "7"},
            ],
            "tools": json.dumps([tool]),
        },
    ]
    calls = [{"type": "function", "function": {"name": "depth", "arguments": {"pier": 4}}}]
    answer = {"role": "assistant", "content": "", "tool_calls": calls}
    for row in rows:
        expected = {"messages": [question, answer, result], "tools": [{"type": "function", "function": tool}]}
        assert converted(tmp_path, row, row, name=name) == [expected] * 2


def test_columns_can_be_named(tmp_path):
    row = {"ticket": {"body": "It leaks."}, "fix": "Seal it.", "log": turns("a", "b"), "draft": turns("c", "d")}
    assert converted(tmp_path, row, row, prompt_field="ticket.body", answer_field="FIX")[0] == {
        "messages": turns("It leaks.", "Seal it.")
    }
    assert converted(tmp_path, row, row, messages_field="draft")[0] == {"messages": turns("c", "d")}
    with pytest.raises(DataError, match=r"'log', 'draft' all hold messages"):
        converted(tmp_path, row, row)
    with pytest.raises(DataError, match=r"no column 'body'.*'ticket\.body'"):
        converted(tmp_path, row, row, prompt_field="body", answer_field="fix")


@pytest.mark.parametrize(
    ("row", "remedy"),
    [
        ({"prompt": "a", "chosen": "b", "rejected": "c"}, {"answer_field": "chosen"}),
        ({"prompt": "a", "chosen": turns("a", "b"), "rejected": turns("a", "c")}, {"messages_field": "chosen"}),
        (
            {"chat": turns("a"), "chosen": turns("a", "b")[1], "rejected": "c"},
            {"answer_field": "chosen", "prompt_field": "chat"},
        ),
    ],
)
def test_preference_rows_are_refused_with_a_remedy_that_works(tmp_path, row, remedy):
    with pytest.raises(DataError, match="preference") as refusal:
        converted(tmp_path, row, row)
    assert all(f"data.{key} = {value!r}" in str(refusal.value) for key, value in remedy.items())
    assert converted(tmp_path, row, row, **remedy)[0] == {"messages": turns("a", "b")}


@pytest.mark.parametrize(
    ("row", "message"),
    [
        ({"messages": turns([{"type": "image_url", "image_url": {"url": "x"}}], "A boat.")}, "line 1: .*images"),
        ({"messages": turns("<image>", "A boat."), "images": ["boat.png"]}, "line 1: .*images"),
        ({"prompt": "a", "completion": "b", "label": False}, "rated in 'label'"),
        ({"messages": [{"role": "narrator", "content": "a"}]}, "line 1: .*role 'narrator'"),
        ({"messages": [*turns("a", "b"), {"role": "user", "msg": "c"}]}, "line 1: .*'msg' and no text"),
        ({"role": "user", "content": "a"}, "single message"),
        ({"prompt": {"0": "a"}, "completion": {"0": "b"}}, "one row per example"),
    ],
)
def test_rows_that_cannot_be_trained_on_are_refused(tmp_path, row, message):
    with pytest.raises(DataError, match=message):
        converted(tmp_path, row, row)


@pytest.mark.parametrize("prompt", ["Summarise.", "Why {}?"])
def test_answers_are_not_trained_on_without_the_text_that_they_are_about(tmp_path, prompt):
    rows = [{"question": prompt.format(n), "document": text * 9, "answer": f"{n}"} for n, text in enumerate(DOCUMENTS)]
    with pytest.raises(DataError, match="'document' would not be read; rename that column to 'context'"):
        converted(tmp_path, *rows)
    renamed = [{key.replace("document", "context"): value for key, value in row.items()} for row in rows]
    assert converted(tmp_path, *renamed)[0] == {"messages": turns(f"{prompt.format(0)}\n\n{DOCUMENTS[0] * 9}", "0")}


def test_a_row_of_another_form_is_an_error_with_its_line(tmp_path):
    with pytest.raises(DataError, match="line 151: the row has no 'messages'"):
        converted(tmp_path, *EXPECTED[:1] * 150, {"prompt": "a", "completion": "b"})


def test_a_manifest_without_chat_settings_keeps_reading_its_text_column(tmp_path):
    corpus = find(write(tmp_path, {"a.jsonl": jsonl([{"text": "a", "response": "b"}] * 2)}))
    assert contents(corpus) == ["a", "a"] and "add [data.chat]" in corpus.notes[0]


SHAPES = {
    "nested": (lambda n, text: {"subreddit": f"askscience{n}", "post": {"text": text}}, "post.text"),
    "list": (lambda n, text: {"topic": f"harbour {n}", "paragraphs": text.split("\n")}, "paragraphs"),
    "objects": (lambda n, text: {"id": n, "pages": [{"text": each} for each in text.split("\n")]}, "pages.text"),
    "markup": (lambda n, text: {"content": text, "html": text * 20}, "content"),
}


@pytest.mark.parametrize("shape", SHAPES)
@pytest.mark.parametrize("name", ["a.jsonl", "a.parquet"])
def test_nested_and_listed_text_is_found_and_can_be_named(tmp_path, name, shape):
    make, path = SHAPES[shape]
    write(tmp_path, {name: CONTAINERS[name]([make(*each) for each in enumerate(DOCUMENTS)])})
    assert contents(find(tmp_path, chat=ChatSpec())) == contents(find(tmp_path, text_field=path)) == DOCUMENTS


@pytest.mark.parametrize(
    ("make", "message"),
    [
        (lambda n, text: {"content": f"Log {n}", "notes": text, "remarks": text}, "'content' has only"),
        (lambda n, text: {"tag": f"tide {n}", "readings": list(range(n, n + 99))}, "'tag' has only"),
        (lambda n, text: {"text": "The same long notice. " * 20, "notes": text}, "'text' is the same in every row"),
    ],
)
def test_a_sliver_or_a_constant_is_read_only_when_named(tmp_path, make, message):
    rows = [make(*each) for each in enumerate(DOCUMENTS)]
    write(tmp_path, {"a.jsonl": jsonl(rows)})
    with pytest.raises(DataError, match=message):
        find(tmp_path, chat=ChatSpec())
    name = next(iter(rows[0]))
    assert contents(find(tmp_path, text_field=name)) == [row[name] for row in rows]


def tarred(files, mode):
    out = io.BytesIO()
    with tarfile.open(fileobj=out, mode=mode) as archive:
        link = tarfile.TarInfo("link.txt")
        link.type, link.linkname = tarfile.SYMTYPE, "elsewhere.txt"
        archive.addfile(link)
        for name, data in files.items():
            info = tarfile.TarInfo(f"./{name}")
            info.size = len(data)
            archive.addfile(info, io.BytesIO(data))
    return out.getvalue()


@pytest.mark.parametrize(("name", "mode"), [("c.tar", "w"), ("c.tgz", "w:gz"), ("c.tar.xz", "w:xz")])
def test_tar_archives_are_read(tmp_path, name, mode):
    members = {"a.jsonl.gz": gzip.compress(jsonl()), "b.parquet": parquet(), "c.txt": b"End.", "c.val.txt": b"Held."}
    data = tarred(members, mode)
    corpus = find(write(tmp_path, {name: data}) / name)
    assert contents(corpus) == [*DOCUMENTS, *DOCUMENTS, "End."] and len(corpus.heldout) == 1
    with pytest.raises(DataError, match="cannot be read"):
        contents(find(write(tmp_path, {name: data[: len(data) // 3]}) / name))


def test_earlier_runs_keep_their_files_and_columns(tmp_path):
    rows = jsonl([{"source": "a", "target": "b"}] * 2)
    write(
        tmp_path, {"a.jsonl": rows * 9, "c.tar": tarred({"d.jsonl": rows}, "w"), "page_files/x.min.js": b"f();" * 400}
    )
    spec = DataSpec(source=str(tmp_path))
    assert contents(discover(Location(spec.source), spec, released="legacy")) == ["b"] * 18 + ["f();" * 400]
    assert [file.path for file in find(tmp_path).train] == ["a.jsonl", "c.tar/d.jsonl"]
