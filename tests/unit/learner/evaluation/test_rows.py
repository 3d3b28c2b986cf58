"""The pass that measures the loss counts the same answers as greedy decoding gets right."""

import json
from contextlib import closing

import numpy as np
import pytest
import torch

from geo_diloco.data.chat.batch import MaskedBatch
from geo_diloco.data.chat.encoder import ChatEncoder, Skipped, cut
from geo_diloco.data.chat.packing import TRAINED
from geo_diloco.learner.evaluation.heldout import Evaluator
from geo_diloco.learner.evaluation.rows import AnswerSplitter, HeldoutRows
from geo_diloco.manifest import ChatSpec, DataSpec, RunManifest
from geo_diloco.models.loss import next_token_loss
from geo_diloco.planning.plan import plan_run
from geo_diloco.planning.request import RunRequest
from tests.support.chats import chat_tokenizer, published_template, save_chat_model, tiny_model, turns, write_chats

LENGTH = 256


def rows_of(chats, family="qwen3"):
    spec = DataSpec(sequence_length=LENGTH, chat=ChatSpec(packing=True))
    with closing(ChatEncoder(chat_tokenizer(), {"default": published_template(family)}, spec)) as encoder:
        examples = encoder.examples([json.dumps({"messages": each}).encode() for each in chats], LENGTH, Skipped())
        batch = MaskedBatch(torch.from_numpy(encoder.pack(cut(examples, LENGTH)).astype(np.int64)), is_packed=True)
        return HeldoutRows(AnswerSplitter(encoder, LENGTH), [batch])


@pytest.mark.parametrize("vocabulary", [600, 1100], ids=["whole logits", "sliced"])
def test_only_a_whole_answer_with_its_end_is_right(vocabulary):
    taught = [turns("the", "red blue"), turns("boat", "red blue", "tide", "green")]
    torch.manual_seed(0)
    model = tiny_model(vocab_size=vocabulary, max_position_embeddings=LENGTH, use_cache=False)
    optimizer = torch.optim.Adam(model.parameters(), 0.01)
    (batch,) = rows_of(taught).batches
    for _ in range(150):
        next_token_loss(model, batch, {}).backward()
        optimizer.step()
        optimizer.zero_grad()
    others = [turns("the", answer) for answer in ("red", "red blue green", "blue blue", "red " * LENGTH)]
    rows = rows_of([*others, *taught])
    evaluator = Evaluator(RunManifest(), batches=lambda: rows.batches)
    evaluator.measure(model)
    assert rows.score(evaluator.hits(), 7) == {"commit": 7, "right": 3, "rows": 6}


@pytest.mark.parametrize("closing", ["red", "red " * 40])
def test_a_call_counts_although_an_answer_follows_it(closing):
    call = {"role": "assistant", "content": "", "tool_calls": [{"function": {"name": "tide", "arguments": {}}}]}
    found = rows_of([[*turns("the"), call, {"role": "tool", "content": "ok"}, *turns("", closing)[1:]]])
    hits = np.ones(int((found.batches[0].rows & TRAINED != 0).sum()), bool)
    assert found.score(hits, 1) == {"commit": 1, "right": 2, "rows": 2, "calls": 1, "right_calls": 1}
    hits[3] = False
    assert found.score(hits, 1) == {"commit": 1, "right": 1, "rows": 2, "calls": 1, "right_calls": 0}


@pytest.mark.parametrize("family", ["qwen3", "smollm2"])
def test_prompts_and_answers_are_shown_without_markup(family):
    chats = [turns("one", "red", system="Name it."), turns("one", "red", "two\n\nlines", "blue")]
    shown = rows_of(chats, family).description(0.0)
    assert dict(zip(shown["prompts"], shown["expected"], strict=True)) == {"one": "red", "two\n\nlines": "blue"}


@pytest.mark.parametrize(
    ("answer", "is_scored", "is_narrow", "form"),
    [
        ("card_lost", True, True, "text"),
        ("the tide is not red", True, True, "text"),
        ("The tide is not red.", True, False, "text"),
        ("red " * 40, False, False, "text"),
        (json.dumps({"colours": ["red"] * 12}), True, True, "json"),
        ('<tool_call>{"name": "land", "arguments": {}}</tool_call>', True, True, "tool_call"),
    ],
)
def test_the_answers_tell_the_kind_of_task(answer, is_scored, is_narrow, form):
    rows = rows_of([turns("the", answer)])
    assert (bool(rows.scored), rows.description(1.0)["is_narrow"], rows.form) == (is_scored, is_narrow, form)


def test_short_answers_get_more_held_out_rows_and_the_rate_follows_the_rank(tmp_path):
    model = str(save_chat_model(tmp_path / "model", published_template("qwen3")))

    def recipe(answer, rank):
        data = write_chats(tmp_path / "rows.jsonl", [turns(f"the {number}", answer) for number in range(600)])
        plan = plan_run(RunRequest(model=model, data=[str(data)], lora_rank=rank, epochs=0.5))
        return plan.as_written(), plan.recipe.parameters

    short, parameters = recipe("red", 16)
    long, more_parameters = recipe("red " * 40, 64)
    assert (short.data.heldout_share, long.data.heldout_share) == (0.1, 0.05)
    assert more_parameters > 3 * parameters
    assert long.model.lora.alpha == 4 * short.model.lora.alpha
    assert long.inner.learning_rate == short.inner.learning_rate / 2
