"""Split the held-out tokens into prompts and answers, and count the answers that a model gets exactly right.

Greedy decoding gives an answer if, and only if, each of its tokens is the likeliest after the right ones before it. The
pass that measures the loss therefore counts exact answers without generating any. Each answer of a row is scored:

    token     <user>  Hi  <asst>  <think>  </think>  Hello  <end>  newline
    TRAINED     .     .     .      (1)       (1)       1      1       1
    scored      .     .     .       .         .        1      1       .

The empty block is trained only in older runs, and if the template can't end a prompt with it.
"""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import replace
from itertools import accumulate
from pathlib import Path
from statistics import fmean, median
from typing import Any, NamedTuple

import numpy as np
from blake3 import blake3
from numpy.typing import NDArray

from geo_diloco.common.scoring import AnswerForm, form_of
from geo_diloco.data.chat.batch import Batch, MaskedBatch
from geo_diloco.data.chat.encoder import ChatEncoder, Example, Skipped
from geo_diloco.data.chat.packing import START, TOKEN, TRAINED, split_examples
from geo_diloco.data.tokenizer import Encoder
from geo_diloco.errors import DataError
from geo_diloco.manifest import RunManifest
from geo_diloco.models.corpus import run_encoder

SHORT_TOKENS_MAX = 32
"""Answers are short if their median has at most this many tokens. JSON and tool calls are scored at any length."""
TYPICAL_SHARE = 0.8
"""The share of the answers that decides their form."""
LABEL_WORDS_MAX = 3
PHRASE_WORDS_MAX = 8
"""A label may have this many words if it is no sentence, and if the same few answers recur."""
EXAMPLES = 3
PROMPT_TOKENS_MAX = 512
TEXT_TOKENS = 24
"""A held-out text gives a prompt, and its right continuation, of this length each."""
SHOWN_CHARACTERS_MAX = 500
_MARK = "QUESTION"


class HeldoutExample(NamedTuple):
    prompt: list[int]
    answer: list[int]
    """Without the token that ends it."""
    expected: str
    is_chat: bool
    labels: slice | None = None
    """Which of the row's trained tokens are the answer and its end. None for text, and for an answer that was cut."""

    @property
    def is_call(self) -> bool:
        return self.is_chat and form_of(self.expected) == "tool_call"


class AnswerSplitter:
    """Knows what a run's chat template writes around a question and an answer."""

    def __init__(self, encoder: Encoder, sequence_length: int) -> None:
        self._encoder = encoder
        self._length = sequence_length
        self._opening: list[int] = []
        """The trained tokens before an answer's text, such as an empty block for reasoning."""
        self._end: int | None = None
        if isinstance(encoder, ChatEncoder):
            row = self._conversation("user", "assistant")
            span = self._last_answer(row)
            *answer, self._end = (row[span] & TOKEN).tolist() or [None]
            before = self.text(answer).partition(_MARK)[0]
            while before.strip() and answer and not before.startswith(self.text(answer)):
                answer.pop()
            self._opening = answer if before.strip() else []

    def text(self, tokens: Sequence[int]) -> str:
        return self._encoder.decode(np.array(tokens, np.int64))

    def prompt(self, question: str) -> list[int]:
        if not isinstance(self._encoder, ChatEncoder):
            return self._encoder.prompt(question)
        row = self._conversation("user", "assistant", question=question)
        return [*(row[: self._last_answer(row).start] & TOKEN).tolist(), *self._opening]

    def question(self, example: HeldoutExample) -> str:
        """Return the last message of a prompt, without the template's markup."""
        text = self.text(example.prompt)
        if not example.is_chat:
            return text
        opening, _, closing = self.text(self.prompt(_MARK)).partition(_MARK)
        headers = [opening]
        closings = [closing]
        with suppress(DataError):
            row = self._conversation("system", "user", "assistant", "user", "assistant")
            between = self.text((row & TOKEN).tolist()).split(_MARK)
            headers += between[1:4:2]
            closings += [each.rstrip(" ") for each in between[2:3]]  # an earlier answer may have a shorter header
        text = min(map(text.removesuffix, closings), key=len)
        return min((text.rpartition(each)[2] for each in headers if each.strip()), key=len, default=text)

    def split(self, row: Example) -> list[HeldoutExample]:
        """Return an example for each trained turn, or one for a row of text."""
        tokens: list[int] = (row & TOKEN).tolist()
        if spans := [each for each in self._answers(row) if each.start > 1]:
            return [self._turn(row, tokens, span) for span in spans]
        length = min(TEXT_TOKENS, len(tokens) // 2)
        continuation = tokens[length : 2 * length]
        return [HeldoutExample(tokens[:length], continuation, self.text(continuation), is_chat=False)]

    def _turn(self, row: Example, tokens: list[int], span: slice) -> HeldoutExample:
        has_opening = tokens[span][: len(self._opening)] == self._opening
        start = span.start + len(self._opening) * has_opening
        answer = tokens[start : span.stop - 1]
        fills_sequence = len(row) == self._length and bool((row[span.start :] & TRAINED).all())
        was_cut = fills_sequence and tokens[span.stop - 1] != self._end
        first = int(np.count_nonzero(row[:start] & TRAINED))
        labels = None if was_cut else slice(first, first + len(answer) + 1)
        return HeldoutExample(tokens[:start], answer, self.text(answer), is_chat=True, labels=labels)

    def _last_answer(self, row: Example) -> slice:
        return [slice(0, 0), *self._answers(row)][-1]

    def _answers(self, row: Example) -> Iterator[slice]:
        """Yield each run of trained tokens, without the space that follows the token that ends it."""
        edges = np.flatnonzero(np.diff(row & TRAINED != 0, prepend=False, append=False))
        for start, stop in edges.reshape(-1, 2).tolist():
            while stop > start + 1 and not self.text([row[stop - 1] & TOKEN]).strip():
                stop -= 1
            yield slice(start, stop)

    def _conversation(self, *roles: str, question: str = _MARK) -> Example:
        assert isinstance(self._encoder, ChatEncoder)
        messages = [{"role": role, "content": question if role == "user" else _MARK} for role in roles]
        for example in self._encoder.examples([json.dumps({"messages": messages}).encode()], 1 << 16, Skipped()):
            return example
        raise DataError("the chat template does not accept a conversation of one question and one answer")


@contextmanager
def answer_splitter(manifest: RunManifest, assets: Path) -> Iterator[AnswerSplitter]:
    data = manifest.data
    if data.chat is not None:  # the first trained token then marks where the answer begins
        manifest = replace(manifest, data=replace(data, chat=replace(data.chat, train_on="assistant")))
    with closing(run_encoder(manifest, assets)) as encoder:
        yield AnswerSplitter(encoder, data.sequence_length)


def typical_form(examples: Sequence[HeldoutExample]) -> AnswerForm:
    """Tool calls stand beside ordinary answers, so fewer of them suffice."""
    counts = Counter(form_of(each.expected) for each in examples)
    if counts["tool_call"] > (1 - TYPICAL_SHARE) * len(examples):
        return "tool_call"
    return "json" if counts["json"] >= TYPICAL_SHARE * max(1, len(examples)) else "text"


def can_be_scored(examples: Sequence[HeldoutExample]) -> bool:
    whole = [each for each in examples if each.labels is not None]
    if 2 * len(whole) <= sum(each.is_chat for each in examples):
        return False
    return median(len(each.answer) for each in whole) <= SHORT_TOKENS_MAX or typical_form(whole) != "text"


def scored_examples(examples: Sequence[HeldoutExample]) -> list[HeldoutExample]:
    """Return the answers that are compared. Among long ones, those are the calls alone."""
    are_all_scored = can_be_scored(examples)
    return [each for each in examples if each.labels is not None and (are_all_scored or each.is_call)]


class HeldoutRows:
    """The examples of the held-out batches."""

    def __init__(self, splitter: AnswerSplitter, batches: Sequence[Batch]) -> None:
        self.batches = batches
        rows = list(_rows(batches))
        self._num_rows = len(rows)
        counts = [int(np.count_nonzero(each & TRAINED)) for each in rows]
        *offsets, self._num_labels = accumulate(counts, initial=0)
        digests = [blake3(each.tobytes()).digest() for each in rows]
        self._id = blake3(b"".join(sorted(digests))).hexdigest()[:16]
        order = sorted(range(len(rows)), key=digests.__getitem__)
        shuffled = [_moved(each, offsets[place]) for place in order for each in splitter.split(rows[place])]
        self._has_turns = len(shuffled) > len(rows)
        self.scored = scored_examples(shuffled)
        """In an order that does not depend on that of the rows. Their `labels` count from the first row's."""
        self.calls = [each for each in self.scored if each.is_call]
        self.form = typical_form(self.scored)
        by_answer = {tuple(each.answer): each for each in shuffled if each.prompt and each.answer}
        self.shown = sorted(by_answer.values(), key=_unsuitability)[:EXAMPLES]
        self._questions = list(map(splitter.question, self.shown))

    def description(self, repeated_answers: float) -> dict[str, Any]:
        """Return the fields of `SamplesInfo` that need no model."""
        return {
            "rows_id": self._id,
            "num_rows": self._num_rows,
            "has_turns": self._has_turns,
            "repeated_answers": repeated_answers,
            "form": self.form,
            "is_narrow": self._is_narrow(recurs=repeated_answers >= TYPICAL_SHARE),
            "prompts": [each[-SHOWN_CHARACTERS_MAX:] for each in self._questions],
            "expected": [each.expected[:SHOWN_CHARACTERS_MAX] for each in self.shown],
        }

    def score(self, hits: NDArray[np.bool_], commit: int) -> dict[str, int] | None:
        """Return the fields of `ExactScore`. `hits` says for each trained token whether it was the likeliest."""
        if not self.scored or len(hits) != self._num_labels:
            return None

        def right(examples: list[HeldoutExample]) -> int:
            return sum(bool(hits[each.labels].all()) for each in examples)

        calls = {"calls": len(self.calls), "right_calls": right(self.calls)} if self.calls else {}
        return {"commit": commit, "right": right(self.scored), "rows": len(self.scored), **calls}

    def _is_narrow(self, *, recurs: bool) -> bool:
        def is_fixed_form(text: str) -> bool:
            is_phrase = recurs and not text.endswith((".", "!", "?"))
            words = max(len(text.split()), sum(each >= "\u2e80" for each in text) // 2)  # some scripts have no spaces
            return words <= (PHRASE_WORDS_MAX if is_phrase else LABEL_WORDS_MAX) or form_of(text) != "text"

        texts = [each.expected.strip() for each in self.scored]
        is_whole_task = len(self.scored) >= self._num_rows * TYPICAL_SHARE or not self.calls
        return bool(texts) and is_whole_task and fmean(map(is_fixed_form, texts)) >= TYPICAL_SHARE


def _moved(example: HeldoutExample, offset: int) -> HeldoutExample:
    labels = example.labels
    return example if labels is None else example._replace(labels=slice(labels.start + offset, labels.stop + offset))


def _unsuitability(example: HeldoutExample) -> tuple[bool, bool]:
    return len(example.prompt) > PROMPT_TOKENS_MAX, not example.is_call


def _rows(batches: Sequence[Batch]) -> Iterator[Example]:
    """Yield each example of packed rows, or else each sequence."""
    for batch in batches:
        if isinstance(batch, MaskedBatch):
            for row in batch.rows.numpy().astype(np.uint32):
                yield from (each & ~np.uint32(START) for each in split_examples(row) if len(each))
        else:
            yield from batch.numpy().astype(np.uint32)
