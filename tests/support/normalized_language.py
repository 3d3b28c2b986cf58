"""A tiny language model with every kind of buffer."""

import torch
from torch import nn

import geo_diloco
from tests.support.tiny_language import TinyLanguage

CHANGING = ("average", "norm.num_batches_tracked", "norm.running_mean", "norm.running_var")


class TokenNorm(nn.BatchNorm1d):
    def forward(self, hidden):
        return super().forward(hidden.transpose(1, 2)).transpose(1, 2)


class NormalizedLanguage(TinyLanguage):
    def __init__(self):
        super().__init__(width=2)
        self.norm = TokenNorm(4)
        self.register_buffer("average", torch.tensor([5.0, 7.0]))
        self.register_buffer("mask", torch.ones(3, 3).tril())
        self.register_buffer("cache", torch.zeros(2), persistent=False)

    def forward(self, input_ids, labels):
        if self.training:
            self.average = 0.9 * self.average + 0.1 * input_ids.float().mean().to(self.average.dtype)
            self.cache += 1
        return super().forward(input_ids, labels)


@geo_diloco.model_factory
def normalized_language():
    return NormalizedLanguage()
