"""Random examples with masks, and the loss and gradients that they give when run one at a time."""

import numpy as np
import torch

from geo_diloco.data.chat.batch import MaskedBatch
from geo_diloco.data.chat.packing import START, TOKEN, TRAINED, pack


def _example(chance):
    example = chance.integers(3, 250, chance.integers(3, 22)).astype(np.uint32)
    example[chance.integers(1, len(example)) :] |= TRAINED
    example[0] |= START
    return example


_CHANCE = np.random.default_rng(0)
EXAMPLES = [_example(_CHANCE) for _ in range(12)]


def packed(examples, together=True, length=32):
    return MaskedBatch(torch.from_numpy(pack(examples, length, pad=1, together=together).astype(np.int64)), together)


def alone(model, examples):
    total = count = 0
    for example in examples:
        tokens, is_label = torch.tensor((example & TOKEN).tolist()), torch.tensor(example[1:] & TRAINED != 0)
        logits = model(input_ids=tokens[None]).logits[0, :-1]
        total += torch.nn.functional.cross_entropy(logits[is_label], tokens[1:][is_label], reduction="sum")
        count += int(is_label.sum())
    parameters = [each for each in model.parameters() if each.requires_grad]
    return float(total.detach()) / count, torch.autograd.grad(total / count, parameters)


def assert_gradients(model, expected):
    for parameter, gradient in zip((each for each in model.parameters() if each.requires_grad), expected, strict=True):
        whole = getattr(parameter.grad, "full_tensor", parameter.grad.clone)()
        torch.testing.assert_close(whole, gradient, rtol=0, atol=1e-5)
