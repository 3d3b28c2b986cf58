"""The same Llama and optimizer in plain torch, tuned: the limit for our speed, and the baseline for our loss.

The layers, the loss and the optimizer are compiled. Muon takes equal matrices together, and a CUDA graph holds the
whole step. It uses nothing of geo_diloco.
"""

from __future__ import annotations

import json
import math
from collections.abc import Callable
from pathlib import Path

import torch
from torch import Tensor
from torch.nn import functional

Weights = dict[str, Tensor]
MATRICES = ("q", "k", "v", "o", "gate", "up", "down")


class TunedLoop:
    """Copy rows into `batch` and settings into `knobs`, and call `replay` to take a step."""

    def __init__(self, model: str, rows: int, length: int, passes: int, device: str) -> None:
        torch.set_default_device(device)
        torch._dynamo.config.recompile_limit = 32
        config = json.loads(Path("models", model, "config.json").read_text())
        width, layers = config["hidden_size"], config["num_hidden_layers"]
        inner = config["intermediate_size"]
        head = width // config["num_attention_heads"]
        grouped = head * config["num_key_value_heads"]
        sizes = [(width, width), (grouped, width), (grouped, width), (width, width)]
        sizes += [(inner, width), (inner, width), (width, inner)]
        self.shapes = {name: (layers, *size) for name, size in zip(MATRICES, sizes, strict=True)}
        self.shapes |= {"embedding": (config["vocab_size"], width), "norms": (2 * layers + 1, width)}
        self.flat = torch.zeros(sum(map(math.prod, self.shapes.values())))
        self.weights = self.views(self.flat)
        self.state = [torch.zeros_like(self.flat), *(torch.zeros(self.shapes[n]) for n in ("embedding", "norms"))]
        self.batch = torch.randint(8192, (rows, length))
        self.knobs = torch.tensor([0.0, 0.0, 0.9, 1.0])
        """The learning rate, the weight decay, the momentum and the number of the step."""
        self._passes = passes
        self._half = torch.float32 if device == "cpu" else torch.bfloat16
        angles = torch.arange(length)[:, None, None] * 10000 ** (-torch.arange(head // 2) / (head // 2))
        self._rotation = angles.cos(), angles.sin()
        self._layer, self._head, self._muon, self._adamw = (
            torch.compile(each, dynamic=False, disable=device == "cpu") for each in (_layer, _head, _muon, _adamw)
        )
        self.reset(0)
        self.replay = self._step if device == "cpu" else _recorded(self._step)

    def views(self, flat: Tensor) -> Weights:
        parts = flat.split([math.prod(shape) for shape in self.shapes.values()])
        return {name: part.view(shape) for (name, shape), part in zip(self.shapes.items(), parts, strict=True)}

    def reset(self, seed: int) -> None:
        torch.manual_seed(seed)
        self.flat.normal_(0, 0.02)
        self.weights["norms"].fill_(1)
        torch._foreach_zero_(self.state)

    def mean_loss(self, rows: Tensor) -> float:
        copies = self._copies()
        return float(torch.stack([self._loss(copies, part).detach() for part in rows.split(len(self.batch))]).mean())

    def _copies(self) -> Weights:
        halves = {name: each if name == "norms" else each.to(self._half) for name, each in self.weights.items()}
        return {name: each.detach().requires_grad_() for name, each in halves.items()}

    def _loss(self, weights: Weights, tokens: Tensor) -> Tensor:
        states = functional.embedding(tokens, weights["embedding"])
        norms = weights["norms"].unbind()
        for index, matrices in enumerate(zip(*(weights[name].unbind() for name in MATRICES), strict=True)):
            states = self._layer(states, matrices, norms[2 * index : 2 * index + 2], self._rotation)
        return self._head(states, norms[-1], weights["embedding"], tokens)

    def _step(self) -> None:
        copies = self._copies()
        total: list[Tensor] = []
        for part in self.batch.chunk(self._passes):
            found = torch.autograd.grad(self._loss(copies, part) / self._passes, list(copies.values()))
            total = [a.float().add_(b) for a, b in zip(total, found, strict=True)] if total else list(found)
        norm = torch.stack([torch.linalg.vector_norm(each, dtype=torch.float32) for each in total]).norm()
        clip = (1 / norm).clamp_max(1)
        first = self.views(self.state[0])
        second = dict(zip(("embedding", "norms"), self.state[1:], strict=True))
        for name, gradient in zip(copies, total, strict=True):
            if name in MATRICES:
                self._muon(self.weights[name], first[name], gradient, clip, self.knobs)
            else:
                self._adamw(self.weights[name], first[name], second[name], gradient, clip, self.knobs, name != "norms")


def _recorded(step: Callable[[], None]) -> Callable[[], None]:
    torch.cuda.synchronize()
    with torch.cuda.stream(torch.cuda.Stream()):
        step()
        step()
    torch.cuda.synchronize()
    graph = torch.cuda.CUDAGraph()
    with torch.cuda.graph(graph):
        step()
    return graph.replay


def _norm(states: Tensor, scale: Tensor) -> Tensor:
    return (functional.rms_norm(states.float(), scale.shape, eps=1e-6) * scale).to(states.dtype)


def _layer(
    states: Tensor, matrices: tuple[Tensor, ...], norms: tuple[Tensor, ...], rotation: tuple[Tensor, Tensor]
) -> Tensor:
    q, k, v, o, gate, up, down = matrices
    cos, sin = rotation

    def heads(joined: Tensor) -> Tensor:
        return joined.unflatten(2, (-1, 2 * cos.shape[-1]))

    def rotated(joined: Tensor) -> Tensor:
        a, b = heads(joined).chunk(2, -1)
        return torch.cat([a * cos - b * sin, b * cos + a * sin], -1).to(joined.dtype).transpose(1, 2)

    projected = functional.linear(_norm(states, norms[0]), torch.cat([q, k, v]))
    queries, keys, values = projected.split_with_sizes([len(q), len(k), len(v)], -1)
    inputs = rotated(queries), rotated(keys), heads(values).transpose(1, 2)
    mixed = functional.scaled_dot_product_attention(*inputs, is_causal=True, enable_gqa=True)
    states = states + functional.linear(mixed.transpose(1, 2).flatten(2), o)
    gates, values = functional.linear(_norm(states, norms[1]), torch.cat([gate, up])).chunk(2, -1)
    return states + functional.linear(functional.silu(gates) * values, down)


def _head(states: Tensor, scale: Tensor, embedding: Tensor, tokens: Tensor) -> Tensor:
    targets = functional.pad(tokens[:, 1:], (0, 1), value=-100)
    logits = functional.linear(_norm(states, scale), embedding)
    return functional.cross_entropy(logits.flatten(0, 1).float(), targets.flatten())


def orthogonal(stack: Tensor) -> Tensor:
    stack = stack / stack.norm(dim=(1, 2), keepdim=True).clamp_min(1e-7)
    stack = stack if stack.is_cpu else stack.bfloat16()
    is_tall = stack.shape[1] > stack.shape[2]
    stack = stack.mT if is_tall else stack
    for _ in range(5):
        gram = stack @ stack.mT
        stack = stack.baddbmm(gram.baddbmm(gram, gram, beta=-4.775, alpha=2.0315), stack, beta=3.4445)
    return stack.mT if is_tall else stack


def _muon(weight: Tensor, mean: Tensor, gradient: Tensor, clip: Tensor, knobs: Tensor) -> None:
    rate, decay, beta, _ = knobs.unbind()
    gradient = gradient.float() * clip
    mean.copy_(mean * beta + gradient * (1 - beta))
    update = orthogonal(gradient + (mean - gradient) * beta)
    weight.copy_(weight * (1 - rate * decay) - update * (rate * 0.2 * math.sqrt(max(weight.shape[1:]))))


def _adamw(
    weight: Tensor, mean: Tensor, square: Tensor, gradient: Tensor, clip: Tensor, knobs: Tensor, decays: bool
) -> None:
    rate, decay, beta, step = knobs.unbind()
    gradient = gradient.float() * clip
    mean.copy_(mean * beta + gradient * (1 - beta))
    square.copy_(square * 0.95 + gradient * gradient * 0.05)
    update = mean / (1 - beta**step) / ((square / (1 - 0.95**step)).sqrt() + 1e-8)
    weight.copy_(weight * (1 - rate * decay * decays) - rate * update)
