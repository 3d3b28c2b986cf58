"""Logs with one message in each row: tables, WhatsApp's exports and Slack's."""

import gzip
import json
import re
from contextlib import suppress
from dataclasses import replace
from datetime import datetime

import pytest

from geo_diloco.data.index import FileList
from geo_diloco.data.sources import Location, discover
from geo_diloco.data.sources.advice import DataAdvice
from geo_diloco.data.sources.guessing.suggestions import message_rows
from geo_diloco.data.sources.rows import logs
from geo_diloco.errors import DataError
from geo_diloco.manifest import ChatSpec, DataSpec, RowSpec
from tests.support.corpora import arrow, find, jsonl, parquet, table, workbook, write, zipped
from tests.support.rows import conversations_of, records_of

WRITERS = {
    "a.csv": table,
    "semicolons.csv": lambda rows: b"Chats of May\r\n\r\n" + table(rows, delimiter=";") + b";" * (len(rows[0]) - 1),
    "a.tsv": lambda rows: table(rows, delimiter="\t"),
    "a.xlsx": workbook,
    "a.jsonl": jsonl,
    "a.jsonl.gz": lambda rows: gzip.compress(jsonl(rows)),
    "a.json": lambda rows: json.dumps(rows).encode(),
    "a.parquet": lambda rows: parquet(rows, group=2),
    "a.arrow": arrow,
}


def log(condition, each="*"):
    return RowSpec(each=each, answer_if=condition, prompt="{text}", answer="{text}")


def planned(source, *rows, **keys):
    """Return the files and the doubts as `init` finds them."""
    advice = DataAdvice()
    spec = DataSpec(source=str(source), chat=ChatSpec(), rows=rows, **keys)
    return FileList.of(discover(Location(str(source)), spec, advice=advice)), advice.doubts


def chats(source, rows, **keys):
    """Return the turns that `init` sees. A run that follows its descriptions must get the same, in any ranges."""
    files, _ = planned(source, rows, **keys)
    stored = FileList.of(find(source, chat=ChatSpec(), rows=files.descriptions(), **keys)).to_bytes()
    found = conversations_of(files)
    assert conversations_of(FileList.from_bytes(stored), pieces=3) == found
    return [tuple(turn["content"] for turn in each["messages"]) for each in found]


def first_offer(source):
    """Return the options that `init` offers, whether it doubts the file as plain text or refuses it."""
    advice = DataAdvice()
    with suppress(DataError):
        discover(Location(str(source)), DataSpec(source=str(source), chat=ChatSpec()), advice=advice)
    return message_rows(advice.messages)[0].options


def rows_of(names, *values):
    return [dict(zip(names, each, strict=True)) for each in values]


@pytest.mark.parametrize("name", WRITERS)
def test_a_table_gives_the_same_chats_however_it_is_saved(tmp_path, name):
    said = [
        (0, "customer", "Any lamps?"),
        (7, "customer", "A café; near?"),
        (7, "Agent", 'Yes,\n"two".'),
        (0, "agent", "One."),
        (0, "agent", "It is red."),
        (8, "customer", "Hello?"),
    ]
    rows = rows_of(("Conversation ID", "speaker", "message"), *said)
    rows = [row | {"Sent": f"2 May 2026, 10:0{n}"} for n, row in enumerate(rows)]
    source = write(tmp_path, {name: WRITERS[name](rows)}) / name
    expected = [("Any lamps?", "One.\nIt is red."), ("A café; near?", 'Yes,\n"two".')]
    assert chats(source, log("speaker=agent")) == expected
    assert chats(source, RowSpec(**first_offer(source))) == expected
    write(tmp_path, {name: WRITERS[name](rows_of(("n", "speaker", "message"), *said))})
    assert chats(source, log("speaker=agent", each="n")) == expected
    assert chats(source, log("speaker=agent")) == [("Any lamps?\nA café; near?", 'Yes,\n"two".\nOne.\nIt is red.')]


def test_system_rows_merged_cells_and_conditions(tmp_path):
    said = [(1, "system", "Be brief."), ("", "user", "A?"), ("", "note", "Rude."), ("", "assistant", "A.")]
    said += [(2, "system", "Be kind."), ("", "user", "B?"), ("", "assistant", "B.")]
    write(tmp_path, {"a.csv": table(rows_of(("n", "role", "text"), *said))})
    for each in ("n", "*"):
        found = chats(tmp_path, log("role=assistant", each), keep_rows=("role!=note",))
        assert found == [("Be brief.", "A?", "A."), ("Be kind.", "B?", "B.")]
    assert {each[0] for each in chats(tmp_path, replace(log("role=assistant"), system="Sell."))} == {"Sell."}


def test_a_late_answer_is_found_and_a_log_past_its_limit_is_refused(tmp_path, monkeypatch):
    said = [*[(n, "kim", "Hello?") for n in range(150)], (3, "lee", "Yes.")]
    write(tmp_path, {"a.jsonl": jsonl(rows_of(("n", "who", "text"), *said))})
    assert chats(tmp_path, log("who=lee", "n")) == [("Hello?", "Yes.")]
    monkeypatch.setattr(logs, "MESSAGES_MAX", 120)
    with pytest.raises(DataError, match=r"line 121: .* split the file"):
        chats(tmp_path, log("who=lee", "n"))


def test_only_a_log_with_its_newest_message_first_is_doubted(tmp_path):
    rows = [{"time": f"2026-01-01 10:0{n}", "who": "ab"[n % 2], "text": "Some words."} for n in range(6)]
    assert not planned(write(tmp_path, {"a.csv": table(rows)}), log("who=b"))[1]
    (doubt,) = planned(write(tmp_path, {"a.csv": table(rows[::-1])}), log("who=b"))[1]
    assert "sort the rows from old to new" in doubt.problem
    assert doubt.needs_answer


def test_documents_with_authors_and_a_server_s_log_are_no_chats(tmp_path):
    poems = [{"author": "abc"[n // 4], "text": f"The tide turns {n} times."} for n in range(12)]
    events = b"[2026-01-01 10:00:00] INFO: it began\n[2026-01-01 10:00:01] ERROR: it ended\n" * 4
    for name, content in {"a.csv": table(poems), "a.txt": events}.items():
        assert not planned(write(tmp_path, {name: content}) / name)[1]


ANDROID = """@Messages are encrypted.
@Kim changed the group name to "Shop: lamps"
@Kim: Lamps: any left?

[1/2/26, 10:00:00] Bo: pasted
@Lee: <Medien ausgeschlossen>
@Lee: This message was deleted
@Lee: IMG-20260101-WA0001.jpg (archivo adjunto)
This one.
@Lee: At 10:30 - <b> <This message was edited>
"""
IOS = """@Shop: \u200eMessages are encrypted.
@Kim: Lamps: any left?

1/2/26, 10:00 - Bo: pasted
\u200e@~\u202fLee: \u200eBild weggelassen
\u200e@~\u202fLee: plan.pdf • \u200e2 pages \u200e<attached: 01-plan.pdf>
\u200e@~\u202fLee: This one. \u200eimage omitted
@~\u202fLee: At 10:30 - <b> \u200e<Viestiä muokattu>
"""


@pytest.mark.parametrize(
    "stamp",
    [
        *("1/2/26, 9:05\u202fPM - ", "01.02.26, 21:05 - ", "01/02/2026 21:05 - ", "1/2/26, 9:05 p.\xa0m. - "),
        *("01-02-2026 21:05 - ", "1.2.2026 klo 21.05 - ", "2026/2/1 下午9:05 - ", "2026. 2. 1. 오후 9:05 - "),
        *("٢\u200f/٣\u200f/٢٦، ٩:٣٤ م - ", "21:05, 01/02/2026 - ", "2026-02-01 21 h 05 - ", "1/2/26,\xa09:05\xa0-\xa0"),
        *("[01.02.26, 21:05:09] ", "[1/2/26, 9:05:09\u202fPM] ", "[2026-02-01 21:05:09] ", "[21:05, 1/2/2026] "),
    ],
)
def test_whatsapp_gives_what_people_wrote(tmp_path, stamp):
    export = IOS if stamp.startswith("[") else ANDROID
    text = export.replace("@", stamp)
    archive = zipped({"_chat.txt": text.replace("\n", "\r\n").encode("utf-8-sig"), "bill.csv": b"a,b\n1,2\n" * 99})
    question = "Lamps: any left?\n\n" + next(line for line in export.splitlines() if "pasted" in line)
    for name, content in {"a.txt": text.encode(), "a.zip": archive}.items():
        source = write(tmp_path, {name: content}) / name
        assert chats(source, log("sender=Lee")) == [(question, "This one.\nAt 10:30 - <b>")]


def day(*said):
    return json.dumps([{"type": "message", "ts": str(n), **each} for n, each in enumerate(said)]).encode()


SLACK = {
    "users.json": b'[{"id": "U1", "name": "kim"}]',
    "channels.json": b'[{"id": "C1", "name": "test"}]',
    "test/2026-01-01.json": day(
        {"user": "U1", "text": "Lamps &amp; bulbs, <@U2>?", "thread_ts": "0"},
        {"user": "U3", "text": "Which page?"},
        {"user": "U2", "text": "<@U2> has joined the channel", "subtype": "channel_join"},
        {"user": "U2", "text": "<https://example.org/a|This one>", "thread_ts": "3"},
        {"user": "U2", "text": "See <#C2|stock>.", "thread_ts": "0"},
    ),
    "test/2026-01-02.json": day({"user": "U1", "text": "Is anybody here?"}),
    "test/2026-01-03.json": day({"bot_id": "B1", "subtype": "bot_message", "text": "It is noon."}),
    "test/2026-01-04.json": b"[]",
}


@pytest.mark.parametrize("name", ["export", "export/test", "a.zip"])
def test_slack_gives_its_threads_despite_quiet_days(tmp_path, name):
    write(tmp_path / "export", SLACK)
    source = write(tmp_path, {"a.zip": zipped(SLACK)}) / name
    (doubt,) = planned(source)[1]
    assert chats(source, log(doubt.alternatives[0].options["answer_if"])) == [
        ("Lamps & bulbs, @U2?", "See #stock."),
        ("Which page?", "This one (https://example.org/a)"),
    ]


def test_older_runs_keep_their_text(tmp_path):
    text = IOS.replace("@", "[1/2/26, 9:05:09] ")
    write(tmp_path, SLACK | {"a.txt": text.encode(), "a.csv": b"chat,user,text\n1,U1,Hi?\n1,U2,Hi.\n"})
    assert records_of(find(tmp_path / "a.txt", rows=(log("sender=Lee"),))) == [text]
    assert b"&amp;" in records_of(find(tmp_path / "test/2026-01-01.json", rows=(log("user=U2"),)))[0]


PAUSED = [
    ("2026-01-01 09:00", "kim", "Any lamps?"),
    ("2026-01-01 09:02", "lee", "Two."),
    ("2026-01-01 09:03", "kim", "Thanks, bye!"),
    ("2026-01-07 18:00", "lee", "Can you feed my cat?"),
    ("2026-01-07 18:05", "kim", "Yes."),
    ("2026-01-13 23:00", "kim", "Any rope?"),
    ("2026-01-14 08:00", "lee", "No."),
    ("2026-01-14 08:01", "kim", "Good night."),
    ("2026-01-14 17:00", "lee", "It rains."),
]
CUT = [("Any lamps?", "Two."), ("Any rope?", "No.")]


@pytest.mark.parametrize("name", WRITERS)
@pytest.mark.parametrize("forms", [["%Y-%m-%dT%H:%M"], ["%d.%m.%y %H:%M"], ["%m/%d/%Y", "%I:%M %p"], []], ids=str)
def test_a_pause_begins_a_conversation_however_the_table_is_saved(tmp_path, name, forms):
    def times(text):
        time = datetime.fromisoformat(text)
        if not forms:
            return {"Sent at": time if name.endswith(("xlsx", "parquet")) else int(time.timestamp())}
        return dict(zip(("Date", "Time"), map(time.strftime, forms), strict=False))

    rows = [times(time) | {"who": who, "text": text} for time, who, text in PAUSED]
    assert chats(write(tmp_path, {name: WRITERS[name](rows)}) / name, log("who=lee")) == CUT


def test_a_ticket_outlasts_a_night_and_the_printed_flag_keeps_a_log_whole(tmp_path):
    rows = rows_of(("time", "who", "text"), *PAUSED)
    write(tmp_path, {"a.csv": table([row | {"ticket": 1} for row in rows])})
    assert chats(tmp_path, log("who=lee")) == [CUT[0], (*CUT[1], "Good night.", "It rains.")]
    write(tmp_path, {"b.json": json.dumps({"messages": rows}).encode(), "c.csv": table(rows)})
    for name, each in (("b.json", "messages"), ("c.csv", "*")):
        notes = "\n".join(find(tmp_path / name, chat=ChatSpec(), rows=(log("who=lee", each),)).notes)
        field = re.search(r"a pause of over 2 hours .* --ignore-field (\S+)", notes)[1]
        assert "messages that get no answer are left out" in notes
        assert chats(tmp_path / name, log("who=lee", each)) == CUT
        assert len(chats(tmp_path / name, log("who=lee", each), ignored_fields=(field,))) == 1


REPLIES = [
    (1, "kim", "Lamps?", None),
    (2, "bo", "Rope?", None),
    (3, "lee", "No rope.", 2),
    (4, "bo", "Thanks.", None),
    (5, "lee", "Two lamps.", 1),
    (6, "lee", "Both red.", None),
    (7, "bo", "Hello all.", None),
    (8, "kim", "Price?", 6),
    (9, "lee", "Ten.", 8),
    (10, "bo", "", None),
    (11, "kim", "Bye.", None),
    (12, "lee", "Nice picture.", 10),
]


@pytest.mark.parametrize(
    ("name", "key", "spelled"),
    [
        ("nested.json", "reply_to_message_id", int),
        ("nested.json", "reference", lambda number: {"messageId": str(number), "channelId": "1"}),
        ("a.csv", "Reply to", float),
        ("a.parquet", "in_reply_to_id", int),
    ],
)
def test_an_answer_follows_the_message_that_it_names(tmp_path, name, key, spelled):
    rows = [{"id": n, "who": who, "text": text, key: to and spelled(to)} for n, who, text, to in REPLIES]
    content = WRITERS[name](rows) if name in WRITERS else json.dumps({"messages": rows}).encode()
    found = chats(write(tmp_path, {name: content}), log("who=lee", "*" if name in WRITERS else "messages"))
    assert found == [("Rope?", "No rope."), ("Lamps?", "Two lamps.\nBoth red.", "Price?", "Ten.")]


@pytest.mark.parametrize("kind", ["service", "ChannelPinnedMessage", "GuildMemberJoin"])
def test_a_notice_is_left_out_unless_its_kind_names_a_subject_or_a_speaker(tmp_path, kind):
    said = [("Default", "kim", "Lamps?"), (kind, "lee", "Pinned."), ("Reply", "lee", "Two.")]
    rows = rows_of(("type", "who", "text"), *said)
    assert chats(write(tmp_path, {"a.csv": table(rows)}), log("who=lee")) == [("Lamps?", "Two.")]
    assert chats(tmp_path, log(f"type={kind}")) == [("Lamps?", "Pinned.")]
    write(tmp_path, {"a.csv": table([row | {"type": kind} for row in rows])})
    assert chats(tmp_path, log("who=lee")) == [("Lamps?", "Pinned.\nTwo.")]


def test_a_stored_list_of_files_keeps_the_pauses_and_notices_that_a_new_one_drops(tmp_path):
    poll = "POLL:\nWhen?\nOPTION: Now (1 vote)\nOPTION: Later (0 votes)"
    notices = ["Verpasster Sprachanruf", "location: https://maps.example/?q=1,2", poll]
    said = [PAUSED[0], *((PAUSED[1][0], "lee", each) for each in notices), *PAUSED[1:]]
    source = write(tmp_path, {"a.txt": "".join(f"{time} - {who}: {text}\n" for time, who, text in said).encode()})
    assert chats(source, log("sender=lee")) == CUT
    stored = json.loads(planned(source, log("sender=lee"))[0].model_dump_json())
    del stored["train"][0]["reading"]["pause_s"]
    (chat,) = conversations_of(FileList.model_validate(stored))
    texts = [each["content"] for each in chat["messages"]]
    assert texts[1:4] == ["\n".join([*notices, "Two."]), "Thanks, bye!", "Can you feed my cat?"]


def test_slack_s_members_are_offered_with_their_names(tmp_path):
    write(tmp_path, SLACK | {"users.json": b'[{"id": "U2", "name": "lee", "real_name": "Lee Day"}]'})
    (doubt,) = planned(tmp_path)[1]
    assert "user=U2 (Lee Day)" in doubt.alternatives[0].purpose


def test_calls_that_follow_each_other_form_one_turn(tmp_path):
    calls = [{"from": "function_call", "value": json.dumps({"name": name, "arguments": {}})} for name in "ab"]
    said = [{"from": "human", "value": "Both?"}, {"from": "gpt", "value": "Wait."}, *calls]
    write(tmp_path, {"a.jsonl": jsonl([{"conversations": said}])})
    (chat,) = conversations_of(planned(tmp_path)[0])
    _, answer = chat["messages"]
    assert (answer["content"], [each["function"]["name"] for each in answer["tool_calls"]]) == ("Wait.", ["a", "b"])


def test_the_first_offer_is_the_member_who_replies_most(tmp_path):
    said = [(1, "kim", "Any lamps?", None), (2, "bo", "Any rope?", None), (3, "lee", "No rope.", 2)]
    said += [(4, "bo", "Thank you.", None), (5, "lee", "Two lamps.", 1), (6, "bo", "Good night.", None)]
    write(tmp_path, {"a.jsonl": jsonl(rows_of(("id", "from", "text", "reply_to"), *said))})
    assert first_offer(tmp_path)["answer_if"] == "from=lee"


def test_the_notices_in_discords_table_are_no_answers(tmp_path):
    said = [("kim", "Is it open?"), ("lee", "Pinned a message."), ("lee", "Until two."), ("lee", "Started a thread.")]
    rows = [{"AuthorID": 1, "Author": who, "Date": "2025-05-01 10:00", "Content": text} for who, text in said]
    described = RowSpec(each="*", answer_if="Author=lee", prompt="{Content}", answer="{Content}")
    (chat,) = conversations_of(find(write(tmp_path, {"a.csv": table(rows)}), chat=ChatSpec(), rows=(described,)))
    assert [turn["content"] for turn in chat["messages"]] == ["Is it open?", "Until two."]
