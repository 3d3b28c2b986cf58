"""A fine-tune on tool calls is scored by its calls, and makes them in `chat`, in its card's code and in Ollama."""

import json
import math
import re
import shutil
from dataclasses import replace
from importlib import resources

import pytest
import transformers
from typer.testing import CliRunner

from geo_diloco.cli.app import app
from geo_diloco.data.chat.prompting import Prompting
from geo_diloco.models.gguf.launch import prepare_launch
from geo_diloco.models.modelfile import modelfile_text
from tests.journeys import checks, gguf
from tests.journeys.choices import Data, Journey
from tests.journeys.group import FinetuneRun
from tests.journeys.run import Run
from tests.support.chats import COLOURS, WORDS, chat_tokenizer, published_template, save_chat_model, turns, write_chats
from tests.support.ollama import ollama_server

pytestmark = [pytest.mark.slow, pytest.mark.integration, pytest.mark.paced]

JOURNEY = Journey.named("calm-llama_wide-default-defaults-messages-finetune-syncer_folder-1")
TOOLS = [{"type": "function", "function": {"name": "paint"}}]
OWN_TEMPLATES = resources.files("geo_diloco.data.chat") / "templates"


def call_of(*colours):
    calls = [{"type": "function", "function": {"name": "paint", "arguments": {"in": each}}} for each in colours]
    return {"role": "assistant", "content": "", "tool_calls": calls}


def dialogue(question, colour):
    return [*turns(question), call_of(colour), {"role": "tool", "content": "ok"}, *turns("", "Done.")[1:]]


def command(*words, typed=None):
    return CliRunner().invoke(app, list(map(str, words)), input=typed, catch_exceptions=False).stdout


def plain_calls(folder, questions):
    tokenizer = transformers.AutoTokenizer.from_pretrained(folder)
    model = transformers.AutoModelForCausalLM.from_pretrained(folder)
    for question in questions:
        inputs = tokenizer.apply_chat_template(turns(question), TOOLS, add_generation_prompt=True, return_tensors="pt")
        text = tokenizer.decode(model.generate(**inputs, max_new_tokens=80)[0, inputs["input_ids"].shape[1] :])
        yield json.loads(re.search("<tool_call>(.*)</tool_call>", text)[1])


def save_base(folder, **config):
    """Its weights suit its width. With the smaller default, even a plain loop long ignores the question."""
    sizes = {"hidden_size": 64, "intermediate_size": 128, **config}
    return save_chat_model(folder, published_template("smollm2"), initializer_range=64**-0.5, **sizes)


def write_dialogues(path, pairs):
    return write_chats(path, [dialogue(*each) for each in pairs], tools=TOOLS)


def split_questions(num_unseen):
    """Return the colours by question, for training and for the test. The first six of the latter all differ."""
    colours = {f"{word} {thing}": colour for word in WORDS for thing, colour in COLOURS.items()}
    unseen = {question: colours.pop(question) for question in list(colours)[::7][:num_unseen]}
    return colours, unseen


class LongRowsRun(Run):
    """A row with tools does not fit the other journeys' sequences."""

    def plan_flags(self, epochs):
        return ["--epochs", epochs, "--learning-rate", 0.002]


def test_eight_learners_keep_the_tools_through_a_takeover(tmp_path):
    """The first learner's standby finishes the run, and the export comes from its folder."""
    data = Data("tools", "jsonl", write_dialogues, init_flags=("--chat-template", "chatml"))
    journey = Journey.named("takeover-llama_wide-default-full-messages-open-syncer_folder-8")
    journey = replace(journey, data=data)
    colours, unseen = split_questions(len(COLOURS))
    # With two heads, even plain averaged replicas often find the question too late.
    base = save_base(tmp_path / "base", num_attention_heads=8, num_key_value_heads=8)
    with LongRowsRun(tmp_path, journey, base) as run:
        run.init(list(colours.items()), epochs=45)
        run.open()
        run.train()
        run.command("export", run.syncer, "--to", "model")
        run.end()
        checks.replay_passes(run)
        checks.no_traceback(run)

    model = tmp_path / "model"
    for question, colour in unseen.items():
        call = call_of(colour)["tool_calls"][0]["function"]
        assert command("chat", model, typed=question) == f"<tool_call>{json.dumps(call)}</tool_call>\n"
    assert ".Tools" in (model / "Modelfile").read_text()
    rows = write_dialogues(tmp_path / "unseen.jsonl", unseen.items())
    calls = json.loads(command("evaluate", model, rows, "--json", "--max-tokens", 80))["calls"]
    assert (calls["right"], calls["scored"]) == (len(unseen), len(unseen))


def test_calls_are_scored_and_made(tmp_path, capsys):
    base = save_base(tmp_path / "base")
    colours, unseen = split_questions(10)
    unseen |= dict.fromkeys(list(unseen)[6:], "pink")  # no model can know these
    test = write_dialogues(tmp_path / "test.jsonl", unseen.items())
    cut = write_chats(tmp_path / "cut.jsonl", [dialogue(*each)[:2] for each in unseen.items()], tools=TOOLS)
    model = tmp_path / "model"
    with FinetuneRun(tmp_path, JOURNEY, base) as run:
        write_dialogues(tmp_path / "rows.jsonl", colours.items())
        plan = "--no-lora", "--epochs", 10, "--learning-rate", 0.005
        run.finetune("model", *plan, "--chat-template", "chatml", "--test-data", test)
        run.wait_ready(run.learners)
        run.allow(math.inf)
        run.expect_end(run.owner)
        said = " ".join(run.log(run.owner).split())
        gguf.export(run, run.folder, "--to", "converted")

    calls = list(plain_calls(model, unseen))
    expected = [{"name": "paint", "arguments": {"in": colour}} for colour in unseen.values()]
    right = sum(call == each for call, each in zip(calls, expected, strict=True))
    assert right == 6
    assert f"{right / 10:.0%} of 10 held-out tool calls have the right name and arguments" in said
    assert "of 20 held-out turns exactly right" in said
    assert "Keep this model" not in said
    assert "but trained on" not in said
    for path, turn_count in ((test, 20), (cut, 10)):
        scores = json.loads(command("evaluate", model, path, "--json", "--max-tokens", 80))
        assert (scores["rows"], scores["scored"]) == (10, turn_count)
        assert (scores["calls"]["right"], scores["calls"]["scored"]) == (right, 10)

    question = next(iter(unseen))
    assert command("chat", model, typed=question) == f"<tool_call>{json.dumps(calls[0])}</tool_call>\n"
    code = re.search(r"(?s)```python\n(.*?)```", (model / "README.md").read_text())[1]
    exec(code.replace('"."', repr(str(model))).replace('"Hi"', repr(question)), {})
    assert json.dumps(calls[0]) in capsys.readouterr().out
    assert "model.gguf" not in (model / "Modelfile").read_text()

    with ollama_server(tmp_path) as ollama:
        ollama.create("tuned", tmp_path / "converted")
        for question, call in zip(unseen, calls, strict=True):
            (made,) = ollama.chat("tuned", turns(question), TOOLS)["message"]["tool_calls"]
            assert (made["function"]["name"], made["function"]["arguments"]) == (call["name"], call["arguments"])
        for name in ("chatml", "plain", "qwen2_5", "qwen3", "llama3_1"):
            ollama_writes_the_trained_prompts(ollama, tmp_path, name)


def ollama_writes_the_trained_prompts(ollama, root, name):
    """Only the JSON of earlier calls, and of other tools, has Ollama's own spacing."""
    own = OWN_TEMPLATES / f"{name}.jinja"
    tokenizer = chat_tokenizer(own.read_text() if own.is_file() else published_template(name))
    folder = root / name
    tokenizer.save_pretrained(folder)
    prompting = Prompting(tools=json.dumps(TOOLS), system='Say "{{ ok }}".', calls_tools=True)
    (folder / "Modelfile").write_text(modelfile_text(folder, prompting))
    (folder / "geo_diloco.json").write_text(json.dumps(prompting.facts()))
    shutil.copy(root / "converted/model.gguf", folder)
    prepare_launch(folder)
    ollama.create(name, folder)

    def trained(messages):
        system = [] if messages[0]["role"] == "system" else turns(system=prompting.system)
        options = {"add_generation_prompt": True, "tokenize": False, "enable_thinking": False}
        text = tokenizer.apply_chat_template([*system, *messages], TOOLS, **options)
        return re.sub(r'\{"in": (".*?")\}', r'{"in":\1}', text)

    results = [{"role": "tool", "content": each} for each in ("ok", "dry")]
    chats = [turns("sky"), turns("sky", system="Paint."), dialogue("sky", "blue")[:3]]
    chats += [[*dialogue("sky", "blue"), *turns("coal")], [*turns("sky"), call_of("blue"), *turns("coal")]]
    chats += [[*turns("sky"), call_of("blue", "red"), *results]] * (name != "llama3_1")
    for messages in chats:
        assert ollama.prompt(name, messages, TOOLS) == trained(messages)
    assert ollama.prompt(name, turns("sky"), None) == trained(turns("sky"))
    other = ollama.prompt(name, turns("sky"), [{"type": "function", "function": {"name": "wash"}}])
    assert '"name":"wash"' in other and "paint" not in other
