"""Generate greedy answers in batches, each as `generate` gives it for its prompt alone.

Prompts of similar length are padded on the left. The columns that hold only padding and their common beginning, such
as a system turn, are computed once for each length. A row leaves its batch soon after its answer has ended.

    system turn   | Hi    there  ->  Hello <end>
    <pad>  system | turn  Bye    ->  See   you   <end>
    <pad>  system | turn  Hi     ->  Hello <end>
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from functools import cached_property
from itertools import islice
from typing import Any, NamedTuple

import torch
from torch import Tensor

from geo_diloco.devices.memory import empty_caches, is_out_of_memory
from geo_diloco.errors import ResourceError
from geo_diloco.models.conversation import ChatModel

ROWS_MAX = 64
TOKENS_MAX = 1 << 15
"""The most tokens of a batch, with those that its answers may take."""
_ACTIVATIONS = 32
"""An allowance for the vectors of the model's width that one layer holds for each token."""
_FALLBACK_TOKEN_BYTES = 1 << 20

Caches = dict[str, Any]
"""A cache under its name among the arguments of `generate`, which depends on the version of transformers."""


class Completion(NamedTuple):
    text: str
    has_ended: bool


class BatchGenerator:
    def __init__(self, chat: ChatModel, max_tokens: int, memory_bytes: int) -> None:
        self._chat = chat
        self._max_tokens = max_tokens
        self._tokens_max = min(TOKENS_MAX, memory_bytes // _token_bytes(chat.model))

    def complete(self, prompts: Mapping[int, list[int]]) -> Iterator[tuple[int, Completion]]:
        """Yield each prompt's key with its answer, in any order. Raises ResourceError."""
        waiting = deque(sorted(prompts, key=lambda key: -len(prompts[key])))
        while waiting:
            completions = self._attempt([prompts[key] for key in islice(waiting, ROWS_MAX)])
            if not completions:
                empty_caches([self._chat.model.device])
            for completion in completions:
                yield waiting.popleft(), completion

    def _room(self, prompt: list[int]) -> int:
        return self._chat.room(prompt, self._max_tokens)

    def _next_batch(self, prompts: Sequence[list[int]]) -> list[list[int]]:
        longest = prompts[0]
        room = self._room(longest)
        count = max(1, self._tokens_max // (len(longest) + room))
        shortest = len(longest) // 2 if self._ignores_padding else len(longest)
        return [each for each in prompts[:count] if len(each) >= shortest and self._room(each) == room]

    def _attempt(self, prompts: Sequence[list[int]]) -> list[Completion]:
        """Answer the first prompts. After an allocation failure, return nothing and halve all later batches."""
        batch = prompts[:1]
        try:
            batch = self._next_batch(prompts)
            return self._answer(batch)
        except (MemoryError, RuntimeError) as error:
            if not is_out_of_memory(error):
                raise
            if len(batch) == 1:
                raise ResourceError(
                    f"{self._chat.model.device} has too little memory to answer a prompt of {len(batch[0]):,} tokens",
                    remedy="lower --max-tokens, shorten the longest rows, or pass another --device",
                ) from error
        self._tokens_max = len(batch) // 2 * (len(batch[0]) + self._room(batch[0]))
        return []

    @torch.inference_mode()
    def _answer(self, batch: Sequence[list[int]]) -> list[Completion]:
        width = len(batch[0])
        room = self._room(batch[0])
        device = self._chat.model.device
        # A repetition penalty also counts padding, so that repeats a token which the prompt has anyway.
        tokens = torch.tensor([each[:1] * (width - len(each)) + each for each in batch], device=device)
        mask = torch.tensor([[0] * (width - len(each)) + [1] * len(each) for each in batch], device=device)
        caches = self._shared_caches(batch, tokens, mask)
        completions: dict[int, Completion] = {}
        active = list(range(len(batch)))
        while active and (done := tokens.shape[1] - width) < room:
            output = self._chat.generate(tokens, mask, self._stride(width, done, room), **caches)
            for row, new in zip(active, output.sequences[:, width:].tolist(), strict=True):
                completions[row] = Completion(self._chat.decode(new), not self._chat.stop_tokens.isdisjoint(new))
            places = [place for place, row in enumerate(active) if not completions[row].has_ended]
            active = [active[place] for place in places]
            tokens = output.sequences[places]
            mask = torch.nn.functional.pad(mask[places], (0, tokens.shape[1] - mask.shape[1]), value=1)
            caches = _select(_caches_in(output), places) if self._reuses_caches else {}
        return [completions[row] for row in range(len(batch))]

    def _stride(self, width: int, done: int, room: int) -> int:
        """Return how many tokens to generate before the finished rows are dropped."""
        settings = self._chat.model.generation_config
        counts_from_start = settings.min_new_tokens or settings.begin_suppress_tokens
        if counts_from_start or settings.forced_eos_token_id is not None:
            return room - done
        return min(room - done, max(2, done // 4) if self._reuses_caches else width + done)

    def _shared_caches(self, batch: Sequence[list[int]], tokens: Tensor, mask: Tensor) -> Caches:
        columns = zip(*(each[:-1] for each in batch), strict=False)
        shared = next((place for place, column in enumerate(columns) if len(set(column)) > 1), len(batch[-1]) - 1)
        row_of_length = {len(each): row for row, each in enumerate(batch)}
        if not (self._reuses_caches and shared and len(row_of_length) < len(batch)):
            return {}
        rows = list(row_of_length.values())
        output = self._chat.generate(tokens[rows, :shared], mask[rows, :shared], 1, min_new_tokens=0)
        return _select(_caches_in(output), [rows.index(row_of_length[len(each)]) for each in batch])

    @cached_property
    def _cache_layers(self) -> set[type]:
        one = torch.ones((1, 1), dtype=torch.long, device=self._chat.model.device)
        caches = _caches_in(self._chat.generate(one, one, 1, min_new_tokens=0))
        return {type(layer) for cache in caches.values() for layer in cache.layers}

    @property
    def _reuses_caches(self) -> bool:
        """Whether the model keeps only keys and values. Recurrent layers do not all resume from their state."""
        from transformers.cache_utils import DynamicLayer, DynamicSlidingWindowLayer

        return self._ignores_padding and self._cache_layers <= {DynamicLayer, DynamicSlidingWindowLayer}

    @property
    def _ignores_padding(self) -> bool:
        """Whether the model has attention. Some purely recurrent ones read what the mask hides."""
        from transformers.cache_utils import DynamicLayer

        return any(issubclass(each, DynamicLayer) for each in self._cache_layers)


def _caches_in(output: Mapping[str, Any]) -> Caches:
    from transformers import DynamicCache

    return {name: value for name, value in output.items() if type(value) is DynamicCache}


def _select(caches: Caches, rows: list[int]) -> Caches:
    for cache in caches.values():
        cache.reorder_cache(torch.tensor(rows, dtype=torch.long))
    return caches


def _token_bytes(model: Any) -> int:
    """Estimate the memory of one token of a batch, because Linux ends a process instead of refusing it memory."""
    config = model.config.get_text_config()
    try:
        heads = getattr(config, "num_key_value_heads", None) or config.num_attention_heads
        head_width = getattr(config, "head_dim", None) or config.hidden_size // config.num_attention_heads
        return int(4 * (2 * config.num_hidden_layers * heads * head_width + _ACTIVATIONS * config.hidden_size))
    except (AttributeError, TypeError, RuntimeError):  # no attention, or sizes that differ by layer
        return _FALLBACK_TOKEN_BYTES
