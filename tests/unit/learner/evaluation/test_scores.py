"""A run's bits per byte follow from its held-out loss."""

import math

import pytest
import torch

from geo_diloco.data.chat.batch import as_batch
from geo_diloco.learner.evaluation.heldout import Evaluator
from geo_diloco.learner.evaluation.scores import RunScorer
from geo_diloco.manifest import ChatSpec, DataSpec, ModelSpec, RunManifest, SourceSpec
from tests.support.model_folders import LLAMA, tiny_tokenizer


def bits(data, batches, assets, vocabulary=600):
    manifest = RunManifest(model=ModelSpec(config=LLAMA | {"vocab_size": vocabulary}), data=data)
    scorer = RunScorer(manifest, assets, Evaluator(manifest, batches=lambda: batches))
    return scorer.bits_per_byte(math.log(2)).get("bits_per_byte")


def test_only_text_with_known_bytes_has_them(tmp_path):
    batches = [torch.arange(64).view(4, 16)]
    assert bits(DataSpec(), batches, tmp_path, vocabulary=256) == pytest.approx(1)
    assert bits(DataSpec(), batches, tmp_path) is None
    assert bits(DataSpec(tokenizer="own", chat=ChatSpec()), batches, tmp_path) is None


def test_sources_count_by_their_weights_and_end_tokens_have_no_bytes(tmp_path):
    tokenizer = tiny_tokenizer()
    tokenizer.save_pretrained(tmp_path / "tokenizer")
    (word,), (letter,), end = tokenizer.encode(" tide"), tokenizer.encode("x"), tokenizer.eos_token_id
    words, letters = torch.full((2, 5), word), torch.full((6, 5), letter)
    mix = tuple(SourceSpec(source=name, weight=weight) for name, weight in (("a", 3.0), ("b", 1.0), ("c", 1.0)))
    found = bits(DataSpec(tokenizer="own", mix=mix), [words, letters, letters[:0]], tmp_path)
    assert found == pytest.approx(4 / (3 * len(" tide") + 1))

    masked = DataSpec(tokenizer="own", mask_documents=True, end_token=end)
    batch = as_batch(torch.tensor([[letter, word, end, word, letter]]), masked)  # first tokens are not predicted
    assert bits(masked, [batch], tmp_path) == pytest.approx(3 / len(" tidex"))
