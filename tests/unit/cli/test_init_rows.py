"""`init` on rows of many shapes: what the model gets, directly or by the first command that a message prints."""

import json
import re
import shlex
import tomllib
from itertools import groupby, pairwise
from pathlib import Path
from types import SimpleNamespace

import pytest
from transformers import AutoTokenizer
from typer.testing import CliRunner

from geo_diloco.cli.app import app, main
from geo_diloco.config import load_manifest
from geo_diloco.errors import ConfigError, DataError
from geo_diloco.models.corpus import list_files
from tests.support.chats import save_chat_model
from tests.support.corpora import jsonl, table, write
from tests.support.row_shapes import COUNT, SHAPES, WRONG, asked, passage, told
from tests.support.rows import conversations_of

PAIRS = [{"question": asked(n), "answer": told(n)} for n in range(COUNT)]
SHORT = ("--sequence-length", "96")
CHATML = (
    "{% for m in messages %}<|im_start|>{{ m.role }}\n{{ m.content }}<|im_end|>\n{% endfor %}"
    "{% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}"
)


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    folder = tmp_path_factory.mktemp("rows") / "tiny"
    save_chat_model(folder, CHATML)
    return folder


@pytest.fixture(autouse=True)
def _folder(tmp_path, monkeypatch, model):
    monkeypatch.chdir(tmp_path)
    Path("tiny").symlink_to(model, target_is_directory=True)


def run(*words, **options):
    """Return all that a command says, with its error if it has one."""
    result = CliRunner().invoke(app, list(words), **options)
    if result.exception and not isinstance(result.exception, DataError):
        raise result.exception
    return result.stderr + result.stdout + str(result.exception or "")


def init(data, *flags, **options):
    return run("init", "--model", "tiny", "--lora", "--device", "cpu", "--data", data, *flags, **options)


def commands(said):
    return [shlex.split(line)[1:] for line in re.findall(r"(?m)^  (geo-diloco init .*)", said)]


def retry(said):
    said = run(*commands(said)[0])
    assert "wrote run.toml" in said and not commands(said)
    return said


def examples():
    """Return the turns of each conversation as the written manifest gives them. Untrained answers are in lists."""
    manifest = load_manifest(Path("run.toml"))
    files = list_files(manifest.data.source, manifest.data, manifest, lambda text: None)
    chats = (each["messages"] for each in conversations_of(files))
    return [tuple([m["content"]] if m.get("weight") == 0 else m["content"] for m in each) for each in chats]


def sequences():
    """Return each training sequence as pieces of text, with whether the loss covers them."""
    tokenizer = AutoTokenizer.from_pretrained("tiny")
    found = []
    for row in map(json.loads, CliRunner().invoke(app, ["preview", "run.toml", "--json"]).stdout.splitlines()):
        runs = groupby(zip(row["input_ids"], row["labels"], strict=True), lambda pair: pair[1] != -100)
        pieces = [(tokenizer.decode([token for token, _ in run]), is_trained) for is_trained, run in runs]
        found += [pieces] if row["split"] == "train" else []
    return found


@pytest.mark.parametrize("shape", SHAPES, ids=lambda each: each.name)
def test_a_public_shape_gives_its_examples_with_at_most_one_retry(shape):
    Path(shape.name).write_bytes(shape.content())
    said = init(shape.name)
    assert bool(commands(said)) == shape.needs_retry, said
    if shape.needs_retry:
        retry(said)
    found = examples()
    assert shape.turns in found and len(found) >= COUNT / 2
    assert all(WRONG not in turns[1::2] for turns in found)


def test_the_manifest_states_the_guess_and_is_followed():
    Path("rows.jsonl").write_bytes(jsonl([row | {"id": "x"} for row in PAIRS]))
    init("rows.jsonl")
    text = Path("run.toml").read_text()
    (stated,) = tomllib.loads(text)["data"]["rows"]
    assert (stated["prompt_field"], stated["answer_field"]) == ("question", "answer")
    Path("run.toml").write_text(text.replace('prompt_field = "question"', 'prompt_field = "id"'))
    assert examples()[0] == ("x", told(0))


def test_files_of_several_forms_each_keep_their_description():
    Path("data").mkdir()
    Path("data/a.jsonl").write_bytes(jsonl(PAIRS))
    Path("data/b.jsonl").write_bytes(jsonl(PAIRS))
    Path("data/c.csv").write_bytes(table([{"question": "Which?", "A": "nail", "B": "pear", "answer": "B"}] * 2))
    init("data")
    assert [each.files for each in load_manifest(Path("run.toml")).data.rows] == [(), ("c.csv",)]
    assert examples()[-1] == ("Which?\n\nA. nail\nB. pear", "B. pear")


def test_templates_switch_off_the_guesses_and_blank_examples_are_counted():
    rows = [row | {"context": passage(0), "system": "Unseen.", "score": n} for n, row in enumerate(PAIRS)]
    Path("rows.csv").write_bytes(table([*rows, rows[0] | {"question": " "}, rows[0] | {"answer": ""}]))
    said = init("rows.csv", "--system", "Be {{brief}}.", "--prompt", r"Q:\n{question}", "--answer", "A: {answer}")
    assert examples()[0] == ("Be {brief}.", f"Q:\n{asked(0)}", f"A: {told(0)}")
    assert "1 row(s) skipped: empty, or with a blank prompt" in said and "1 row(s) skipped: no answer" in said
    assert "not read: 'context'" in said and "warning" not in said


def test_a_system_turn_can_be_added_to_a_guess():
    Path("rows.jsonl").write_bytes(jsonl([*PAIRS, {"question": None, "answer": "Ask."}, {"answer": "Ask."}]))
    assert "2 row(s) skipped: empty, or with a blank prompt" in init("rows.jsonl", "--system", "Be brief.")
    assert examples()[0] == ("Be brief.", asked(0), told(0))


def test_a_context_beside_named_columns_is_offered_back():
    Path("rows.jsonl").write_bytes(jsonl([row | {"evidence": passage(n)} for n, row in enumerate(PAIRS)]))
    said = init("rows.jsonl", "--prompt-field", "question", "--answer-field", "answer")
    assert "would not see" in said and not Path("run.toml").exists()
    retry(said)
    assert examples()[0] == (f"{passage(0)}\n\n{asked(0)}", told(0))


@pytest.mark.parametrize(("typed", "is_chat"), [("\n", True), ("7\n2\n", False)])
def test_a_terminal_gets_a_question(monkeypatch, typed, is_chat):
    monkeypatch.setattr("geo_diloco.cli.init_advice.has_terminal", lambda: True)
    Path("rows.jsonl").write_bytes(jsonl([{"text": passage(n), "code": told(n)} for n in range(COUNT)]))
    said = init("rows.jsonl", input=typed)
    assert "1. train on 'code' as the answer to 'text'\n  2. go on as it is" in said
    assert load_manifest(Path("run.toml")).data.rows[0].is_chat == is_chat


DOUBTED = {
    "labels": ([{"text": passage(n), "category": f"topic {n % 3}"} for n in range(COUNT)], ()),
    "cut answers": ([row | {"answer": row["answer"] * 4} for row in PAIRS], ("--sequence-length", "64")),
}


@pytest.mark.parametrize("case", DOUBTED)
def test_without_a_terminal_a_doubt_is_refused_and_every_printed_command_works(case):
    rows, flags = DOUBTED[case]
    Path("rows.jsonl").write_bytes(jsonl(rows))
    said = init("rows.jsonl", *flags)
    assert "no terminal to ask on" in said and not Path("run.toml").exists()
    assert len(commands(said)) > 1 and commands(said)[-1][-1] == "--yes"
    for command in commands(said):
        assert "wrote run.toml" in run(*command)
        Path("run.toml").unlink()


def test_finetune_refuses_a_doubt_too():
    Path("rows.jsonl").write_bytes(jsonl(DOUBTED["labels"][0]))
    said = run("finetune", "tiny", "rows.jsonl", "--device", "cpu")
    assert "no terminal to ask on" in said
    assert said.endswith("To go on as it is:\n  geo-diloco finetune tiny rows.jsonl --device cpu --yes")


def test_a_field_that_the_error_names_can_be_ignored():
    judged = [{"response": told(0), "review": {"Rationale": "Judged by a reader."}}]
    Path("rows.jsonl").write_bytes(jsonl([{"instruction": asked(n), "completions": judged} for n in range(COUNT)]))
    said = init("rows.jsonl", "--answer-field", "completions.0.response")
    assert "completions.0.review.Rationale" in commands(said)[0]
    retry(said)
    assert examples()[0] == (asked(0), told(0))


def test_a_mistyped_field_is_refused_with_the_file_s_own_and_hostile_names_stay_text(monkeypatch, capsys):
    name = "it's  $(my) `answer`"
    Path("my rows.csv").write_bytes(table([{"question": asked(n), name: told(n)} for n in range(COUNT)]))
    words = ["init", "--model", "tiny", "--data", "my rows.csv", "--prompt", "{question}", "--answer", "{answr}"]
    words += ["--device", "cpu"]
    monkeypatch.setattr("sys.argv", ["geo-diloco", *words])
    with pytest.raises(SystemExit):
        main()
    said = capsys.readouterr().err
    assert "error GD-104: " in said and "no row has the field 'answr'" in said
    retry(said)
    assert examples()[0] == (asked(0), told(0))


@pytest.mark.parametrize(
    ("flags", "problem"),
    [
        ("--prompt {question}", "only with --answer"),
        ("--each qas", "only with --prompt and --answer, --text or --messages-field"),
        ("--text {a} --prompt {a} --answer {b}", "either this or --prompt"),
        ("""--prompt {question} --answer '{"a": 1}'""", "{{ and }} for a brace itself"),
        ("--prompt {a} --answer {b} --answer-field b", "give one of them"),
    ],
)
def test_an_incomplete_description_is_refused(flags, problem):
    with pytest.raises(ConfigError, match=re.escape(problem)):
        init("rows.jsonl", *shlex.split(flags))


def test_a_folder_of_documents_with_a_large_table_gets_a_glob():
    Path("book").mkdir()
    Path("book/api.json").write_text(json.dumps({"paths": {f"/{n}": {"get": passage(n)} for n in range(200)}}))
    for page in range(4):
        Path(f"book/{page}.md").write_text(" ".join(map(passage, range(20))))
    said = init("book")
    assert "book/*.md" in commands(said)[0] and "4 documents" in retry(said)


def test_an_unknown_encoding_is_refused_with_the_flag_that_names_it():
    rows = [{"question": f"Где стоит лампа {n}?", "answer": "Лампа стоит на полке."} for n in range(COUNT)]
    Path("rows.csv").write_bytes(table(rows).decode().encode("cp1251"))
    assert "rows.csv, line 2: not valid utf-8" in (said := init("rows.csv")) and "--encoding" in said
    init("rows.csv", "--encoding", "cp1251")
    assert examples()[0] == tuple(rows[0].values())


def test_answers_that_lose_their_end_get_a_length_that_holds_them():
    Path("rows.jsonl").write_bytes(jsonl([row | {"answer": row["answer"] * 4} for row in PAIRS]))
    said = init("rows.jsonl", "--sequence-length", "64")
    assert "100% of the conversations lose the end of their answer" in said
    assert "no row is cut or skipped" in retry(said)


def test_answers_that_pass_the_model_s_context_need_an_answer(monkeypatch):
    monkeypatch.setattr("geo_diloco.planning.recipes.recipe.context_length", lambda model: 64)
    Path("rows.jsonl").write_bytes(jsonl([row | {"answer": row["answer"] * 4} for row in PAIRS]))
    said = init("rows.jsonl")
    assert "this model takes 64" in said and not Path("run.toml").exists()
    assert "wrote run.toml" in run(*commands(said)[-1])


@pytest.mark.parametrize(
    ("change", "flags", "remedy"),
    [({"tools": [{"name": "weigh"}]}, (), "--chat-template"), ({"question": "Why? " * 40}, SHORT, "--sequence-length")],
)
def test_skipping_a_part_of_the_chats_needs_an_answer(change, flags, remedy):
    Path("rows.jsonl").write_bytes(jsonl([row | change for row in PAIRS[:3]] + PAIRS[3:]))
    said = init("rows.jsonl", *flags)
    assert "of the conversations would be skipped" in said and not Path("run.toml").exists()
    assert remedy in commands(said)[0] and "no row is cut or skipped" in retry(said)


def test_conditions_are_refused_for_files_without_columns():
    rows = [{"text": passage(n), "open": n % 2} for n in range(4 * COUNT)]
    write(Path("mixed"), {"rows.jsonl": jsonl(rows), "notes.txt": passage(0).encode() * 40})
    said = init("mixed", "--keep-rows", "open=1")
    assert "notes.txt: has no columns" in said and "mixed/*.jsonl" in commands(said)[0]
    retry(said)
    init("mixed/rows.jsonl", "--data", "mixed/notes.txt", "--keep-rows", "open=1", "--force")
    assert [each.keep_rows for each in load_manifest(Path("run.toml")).data.mix] == [("open=1",), None]


def test_both_kinds_of_a_folder_are_offered_as_sources():
    write(Path("mixed"), {"rows.jsonl": jsonl(PAIRS * 9), "notes.txt": passage(0).encode() * 20})
    said = init("mixed")
    assert "would be left out as text beside conversations" in said and not Path("run.toml").exists()
    retry(said)
    assert [Path(each.source).name for each in load_manifest(Path("run.toml")).data.mix] == ["*.jsonl", "*.txt"]


def test_a_machine_without_a_gpu_or_a_terminal_does_not_guess_the_learners_device(monkeypatch):
    monkeypatch.setattr("geo_diloco.node.machine.hardware.pick_device", lambda name: SimpleNamespace(type="cpu"))
    with pytest.raises(ConfigError, match="no terminal") as refusal:
        run("init", "--force", "--epochs", "1")
    assert not Path("run.toml").exists()
    for_gpus, for_cpus = commands(str(refusal.value))
    assert "for learners on GPUs" in run(*for_gpus) and "for learners on CPUs" in run(*for_cpus)
    assert "for learners on CPUs" in run("init", "--force", "--epochs", "1", "--yes")
    Path("rows.jsonl").write_bytes(jsonl(PAIRS))
    said = run("init", "--force", "--yes", "--model", "tiny", "--data", "rows.jsonl", "--text", "{answr}")
    assert "wrote run.toml" in run(*commands(said)[0])


def test_a_small_text_gets_fewer_steps_and_init_shows_one_of_its_sequences():
    Path("notes.txt").write_text("\n".join(map(passage, range(30))))
    said = init("notes.txt")
    manifest = load_manifest(Path("run.toml"))
    assert manifest.data.sequence_length == 128 and manifest.stop.tokens < 100 * 128 and "no row is cut" not in said
    shown = re.search(r"(?s)\n  \[\[(.*?)\]\]", said)[1].replace("\n  ", "\n")
    assert shown in ["".join(text for text, _ in each) for each in sequences()]


def test_the_model_sees_the_described_turns_and_is_trained_on_the_answers_with_one_end():
    rows = [{"q": asked(n), "parts": [{"a": f"{told(n)}<|im_end|>"}]} for n in range(COUNT)]
    Path("rows.jsonl").write_bytes(jsonl(rows))
    said = init("rows.jsonl", "--each", "parts", "--prompt", "{q}", "--answer", "{a}")
    pieces = [piece for each in sequences() for piece in each]
    trained = {text for text, is_trained in pieces if is_trained}
    assert len(trained) > COUNT / 2 and trained <= {f"{told(n)}<|im_end|>\n" for n in range(COUNT)}
    assert re.search(r"\[\[(Lamp.*)", said)[1] + "\n" in trained
    for (before, _), (answer, is_trained) in pairwise(pieces):
        number = is_trained and answer.split()[1]
        assert not number or before.endswith(f"user\n{asked(number)}<|im_end|>\n<|im_start|>assistant\n")


def test_whatsapp_is_offered_as_a_chat_and_a_mistyped_speaker_is_corrected():
    lines = (f"1/2/26, {n}:00 - Kim: {asked(n)}\n1/2/26, {n}:01 - Lee O'Day: {told(n)}\n" for n in range(COUNT))
    Path("chat.txt").write_text("".join(lines))
    refusal = init("chat.txt", "--answer-if", "sender=Lee")
    assert "no message with 'sender=Lee' answers another" in refusal and "sender=Lee O'Day" in commands(refusal)[0]
    retry(init("chat.txt"))
    assert examples() == [(asked(n), told(n)) for n in range(COUNT)]


def test_a_table_of_messages_needs_only_its_answerer_and_unanswered_chats_are_counted():
    said = [(n, *each) for n in range(COUNT) for each in (("client", asked(n)), ("therapist", told(n)))]
    rows = [{"transcript_id": n, "interlocutor": who, "utterance_text": text} for n, who, text in said]
    Path("log.csv").write_bytes(table(rows[:-1]))
    Path("unseen.jsonl").write_bytes(jsonl(rows[-2:]))
    output = init("log.csv", "--answer-if", "interlocutor=therapist", "--test-data", "unseen.jsonl")
    assert "1 row(s) skipped: empty, or a chat in which" in output
    assert examples() == [(asked(n), told(n)) for n in range(COUNT - 1)]


@pytest.mark.parametrize("flags", ["", "--each conversations --answer-if from=gpt --prompt {value} --answer {value}"])
def test_rows_with_images_are_refused_without_a_way_around(flags):
    turns = [{"from": "human", "value": "<image>\nWhat is this?"}, {"from": "gpt", "value": "A lamp."}]
    Path("rows.jsonl").write_bytes(jsonl([{"image": f"{n}.jpg", "conversations": turns} for n in range(COUNT)]))
    said = init("rows.jsonl", *flags.split())
    assert "only text can be trained on" in said and not commands(said) and not Path("run.toml").exists()
