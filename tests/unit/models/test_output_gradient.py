"""In bfloat16, one product gives the gradient of the output layer, however many slices the logits have."""

import pytest
import torch
from torch.utils._python_dispatch import TorchDispatchMode

from geo_diloco.learner.loop.builtin import accumulate_gradients, enable_activation_checkpointing
from geo_diloco.models import loss
from tests.support.model_folders import tiny_model

VOCABULARY = 1100
BATCH = torch.randint(VOCABULARY, (4, 16), generator=torch.Generator().manual_seed(0))


class Products(TorchDispatchMode):
    """Counts the matrix products that have a row for each token of the vocabulary."""

    count = 0

    def __torch_dispatch__(self, function, types, args=(), kwargs=None):
        result = function(*args, **(kwargs or {}))
        self.count += function is torch.ops.aten.mm.default and len(result) == VOCABULARY
        return result


def gradients(model):
    model.zero_grad()
    with Products() as products:
        accumulate_gradients(model, BATCH, micro_batch=0, dtype=torch.bfloat16, should_stop=bool)
    return [each.grad for each in model.parameters()], products.count


@pytest.mark.parametrize("is_tied", [False, True])
def test_one_product_equals_the_sum_over_the_slices(monkeypatch, is_tied):
    monkeypatch.setattr(loss, "slice_length", lambda *_, **__: 7)
    model = tiny_model(vocab_size=VOCABULARY, tie_word_embeddings=is_tied).train()
    at_once, count = gradients(model)
    assert count == 1
    enable_activation_checkpointing(model)
    summed, count = gradients(model)
    assert count == 9
    for ours, theirs in zip(at_once, summed, strict=True):
        assert (ours - theirs).norm() <= 2**-7 * theirs.norm()
