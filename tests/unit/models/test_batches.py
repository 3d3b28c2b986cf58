"""Batches give the answers of `generate` for one prompt at a time."""

import random
from types import SimpleNamespace

import pytest
import torch

from geo_diloco.errors import ResourceError
from geo_diloco.models.batches import BatchGenerator
from geo_diloco.models.conversation import ChatModel
from geo_diloco.models.kernels import use_reference_kernels_on_cpu
from tests.support.families import FAMILIES, published_model
from tests.support.tiers import weekly

STOPS = list(range(2, 50))
LENGTH = 7
IN_CI = ("llama", "gemma4", "lfm2", "mamba2")


def chat_of(model, **settings):
    model = model.float().eval()
    for parameter in model.parameters():
        parameter.data *= 10 if parameter.ndim == 2 else 1  # or else it only repeats its last token
    use_reference_kernels_on_cpu(model)
    model.generation_config.update(eos_token_id=STOPS, **settings)
    return ChatModel(model, SimpleNamespace(decode=lambda tokens, **_: str(tokens)))


def prompts_of(lengths=(1, 5, 3, 3, 5, 2, 8, 3)):
    chance = random.Random(0)
    return {row: [*range(60, 70), *chance.choices(range(70, 200), k=length)] for row, length in enumerate(lengths)}


def one_by_one(chat, prompts):
    answers = {}
    for row, prompt in prompts.items():
        count = min(LENGTH, 128 - len(prompt))
        new = chat.model.generate(torch.tensor([prompt]), max_new_tokens=count)[0, len(prompt) :].tolist()
        answers[row] = (str([each for each in new if each not in STOPS]), new[-1] in STOPS)
    return answers


def in_batches(chat, prompts, memory_bytes=1 << 30):
    return dict(BatchGenerator(chat, LENGTH, memory_bytes).complete(prompts))


def watch_shapes(chat, rows_max=100):
    shapes = []

    def watch(module, inputs):
        shapes.append(inputs[0].shape)
        if len(inputs[0]) > rows_max:
            raise torch.OutOfMemoryError

    chat.model.get_input_embeddings().register_forward_pre_hook(watch)
    return shapes


@pytest.mark.parametrize("family", [*IN_CI, *weekly(*(each for each in FAMILIES if each not in IN_CI))])
def test_each_family_answers_as_it_does_alone(family):
    chat = chat_of(published_model(family))
    assert in_batches(chat, prompts_of()) == one_by_one(chat, prompts_of())


@pytest.mark.parametrize("settings", [{"repetition_penalty": 1.5}, {"min_new_tokens": 3}], ids=str)
def test_the_generation_config_and_the_context_length_apply_to_each_row(settings):
    chat = chat_of(published_model("llama"), **settings)
    prompts = prompts_of((1, 2, 2, 6, 100, 114))
    assert in_batches(chat, prompts) == one_by_one(chat, prompts)


def test_a_common_beginning_is_read_once_and_finished_rows_leave():
    chat = chat_of(published_model("llama"))
    shapes = watch_shapes(chat)
    in_batches(chat, prompts_of([3] * 20))
    assert shapes[1:3] == [(1, 10), (20, 3)]
    assert shapes[-1][0] < 20


def test_batches_stay_small_after_an_allocation_failure():
    chat = chat_of(published_model("llama"))
    prompts = prompts_of([3] * 8)
    shapes = watch_shapes(chat, rows_max=2)
    assert in_batches(chat, prompts) == one_by_one(chat, prompts)
    assert [rows for rows, _ in shapes if rows > 2] == [8, 4]
    shapes.clear()
    in_batches(chat, prompts, memory_bytes=0)
    assert {rows for rows, _ in shapes} == {1}
    watch_shapes(chat, rows_max=0)
    with pytest.raises(ResourceError, match="too little memory"):
        in_batches(chat, prompts)
