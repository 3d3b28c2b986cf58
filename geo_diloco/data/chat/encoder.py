"""Render, tokenise and pack conversations."""

from __future__ import annotations

import json
import re
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any

import numpy as np
from numpy.typing import NDArray

from geo_diloco.data.chat.packing import START, TOKEN, TRAINED, pack
from geo_diloco.data.chat.sandbox import Renderer
from geo_diloco.data.chunks import record_hash
from geo_diloco.data.sources import Conversation, CorpusRecord
from geo_diloco.data.sources.rows.tokens import is_tokenised_example
from geo_diloco.data.tokenizer import BATCH_CHARACTERS, Encoder
from geo_diloco.data.tokenizer_files import copy_that_removes
from geo_diloco.data.tokenizer_pool import tokenise
from geo_diloco.errors import DataError
from geo_diloco.manifest import DataSpec

CONVERSATION_BYTES_MAX = 4 << 20
TOKEN_CHARACTERS_MAX = 32
"""Text beyond this many characters for each token of a sequence is cut before it is tokenised."""
REASONS = {
    "no_answer": "no answer to train on",
    "too_long": "no answer within the sequence length",
    "too_large": f"over {CONVERSATION_BYTES_MAX >> 20} MiB",
    "tool_calls": "the chat template leaves out tool calls",
    "tools": "the chat template leaves out the list of tools",
    "reasoning": "the chat template leaves out the reasoning",
    "inline_reasoning": "the chat template leaves out the text in <think>",
    "template": "refused by the chat template",
}
"""Why conversations are skipped, by code."""
_ENDING_TOKENS = 3
"""How many of an answer's last tokens are searched for its end of turn, which whitespace may follow.

In ChatML, for example, an answer ends with `<|im_end|>` and a newline. The labels of stored runs depend on this value.
"""
_BREAK = "\ufdd0"
"""Hides a special token's spelling in a message from the tokenizer, which then removes it. It is no character."""
_SAMPLE_CHAT = json.dumps(
    {"messages": [{"role": role, "content": "a"} for role in ("system", "user", "assistant", "user", "assistant")]}
).encode()

Example = NDArray[np.uint32]
"""Token ids with the flags of `packing`."""


@dataclass
class Skipped:
    """Conversations that gave no example."""

    counts: Counter[str] = field(default_factory=Counter)
    details: dict[str, str] = field(default_factory=dict)
    """The template's first message for a code."""

    def add(self, code: str, detail: str = "") -> None:
        self.counts[code] += 1
        if detail:
            self.details.setdefault(code, detail)


def cut(examples: Iterable[Example], length: int) -> list[Example]:
    """Shorten examples to `length` tokens, and drop those that are left without a label."""
    return [each[:length] for each in examples if (each[:length] & TRAINED).any()]


class ChatEncoder(Encoder):
    """The encoder of a chat run. Plain text is cut into sequences as in other runs, and all of it is trained on."""

    def __init__(
        self, tokenizer: Any, templates: Mapping[str, str], spec: DataSpec, *, vocabulary: int | None = None
    ) -> None:
        super().__init__(tokenizer, vocabulary=vocabulary, bos=bool(spec.bos))
        assert spec.chat is not None
        if not tokenizer.is_fast:
            raise DataError("chat data needs a tokenizer with a tokenizer.json; set data.tokenizer to one that has it")
        self._chat, self._length = spec.chat, spec.sequence_length
        self._renderer = Renderer(templates, tokenizer.special_tokens_map, spec.chat)

    def close(self) -> None:
        super().close()
        self._renderer.close()

    @property
    def end_of_turn(self) -> int | None:
        """The special token that ends an answer."""
        tokens = self._tokenizer(self._renderer.ending, add_special_tokens=False)["input_ids"]
        return next((token for token in tokens if token in self._special), None)

    def encode(self, records: Iterable[CorpusRecord], *, narrow: bool = False) -> NDArray[Any]:
        """Return the packed rows of conversations, flattened, or else the tokens of text."""
        records = list(records)
        conversations = [each.content for each in records if isinstance(each.content, Conversation)]
        if not conversations:
            return super().encode(records)
        conversations.sort(key=record_hash)  # a shuffle that does not depend on the file's format
        return self.pack(cut(self.examples(conversations, self._length, Skipped()), self._length)).reshape(-1)

    def pack(self, examples: Sequence[Example]) -> NDArray[np.uint32]:
        pad = self._end[0] if self._end else 0
        return pack(examples, self._length, pad=pad, together=bool(self._chat.packing))

    def sequences(self, tokens: NDArray[Any], length: int, *, from_end: bool = False) -> NDArray[Any]:
        if len(tokens) and tokens[0] & START:
            return tokens.reshape(-1, length)
        rows = super().sequences(tokens, length, from_end=from_end).astype(np.uint32) | TRAINED
        rows[:, 0] ^= TRAINED | START
        if len(rows) or len(tokens) < 2:
            return rows
        example = (tokens | TRAINED).astype(np.uint32)  # less than a sequence of text is padded, not lost
        example[0] ^= TRAINED | START
        return self.pack([example])

    def examples(self, conversations: Sequence[bytes], length: int, skipped: Skipped) -> Iterator[Example]:
        """Yield the example of each usable conversation. One with over `length` tokens may be incomplete."""
        for each in filter(is_tokenised_example, conversations):
            example = self._given(each)
            if (example & TRAINED).any():
                yield example
            else:
                skipped.add("no_answer")
        for batch in _batches([each for each in conversations if not is_tokenised_example(each)], skipped):
            results = []
            for result in self._renderer.render(list(map(self._with_breaks, batch))):
                if "skipped" in result:
                    skipped.add(result["skipped"], result["detail"])
                elif not result["spans"] and self._chat.train_on == "assistant":
                    skipped.add("no_answer")
                else:
                    results.append(result)
            limit = TOKEN_CHARACTERS_MAX * (length + 1)
            texts = [each["text"][:limit].encode("utf-8", "replace").decode() for each in results]
            for result, text, encoding in zip(results, texts, self._tokenise(texts, offsets=True), strict=True):
                if self.keeps_spellings and _BREAK in text:
                    (encoding,) = tokenise(self._removing_breaks, [text], offsets=True)
                yield self._labelled(encoding, result["spans"])

    def _given(self, conversation: bytes) -> Example:
        try:
            example = json.loads(conversation)
            tokens = np.array(example["ids"], np.uint32).reshape(-1)
            is_trained = np.array(example["trained"], bool).reshape(len(tokens))
        except (ValueError, KeyError, TypeError, OverflowError, RecursionError) as error:
            raise DataError("an example of the run's corpus has invalid token ids; tell the run's owner") from error
        self._check_vocabulary(tokens)
        return _flagged(tokens, is_trained | (self._chat.train_on == "all"))

    def _with_breaks(self, conversation: bytes) -> bytes:
        if not self.keeps_spellings or not self._frame.search(conversation.decode("utf-8", "replace")):
            return conversation
        try:
            parsed = json.loads(conversation)
            for message in parsed["messages"]:
                for key in message.keys() & {"content", "reasoning_content"}:
                    message[key] = self._frame.sub(lambda found: found[0][0] + _BREAK + found[0][1:], message[key])
        except (ValueError, KeyError, TypeError, AttributeError, RecursionError):  # the renderer skips and counts it
            return conversation
        return json.dumps(parsed).encode()

    @cached_property
    def _frame(self) -> re.Pattern[str]:
        """Matches the tokens around texts and turns. Others, as for reasoning or tools, belong inside a message."""
        tokenizer = self._tokenizer
        rendered = self._renderer.render([_SAMPLE_CHAT])[0].get("text", self._renderer.ending)
        named = (tokenizer.bos_token, tokenizer.eos_token, tokenizer.pad_token, tokenizer.unk_token)
        spellings = (each.content for each in tokenizer.added_tokens_decoder.values() if each.special)
        frame = (each for each in spellings if (each in named or each in rendered) and "think" not in each)
        return re.compile("|".join(map(re.escape, frame)) or "(?!)")

    @cached_property
    def _removing_breaks(self) -> Any:
        return copy_that_removes(self._tokenizer, _BREAK)

    def _labelled(self, encoding: Any, spans: list[list[int]]) -> Example:
        tokens = np.array(encoding.ids, np.uint32)
        self._check_vocabulary(tokens)
        starts, stops = np.array(encoding.offsets, np.int64).reshape(-1, 2).T
        is_trained = np.full(len(tokens), self._chat.train_on == "all")
        for start, stop in spans:
            first, last = np.searchsorted(stops, start, side="right"), np.searchsorted(starts, stop)
            ending = tokens[first:last][-_ENDING_TOKENS:]
            has_end = not self._special.isdisjoint(ending.tolist())
            # Some templates leave the end of a turn outside their markers, or let the next role's token end it.
            takes_next = not has_end and last < len(tokens) and int(tokens[last]) in self._special
            is_trained[first : last + takes_next] = True
        return _flagged(tokens, is_trained)


def _flagged(tokens: Example, is_trained: NDArray[np.bool_]) -> Example:
    tokens[is_trained] |= TRAINED
    tokens[:1] = tokens[:1] & TOKEN | START  # the first token has nothing to be predicted from
    return tokens


def _batches(conversations: Sequence[bytes], skipped: Skipped) -> Iterator[list[bytes]]:
    batch: list[bytes] = []
    size = 0
    for conversation in conversations:
        if len(conversation) > CONVERSATION_BYTES_MAX:
            skipped.add("too_large")
            continue
        batch.append(conversation)
        if (size := size + len(conversation)) >= BATCH_CHARACTERS:
            yield batch
            batch, size = [], 0
    yield batch
