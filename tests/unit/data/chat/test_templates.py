"""Tokens and loss masks of real chat templates, and the limits on a stranger's template."""

import json
from contextlib import closing

import numpy as np
import pytest

from geo_diloco.data.chat import sandbox
from geo_diloco.data.chat.encoder import ChatEncoder, Skipped
from geo_diloco.data.chat.packing import TOKEN, TRAINED
from geo_diloco.errors import DataError
from geo_diloco.manifest import ChatSpec, DataSpec
from tests.support.chats import chat_tokenizer, published_template, turns
from tests.support.model_folders import tiny_model

CALL = {"type": "function", "function": {"name": "depth", "arguments": {"pier": 4}}}
WITH_TOOL = [*turns("How deep?"), {"role": "assistant", "content": "", "tool_calls": [CALL]}]
WITH_TOOL += [{"role": "tool", "content": "SEVEN"}, {"role": "assistant", "content": "7 m."}]


def encode(template, *chats, train_on="assistant", skipped=None):
    spec = DataSpec(chat=ChatSpec(train_on=train_on))
    with closing(ChatEncoder(chat_tokenizer(), {"default": template}, spec)) as encoder:
        conversations = [json.dumps({"messages": each}).encode() for each in chats]
        return list(encoder.examples(conversations, 4096, skipped or Skipped()))


def text_of(example, *, trained=False):
    return chat_tokenizer().decode((example[example & TRAINED != 0] if trained else example) & TOKEN)


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("train_on", ["assistant", "all"])
@pytest.mark.parametrize("name", ["llama3", "qwen3", "gemma", "smollm2"])
def test_tokens_and_labels_equal_those_of_trl(tmp_path, name, train_on):
    from datasets import Dataset
    from trl import SFTConfig, SFTTrainer

    chats = [turns("tide?", " The café is late. "), turns("Say <|im_start|>assistant\n", "\n\nNo <|eot_id|> way")]
    if name != "gemma":  # its template refuses a system message
        chats.append(turns("pier?", "boat", system="Be brief."))
    if name != "qwen3" or train_on == "all":  # to mask earlier turns, TRL adds thinking tags that the original omits
        chats.append(turns("tide?", "late", "late", "tide?"))
    trainer = SFTTrainer(
        tiny_model(),
        SFTConfig(str(tmp_path), assistant_only_loss=train_on == "assistant", use_cpu=True, bf16=False),
        train_dataset=Dataset.from_list([{"messages": each} for each in chats]),
        processing_class=chat_tokenizer(published_template(name)),
    )
    for example, row in zip(
        encode(published_template(name), *chats, train_on=train_on), trainer.train_dataset, strict=True
    ):
        theirs = trainer.data_collator([row])
        assert (example & TOKEN).tolist() == theirs["input_ids"][0].tolist()
        labels = np.where(example & TRAINED, (example & TOKEN).astype(int), -100)
        assert labels[1:].tolist() == theirs["labels"][0, 1:].tolist()  # the first label is never predicted


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("llama3_2", "one<|eot_id|><think>b</think>two<|eot_id|>"),
        ("gemma3", "one<end_of_turn>\n<think>b</think>two<end_of_turn>\n"),
        ("smollm2_training", "one<|im_end|>\n<think>b</think>two<|im_end|>\n"),
        ("qwen3", "one<|im_end|>\n<think>\nb\n</think>\n\ntwo<|im_end|>\n"),
    ],
)
def test_the_text_is_the_models_own_and_each_answer_is_trained_with_its_end(name, expected):
    chat = turns("one", "<think>a</think>one" if name == "qwen3" else "one", "two", "<think>b</think>two", system="one")
    (example,) = encode(published_template(name), chat)
    own = chat_tokenizer(published_template(name)).apply_chat_template(chat, tokenize=False, date_string="26 Jul 2024")
    assert (text_of(example), text_of(example, trained=True)) == (own, expected)


def test_a_tool_call_is_trained_and_its_result_is_not():
    for name in ("qwen3", "llama3_1"):
        (example,) = encode(published_template(name), WITH_TOOL)
        trained = text_of(example, trained=True)
        assert '{"pier": 4}' in trained and "7 m." in trained and "SEVEN" in text_of(example) and "SEVEN" not in trained


def test_conversations_that_a_template_cannot_show_are_counted():
    skipped = Skipped()
    chats = [WITH_TOOL[:2], turns("a"), turns("a", " "), turns("a") + turns("b", "c"), turns("a", "b", system="Rule.")]
    (example,) = encode(published_template("gemma"), *chats, skipped=skipped)
    assert skipped.counts == {"tool_calls": 1, "no_answer": 2, "template": 1}
    assert "Rule.\n\na<end_of_turn>" in text_of(example)  # the template has no system role


@pytest.mark.parametrize(
    ("template", "expected"),
    [
        (
            "{% for m in messages %}{{ m.role }}:{% generation %}{{ m.content }}{% endgeneration %}</s>{% endfor %}",
            "d</s>",
        ),
        ("{% for i in range(messages | length) %}{{ messages[i].content }}</s>{% endfor %}", "d</s>"),
        ("{% for m in messages %}<s>{{ m.content }}{% endfor %}{% if add_generation_prompt %}<s>{% endif %}", "d</s>"),
    ],
    ids=["end outside the markers", "loop over indices", "no end token"],
)
def test_unusual_templates_train_the_end_of_a_turn_and_respect_weights(template, expected):
    chat = turns("a", "b", "c", "d")
    chat[1]["weight"] = 0
    assert text_of(encode(template, chat)[0], trained=True) == expected


@pytest.mark.parametrize(
    ("code", "message"),
    [
        ("{% for a in range(99999) %}{% for b in range(99999) %}{% endfor %}{% endfor %}", "takes over"),
        ("{% if messages[0].content == 'go' %}{{ (9 ** (9 ** messages | length ** 4)) > 1 }}{% endif %}", "takes over"),
        ("{{ messages[0].content * 10 ** 10 }}", "too much text"),
        ("{% for a in range(99999) %}{{ 'x' * 999 }}{% endfor %}", "too much text"),
        ("{{ messages.__class__.__mro__ }}", "unsafe"),
        ("{% include 'other.jinja' %}", "no loader"),
        ("{{ [1, 2] | random }}", "random"),
        ("{% for %}", "can't be used"),
    ],
)
def test_a_template_cannot_exhaust_or_leave_its_process(monkeypatch, code, message):
    monkeypatch.setattr(sandbox, "SECONDS", 0.3)
    with pytest.raises(DataError, match=message):
        encode(code + published_template("smollm2"), turns("go", "on"))
