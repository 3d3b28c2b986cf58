"""The next-token loss of a causal language model, computed without holding all of its logits.

The model runs up to its output layer, which is then applied to a slice of the labelled positions at a time.
`torch.nn.functional.linear_cross_entropy` does the same, but it needs torch 2.13 and cannot cap logits as Gemma does.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

import torch
from torch import Tensor, nn

from geo_diloco.data.chat.batch import IGNORED, Batch, MaskedBatch, StagedBatch, label_places, model_inputs
from geo_diloco.devices.accelerators import compute_dtype
from geo_diloco.devices.streams import constant_on
from geo_diloco.models.frozen import HALF, FrozenLinear, project, project_back
from geo_diloco.numerics.parameters import COMPILED

VOCABULARY_MIN = 1025
"""The smallest vocabulary for which the loss is sliced. Below it, logits are no larger than a layer's activations."""
CPU_LOGITS_MAX = 1 << 22
DEVICE_LOGITS_MAX = 1 << 26
FUSED_SLICE_BYTES = 1 << 29
"""No more than a plain slice takes. Without float32 copies, that holds more logits, which helps to fill a GPU."""
POSITIONS_MIN = 128
"""The fewest positions per slice. With fewer, the output layer would be limited by memory bandwidth."""


@dataclass(frozen=True)
class _OutputRule:
    """What a model does after its output layer: `cap * tanh(scale * logits / cap)`, and a balancing loss."""

    scale: float
    cap: float | None
    balancing_weight: float

    def apply_(self, logits: Tensor) -> Tensor:
        if self.cap is not None:
            return logits.mul_(self.scale / self.cap).tanh_().mul_(self.cap)
        return logits if self.scale == 1 else logits.mul_(self.scale)

    def with_balancing(self, loss: Tensor, output: Any) -> Tensor:
        extra = getattr(output, "aux_loss", None)
        return loss + self.balancing_weight * extra if isinstance(extra, Tensor) else loss


class _LossOptions(NamedTuple):
    rule: _OutputRule
    own_ids: list[int]
    """The tokens whose rows of the frozen output layer are replaced by trained ones."""
    trains: bool
    hits: list[Tensor] | None = None
    keeps_gradients: bool = False
    """Whether the gradients of all logits are kept, so that one product gives that of the output layer."""
    z_loss: float = 0.0
    fused: SliceLoss | None = None
    is_padded: bool = False
    """Whether some targets may be `IGNORED`."""


type SliceLoss = Callable[[Tensor, Tensor, _OutputRule, float, bool, bool, Tensor | None], tuple[Tensor, Tensor]]
_rules: WeakKeyDictionary[nn.Module, dict[object, _OutputRule | None]] = WeakKeyDictionary()


def slice_length(vocabulary: int, *, on_cpu: bool) -> int:
    """Return the number of positions whose logits exist at once."""
    return max(POSITIONS_MIN, (CPU_LOGITS_MAX if on_cpu else DEVICE_LOGITS_MAX) // vocabulary)


def _fused_slice_length(vocabulary: int, dtype: torch.dtype, *, keeps_gradients: bool) -> int:
    """A slice holds its logits, and their gradients unless those go straight to the tensor that keeps them."""
    position_bytes = vocabulary * dtype.itemsize * (1 if keeps_gradients else 2)
    return POSITIONS_MIN * max(1, FUSED_SLICE_BYTES // position_bytes // POSITIONS_MIN)


def next_token_loss(
    model: nn.Module,
    batch: Batch | StagedBatch,
    options: Mapping[str, bool],
    hits: list[Tensor] | None = None,
    z_loss: float = 0.0,
    fused: SliceLoss | None = None,
) -> Any:
    """Return what `model(**model_inputs(batch), **options).loss` would, or None if the output has no loss.

    A model whose loss cannot be reproduced in slices computes it itself. `hits` gets tensors that say for each label,
    in order, whether it was the likeliest token. `z_loss` adds that multiple of the logits' mean squared log-sum-exp.
    `fused` is `slice_loss`, compiled.
    """
    inputs, head = model_inputs(batch), _output_layer(model)
    if head is None or (rule := _rule_of(model, head, options)) is None:
        output = model(**inputs, **options)
        if hits is not None and (logits := getattr(output, "logits", None)) is not None:
            hits.append(torch.eq(*_labelled(logits.argmax(dim=-1), inputs["labels"], batch)))
        loss = getattr(output, "loss", None)
        if not z_loss or loss is None:
            return loss
        normalisers, targets = _labelled(output.logits.float().logsumexp(dim=-1), inputs["labels"], batch)
        return loss + z_loss * (normalisers.square() * (targets != IGNORED)).sum() / _count_labels(targets)
    labels, hidden = inputs.pop("labels"), []

    def keep_input(states: Tensor) -> Tensor:
        hidden.append(states)
        return states.new_zeros((len(states), 1, _parts_of(head)[0].out_features))

    def replace_output(module: nn.Module, arguments: object, output: Any) -> dict[str, Tensor]:
        states, targets = _labelled(hidden.pop(), labels, batch)
        layer, rows, ids = _parts_of(head)
        tensors = (states, layer.weight, layer.bias, rows)
        trains = torch.is_grad_enabled()
        keeps_gradients = trains and layer.weight.requires_grad and _may_keep_gradients(model, states)
        settings = _LossOptions(rule, ids, trains, hits, keeps_gradients, z_loss, fused, isinstance(batch, StagedBatch))
        loss = _SlicedCrossEntropy.apply(*tensors, targets, settings)
        return {"loss": rule.with_balancing(loss, output)}

    # The hook runs before FSDP's, which frees the output layer and looks for the tensors to backpropagate from.
    with replaced_forward(head, keep_input), model.register_forward_hook(replace_output, prepend=True):
        return model(**inputs, **options)["loss"]


def _may_keep_gradients(model: nn.Module, states: Tensor) -> bool:
    """Adding each slice's product to a float32 sum rewrites that sum, which takes a GPU longer than the product.

    Only bfloat16 avoids that. float32 adds within the product, and float16 could overflow in one long product. A model
    that recomputes its activations has no memory to spare.
    """
    if compute_dtype(states) != torch.bfloat16:
        return False
    return not any(vars(each).get("gradient_checkpointing") for each in model.modules())


@contextmanager
def replaced_forward(module: nn.Module, forward: Callable[..., Any]) -> Iterator[None]:
    vars(module)["forward"] = forward
    try:
        yield
    finally:
        del vars(module)["forward"]


def _output_layer(model: nn.Module) -> nn.Linear | None:
    find = getattr(model, "get_output_embeddings", None)
    head: Any = find() if callable(find) and not hasattr(model, COMPILED) else None
    layer = _parts_of(head)[0]
    is_plain = type(layer) in (nn.Linear, FrozenLinear) and "forward" not in vars(head)
    return head if is_plain and layer.out_features >= VOCABULARY_MIN else None


def _parts_of(head: Any) -> tuple[Any, Tensor | None, list[int]]:
    """Return the linear layer, and the trained rows that replace some of its frozen ones, with their token ids."""
    tokens = getattr(head, "token_adapter", None)
    if tokens is None or tokens.disable_adapters or tokens.merged:
        return head if tokens is None else tokens.base_layer, None, []
    return tokens.base_layer, tokens.trainable_tokens_delta["default"], tokens.token_indices["default"]


def _labelled(states: Tensor, labels: Tensor, batch: Batch | StagedBatch) -> tuple[Tensor, Tensor]:
    """Return the states that predict a label, and those labels. A staged batch pads them with `IGNORED`."""
    if isinstance(batch, Tensor):
        return states[:, :-1].flatten(0, 1), labels[:, 1:].flatten()
    if isinstance(batch, MaskedBatch):  # the search runs on the host's copy
        places = label_places(batch.to(torch.device("cpu")).inputs()["labels"]).to(states.device)
    else:
        places = batch.places
    targets = labels.flatten().index_select(0, places).masked_fill(places == 0, IGNORED)
    return states.flatten(0, 1).index_select(0, (places - 1).clamp(min=0)), targets


def _count_labels(targets: Tensor) -> Tensor:
    return (targets != IGNORED).sum().clamp(min=1)


def _rule_of(model: nn.Module, head: nn.Linear, options: Mapping[str, bool]) -> _OutputRule | None:
    known, key = _rules.setdefault(model, {}), (model.training, tuple(options.items()))
    if key not in known:
        with torch.no_grad(), torch.random.fork_rng(devices=[]):
            known[key] = _measure_rule(model, head, options)
    return known[key]


def _measure_rule(model: nn.Module, head: nn.Linear, options: Mapping[str, bool]) -> _OutputRule | None:
    """Infer how the model scales and caps its logits, by replacing its output layer's result with known values.

    Return None if the inferred rule does not reproduce the model's logits and loss.
    """
    layer = _parts_of(head)[0]
    device, shapes = layer.weight.device, []
    values = torch.linspace(-20, 20, layer.out_features).repeat(3, 1)
    values[2, :2] = torch.tensor([2.0**-10, 2.0**40])  # the last position has no label

    def emit(states: Tensor) -> Tensor:
        shapes.append(tuple(states.shape))
        return values.to(device, copy=True)[-states.shape[-2] :].expand(*states.shape[:-1], -1)

    tokens = torch.tensor([[5, 6, 7]], device=device)
    with replaced_forward(head, emit):
        output = model(input_ids=tokens, labels=tokens, **options)
    logits, loss = getattr(output, "logits", None), getattr(output, "loss", None)
    if shapes != [(1, 3, layer.in_features)] or logits is None or loss is None or logits[0].shape != values.shape:
        return None
    logits = logits[0].float().cpu()
    scale, limit = float(logits[2, 0]) * 2**10, float(logits[2, 1])
    rule = _OutputRule(scale, limit if 0 < limit < scale * 2**30 else None, balancing_weight(model))
    expected = rule.with_balancing(nn.functional.cross_entropy(logits[:2], torch.tensor([6, 7])).to(device), output)
    is_right = torch.allclose(rule.apply_(values), logits, rtol=1e-5, atol=1e-5)
    return rule if is_right and torch.allclose(expected, loss.float(), rtol=1e-6, atol=1e-5) else None


def balancing_weight(model: Any) -> float:
    config = model.config.get_text_config() if hasattr(getattr(model, "config", None), "get_text_config") else None
    names = ("router_aux_loss_coef", "aux_loss_coef")
    return next((value for owner in (model, config) for name in names if (value := getattr(owner, name, 0))), 0.0)


class _SlicedCrossEntropy(torch.autograd.Function):
    """Computes the gradients in the forward pass, while each slice of logits exists, so nothing is recomputed."""

    @staticmethod
    def forward(
        ctx: Any,
        states: Tensor,
        weight: Tensor,
        bias: Tensor | None,
        own_rows: Tensor | None,
        targets: Tensor,
        options: _LossOptions,
    ) -> Tensor:
        rule, own_ids, trains, hits, keeps_gradients, z_loss, fused, is_padded = options
        dtype = compute_dtype(states)
        count = _count_labels(targets)
        of_states, of_weight, of_bias, of_own_rows = ctx.gradients = [
            torch.zeros_like(each, dtype=torch.float32) if trains and each is not None and each.requires_grad else None
            for each in (states, None if keeps_gradients else weight, bias, own_rows)
        ]
        of_logits = states.new_empty((len(targets), len(weight)), dtype=dtype) if keeps_gradients else None
        ctx.kept = None if of_logits is None else (of_logits, states.detach())
        ctx.factor = rule.scale / count  # applied in float32 later, so that float16 does not underflow
        total = states.new_zeros((), dtype=torch.float32)
        length = slice_length(len(weight), on_cpu=states.is_cpu)
        if fused is not None and not states.is_cpu:
            length = _fused_slice_length(len(weight), dtype, keeps_gradients=keeps_gradients)
        with torch.autocast(states.device.type, enabled=False):
            is_compact = weight.dtype in HALF and dtype == torch.float32  # it is then expanded in slices
            weight = weight if is_compact else weight.to(dtype)
            ids = constant_on(states.device, own_ids) if own_ids else None
            if own_rows is not None:  # what these rows add to the frozen ones
                own_rows = (own_rows - weight[ids]).to(dtype)
            for start in range(0, len(targets), length):
                rows, labels = states[start : start + length].to(dtype), targets[start : start + length, None]
                logits = project(rows, weight)
                if bias is not None:
                    logits += bias.to(dtype)
                if own_rows is not None:
                    logits[:, ids] += rows @ own_rows.T
                if hits is not None:
                    hits.append(logits.argmax(dim=1) == labels[:, 0])
                out = None if of_logits is None else of_logits[start : start + length]
                loss, gradient = (fused or slice_loss)(logits, labels, rule, z_loss, trains, is_padded, out)
                total += loss
                if of_states is not None:
                    of_states[start : start + length] = project_back(gradient, weight)
                if of_states is not None and own_rows is not None:
                    of_states[start : start + length] += gradient[:, ids] @ own_rows
                if of_own_rows is not None:
                    _add_product_(of_own_rows, gradient[:, ids].T, rows)
                if of_weight is not None:
                    _add_product_(of_weight, gradient.T, rows)
                if of_bias is not None:
                    of_bias += gradient.sum(dim=0, dtype=torch.float32)
                del logits, gradient, out
        return total / count

    @staticmethod
    def backward(ctx: Any, of_loss: Tensor) -> tuple[Tensor | None, ...]:
        gradients, ctx.gradients = ctx.gradients, None
        if gradients is None:
            raise RuntimeError("the sliced loss allows one backward pass; use the model's own loss for retain_graph")
        factor = of_loss * ctx.factor
        of_states, of_weight, *others = (None if each is None else each.mul_(factor) for each in gradients)
        if ctx.kept is not None:
            of_logits, states = ctx.kept
            ctx.kept = None
            of_weight = of_logits.T @ (states.float() * factor).to(of_logits.dtype)
        return of_states, of_weight, *others, None, None


def slice_loss(
    logits: Tensor, labels: Tensor, rule: _OutputRule, z_loss: float, trains: bool, is_padded: bool, out: Tensor | None
) -> tuple[Tensor, Tensor]:
    """Return the summed loss and, in training, its gradient divided by `rule.scale`. May overwrite `logits`.

    The gradient has the type of the logits, and is written to `out` if that is given.
    """
    is_fused = torch.compiler.is_compiling()
    counts = labels != IGNORED
    labels = labels.clamp(min=0)
    final = rule.apply_(logits.to(torch.float32, copy=is_fused))
    result = torch.log_softmax(final, dim=1)
    likelihoods = result.gather(1, labels)
    losses = -likelihoods
    if z_loss:
        normalisers = final.gather(1, labels) - likelihoods
        losses += z_loss * normalisers.square()
    loss = (losses * counts).sum()
    if not trains:
        return loss, logits
    result.exp_()
    if z_loss:
        result.mul_(1 + 2 * z_loss * normalisers)
    if is_fused:  # a scatter would end the kernel
        result.sub_((torch.arange(result.shape[1], device=result.device) == labels).float())
    else:
        result.scatter_add_(1, labels, result.new_full(labels.shape, -1))
    if is_padded:
        result.mul_(counts)
    if rule.cap is not None:
        result.addcmul_(result, final.square_(), value=-(rule.cap**-2))
    if out is not None:
        return loss, out.copy_(result)
    return loss, result.to(logits.dtype) if is_fused or logits.dtype == result.dtype else logits.copy_(result)


def _add_product_(total: Tensor, left: Tensor, right: Tensor) -> None:
    """Add `left @ right` to a float32 matrix. A half-precision product needs a temporary, which is kept small."""
    if left.dtype == total.dtype:
        total.addmm_(left, right)
        return
    rows = max(1, DEVICE_LOGITS_MAX // 4 // total.shape[1])
    for start in range(0, len(total), rows):
        total[start : start + rows].add_(left[start : start + rows] @ right)
