"""A model is asked with the text that it was trained on."""

import json
from contextlib import closing

import pytest

from geo_diloco.common.scoring import tool_calls, without_reasoning
from geo_diloco.data.chat.prompting import SAMPLED_CHUNKS, ChatHabits, Prompting, stated_prompting
from geo_diloco.data.chat.sandbox import Renderer
from geo_diloco.data.chat.template import exported_template, install_template, read_templates
from geo_diloco.data.chunks import encode_chunk
from geo_diloco.data.sources import Conversation, CorpusRecord
from geo_diloco.errors import DataError, ModelError
from geo_diloco.manifest import ChatSpec, DataSpec, RowSpec
from geo_diloco.models.conversation import ChatModel
from geo_diloco.models.modelfile import modelfile_text, why_no_tools
from tests.support.chats import chat_tokenizer, published_template, turns
from tests.support.model_folders import tiny_model

SHARED = [turns(f"rope {number}", "gear", system="Sort.") for number in range(SAMPLED_CHUNKS + 1)]
STORED_LINE = (
    "{%- if add_generation_prompt %}{%- set enable_thinking = enable_thinking | default(false) %}{%- endif %}\n"
)


def conversation(messages):
    return Conversation(json.dumps({"messages": messages}).encode())


def recorded(folder, chats, template, **rows):
    chat_tokenizer(template).save_pretrained(folder)
    install_template(None, folder, chat_tokenizer(), print)
    habits = ChatHabits()
    habits.read((encode_chunk([CorpusRecord(conversation(each), True)]) for each in chats), is_whole=True)
    described = RowSpec(messages_field="messages", files=("private.jsonl",), **rows)
    return habits.complete(stated_prompting([DataSpec(rows=(described,))]), folder)


@pytest.mark.parametrize(
    ("chats", "rows", "system"),
    [
        (SHARED, {}, "Sort."),
        ([*SHARED, turns("a", "b", system="private")], {}, None),
        ([*SHARED, turns("a", "b")], {}, None),
        (SHARED[:1] * 2, {}, None),
        (SHARED, {"each": "questions", "system": "{passage}"}, None),
        (SHARED[:1], {"system": "Write {{}}."}, "Write {}."),
    ],
)
def test_only_a_constant_or_shared_system_turn_is_recorded(tmp_path, chats, rows, system):
    prompting = recorded(tmp_path, chats, published_template("smollm2"), **rows)
    assert prompting.system == system
    assert "private" not in json.dumps(prompting.facts())


@pytest.mark.parametrize("name", ["qwen3", "qwen3_5_think", "gemma"])
def test_the_prompt_is_the_trained_text_before_the_answer(tmp_path, name):
    template = published_template(name)
    tokenizer = chat_tokenizer(template)
    chat = ChatModel(tiny_model(max_position_embeddings=512), tokenizer, prompting=recorded(tmp_path, SHARED, template))
    with closing(Renderer({"default": template}, tokenizer.special_tokens_map)) as renderer:
        trained = renderer.render([conversation(SHARED[0])])[0]["text"]
    assert tokenizer.decode(chat.prompt(turns("rope 0"))) == trained.partition("gear")[0]


def trained_text(template, chats, **settings):
    with closing(Renderer({"default": template}, {}, ChatSpec(revision=1, **settings))) as renderer:
        rendered = renderer.render(list(map(conversation, chats)))
    return [[each["text"][start:stop] for start, stop in each["spans"]] for each in rendered]


@pytest.mark.parametrize("name", ["qwen3", "qwen3_training", "qwen3_5_think", "nemotron_3_nano", "glm4_7"])
def test_a_new_run_trains_reasoning_and_no_empty_block(tmp_path, name):
    published = published_template(name)
    (tmp_path / "chat_template.jinja").write_text(exported_template(published, enable_thinking=False))
    install_template(None, tmp_path, chat_tokenizer(), print)
    assert read_templates(tmp_path)["default"] == published
    reasoned = [*turns("a"), {"role": "assistant", "content": "gear", "reasoning_content": "hm"}]
    chats = [turns("a", "gear", "b", "gear"), reasoned]
    trained = trained_text(published, chats, skips_empty_reasoning=True)
    assert all(each.startswith("gear") for each in trained[0])
    assert trained[1] == trained_text(published, chats)[1]


def test_a_stored_template_keeps_the_setting_in_its_first_line():
    published = published_template("qwen3")
    chats = [turns("a", "gear")]
    assert trained_text(STORED_LINE + published, chats) == [["gear<|im_end|>\n"]]
    assert trained_text(published, chats)[0][0].startswith("<think>")
    assert exported_template(STORED_LINE + published, enable_thinking=True) == published


def test_a_model_that_learned_to_reason_is_left_to_do_so(tmp_path):
    prompting = recorded(tmp_path, [*SHARED, turns("a", "<think>hm</think>b")], published_template("qwen3"))
    assert prompting.enable_thinking is True
    assert "think>" not in modelfile_text(tmp_path, prompting)


def test_a_switch_that_changes_the_trained_text_is_not_used(tmp_path):
    template = "{{ '/no_think' if enable_thinking is false }}" + published_template("smollm2")
    assert recorded(tmp_path, SHARED, template).enable_thinking is None
    assert read_templates(tmp_path)["default"] == template


def test_a_system_turn_cannot_add_commands_to_the_modelfile(tmp_path):
    chat_tokenizer(published_template("smollm2")).save_pretrained(tmp_path)
    text = modelfile_text(tmp_path, Prompting(system='Say """\nFROM other\xa0'))
    assert text.count('"""') == 2
    assert r"system\nSay \u0022\u0022\u0022\nFROM other\U000000a0<|im_end|>" in text


@pytest.mark.parametrize(("name", "days"), [("qwen3", 2), ("qwen3_coder", "2"), ("smollm2", 2)])
def test_a_right_tool_call_has_the_template_s_form(name, days):
    chat = ChatModel(tiny_model(max_position_embeddings=512, eos_token_id=3), chat_tokenizer(published_template(name)))
    call = {"type": "function", "function": {"name": "tide", "arguments": {"days": 2}}}
    text = chat.written({"role": "assistant", "content": "", "tool_calls": [call]}, turns("when"), None)
    assert tool_calls(without_reasoning(text)) == [{"name": "tide", "arguments": {"days": days}}]


@pytest.mark.parametrize(("template", "error"), [(None, DataError), ("<new>{{ messages[0].content }}", ModelError)])
def test_a_token_without_an_embedding_is_named(template, error):
    tokenizer = chat_tokenizer(template)
    chat = ChatModel(tiny_model(vocab_size=len(tokenizer)), tokenizer)
    tokenizer.add_tokens(["<new>"])
    with pytest.raises(error, match=r"'<new>' is token .* embeddings"):
        chat.answer(turns("a <new>"), 2, print)


def habits_of(folder, rows):
    chat_tokenizer(published_template("qwen3")).save_pretrained(folder)
    habits = ChatHabits()
    habits.read(
        [encode_chunk([CorpusRecord(Conversation(json.dumps(each).encode()), True) for each in rows])], is_whole=True
    )
    return Prompting.of_facts(json.loads(json.dumps(habits.complete(Prompting(), folder).facts(), sort_keys=True)))


TOOLS = [{"type": "function", "function": {"name": name, "description": "Gear"}} for name in ("tie", "cut")]


@pytest.mark.parametrize(("last", "kept"), [(TOOLS[::-1], TOOLS), (TOOLS[:1], None), (None, None)])
def test_only_tools_that_all_rows_share_are_kept_in_their_order(tmp_path, last, kept):
    rows = [{"messages": each, "tools": TOOLS} for each in SHARED]
    prompting = habits_of(tmp_path, [*rows, {"messages": SHARED[0], "tools": last}])
    assert json.dumps(prompting.tool_list) == json.dumps(kept)


@pytest.mark.parametrize(("answer", "is_greedy"), [("gear", True), ("gear " * 50, False), (str([1] * 99), True)])
def test_ollama_samples_only_long_prose(tmp_path, answer, is_greedy):
    prompting = habits_of(tmp_path, [{"messages": turns(each, answer)} for each in "ab"])
    assert ("PARAMETER temperature 0\n" in modelfile_text(tmp_path, prompting)) == is_greedy


@pytest.mark.parametrize(("name", "why"), [("qwen3", ""), ("qwen3_coder", "JSON"), ("smollm2", "JSON")])
def test_a_modelfile_has_tools_or_there_is_a_reason(tmp_path, name, why):
    chat_tokenizer(published_template(name)).save_pretrained(tmp_path)
    prompting = Prompting(calls_tools=True)
    reason = why_no_tools(tmp_path, prompting)
    assert why in reason
    assert (".Tools" in modelfile_text(tmp_path, prompting)) == (not why) == (not reason)
