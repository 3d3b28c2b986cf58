"""A packed batch behaves like its examples alone."""

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from geo_diloco.data.chat.batch import loss_weight
from geo_diloco.data.chat.packing import START, TRAINED, plan_rows, split_examples
from geo_diloco.data.chat.sizing import choose_length
from geo_diloco.errors import UserError
from geo_diloco.learner.evaluation import heldout as evaluate
from geo_diloco.learner.integrations.dataset import PeerDataset
from geo_diloco.learner.loop.builtin import accumulate_gradients
from geo_diloco.manifest import ChatSpec, LoraSpec, ModelSpec
from geo_diloco.models.builder import build_model
from geo_diloco.models.isolation import isolates, may_isolate
from geo_diloco.models.lora import add_adapters
from tests.support.chats import chat_tokenizer
from tests.support.model_folders import LLAMA, tiny_model
from tests.support.packed_batches import EXAMPLES, alone, assert_gradients, packed


@given(st.lists(st.integers(1, 40), max_size=200))
def test_each_example_is_placed_once_and_no_row_overflows(lengths):
    rows = plan_rows(lengths, 40)
    assert sorted(index for row in rows for index in row) == list(range(len(lengths)))
    assert all(sum(lengths[index] for index in row) <= 40 for row in rows)


@pytest.mark.parametrize(("mean", "spread"), [(30, 0.0), (90, 0.02), (150, 0.1), (60, 0.5), (200, 1.0), (600, 0.3)])
def test_the_chosen_length_leaves_little_padding(mean, spread):
    lengths = (mean * np.random.default_rng(0).lognormal(0, spread, 2000)).astype(int).clip(2).tolist()
    length = choose_length(lengths, least=256, most=4096, packing=True)
    kept = [min(each, length) for each in lengths]
    assert sum(kept) >= 0.96 * length * len(plan_rows(kept, length))
    assert sum(each > length for each in lengths) <= 20


@pytest.mark.parametrize("together", [True, False])
@pytest.mark.parametrize("micro_batch", [0, 1, 2, 3])
def test_loss_and_gradient_equal_those_of_the_examples_alone(together, micro_batch):
    model = tiny_model(initializer_range=0.3)
    loss, gradients = alone(model, EXAMPLES)
    options = {"micro_batch": micro_batch, "dtype": torch.float32, "should_stop": lambda: False}
    assert float(accumulate_gradients(model, packed(EXAMPLES, together), **options)) == pytest.approx(loss, abs=1e-5)
    assert_gradients(model, gradients)


@pytest.mark.parametrize("micro_batch", [0, 1])
def test_the_sliced_loss_of_packed_examples_is_that_of_each_alone(monkeypatch, micro_batch):
    model = tiny_model(initializer_range=0.3)
    loss, gradients = alone(model, EXAMPLES)
    monkeypatch.setattr("geo_diloco.models.loss.VOCABULARY_MIN", 1)
    options = {"micro_batch": micro_batch, "dtype": torch.float32, "should_stop": lambda: False}
    assert accumulate_gradients(model, packed(EXAMPLES), **options).item() == pytest.approx(loss, abs=1e-5)
    assert_gradients(model, gradients)


@pytest.mark.parametrize("sliced_from", [1, 1 << 22])
def test_the_heldout_loss_is_weighted_by_labels(monkeypatch, sliced_from):
    monkeypatch.setattr("geo_diloco.models.loss.VOCABULARY_MIN", sliced_from)
    model, batch = add_adapters(tiny_model(initializer_range=0.3), LoraSpec(rank=2)), packed(EXAMPLES)
    assert evaluate.heldout_loss(model, [batch[:1], batch[1:]]) == pytest.approx(alone(model, EXAMPLES)[0], abs=1e-5)


def test_an_audit_reads_the_answers_after_long_prompts():
    example = np.array([5 | START, *[6] * 400, *[7 | TRAINED] * 30], np.uint32)
    batch = evaluate.audit_batch([packed([example] * 20, length=900)])
    assert batch.shape == (7, 128) and loss_weight(batch) == 7 * 30
    assert len(split_examples(batch.rows[0].numpy().astype(np.uint32))) == 1


FAMILIES = {
    **dict.fromkeys(("llama", "qwen3", "gemma2", "gpt_neox", "gpt2", "opt"), True),
    **dict.fromkeys(("mamba", "bloom", "lfm2"), False),
}


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("family", FAMILIES)
def test_models_that_mix_up_packed_examples_are_recognised(family):
    config = LLAMA | {"model_type": family, "head_dim": 8, "num_hidden_layers": 2, "initializer_range": 0.1}
    config |= {"layer_types": ["conv", "full_attention"]} if family == "lfm2" else {}
    model = build_model(ModelSpec(config=config))
    assert (may_isolate(model), isolates(model)) == (FAMILIES[family],) * 2


def test_a_collator_that_would_join_packed_examples_is_refused():
    from transformers import DataCollatorForLanguageModeling, DataCollatorWithPadding, default_data_collator

    dataset, tokenizer = PeerDataset(None, chat=ChatSpec(packing=True)), chat_tokenizer()
    tokenizer.pad_token = "</s>"
    dataset.check_collator(default_data_collator)
    for collator in (DataCollatorWithPadding(tokenizer), DataCollatorForLanguageModeling(tokenizer, mlm=False)):
        with pytest.raises(UserError, match="default_data_collator"):
            dataset.check_collator(collator)
