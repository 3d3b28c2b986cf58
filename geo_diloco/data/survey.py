"""Estimate a source's rows, tokens and sequences from a tokenised sample. A small source is read completely."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import closing
from dataclasses import dataclass, field
from typing import Any

import numpy as np

from geo_diloco.common.observability import printable
from geo_diloco.data.chat.encoder import REASONS, ChatEncoder, Example, Skipped, cut
from geo_diloco.data.chat.packing import TRAINED, plan_rows
from geo_diloco.data.chat.sizing import STEP
from geo_diloco.data.chunks import record_hash
from geo_diloco.data.index import FileList
from geo_diloco.data.order import CorpusOrder
from geo_diloco.data.sources import Conversation, CorpusRecord, Location, Reader, is_remote
from geo_diloco.data.sources.advice import LEFT_OUT_SHARE_MAX, Alternative, DataRefusal, Doubt
from geo_diloco.data.tokenizer import Encoder
from geo_diloco.manifest import DataSpec

SAMPLE_BYTES = 1 << 20
"""The approximate size of the sample that is tokenised."""
READ_BYTES_MAX = 32 << 20
"""The most bytes read to reach `ROWS_MIN` rows, which may be long or mostly unused."""
ROWS_MIN = 1000
SKIP_BYTES_MAX = 256 << 20
"""How far a sample reads into local files that have no seek points."""
_TEXT_PIECE = 4096
_USE_CHATML = 'set data.chat.template = "chatml", which shows it'
_TEMPLATE_REMEDIES = {
    "tools": f'{_USE_CHATML}, or to train without it, data.ignored_fields = ["tools"]',
    "reasoning": f'{_USE_CHATML}, or to train without it, data.ignored_fields = ["reasoning_content"]',
    "inline_reasoning": _USE_CHATML,
}
_CHATML = Alternative("use the template chatml, which shows everything", {"chat_template": "chatml"})
_PLAIN = Alternative("use the plain template", {"chat_template": "plain"})
_ALTERNATIVES = {
    "tools": (_CHATML, Alternative("train without it", {"ignore_field": ["tools"]})),
    "reasoning": (_CHATML, Alternative("train without it", {"ignore_field": ["reasoning_content"]})),
    "inline_reasoning": (_CHATML,),
    "tool_calls": (_CHATML, _PLAIN),
    "template": (_CHATML, _PLAIN),
}


@dataclass(frozen=True, kw_only=True)
class Survey:
    """What a source's training files hold. Counts include the part that will be held out."""

    is_exact: bool
    scale: float
    """The source is this many times as large as what was tokenised."""
    rows: int
    """The number of documents or conversations."""
    empty: int
    is_filtered: bool = False
    """Whether `empty` includes the rows that `data.keep_rows` leaves out."""
    answer_if: str | None = None
    """Set for chat logs, of which `empty` counts the conversations that have no answer."""
    tokens: int
    training_share: float
    examples: list[Example] = field(default_factory=list)
    """The sample's conversations, before they are cut."""
    skipped: Skipped = field(default_factory=Skipped)
    separator: str | None = None
    """The end token's spelling, if the text has it on lines of its own."""

    @property
    def trained_share(self) -> float:
        """The part of the conversations' tokens that are labels."""
        labels = sum(int(np.count_nonzero(each & TRAINED)) for each in self.examples)
        return labels / max(1, sum(map(len, self.examples)))

    def sequences(self, length: int, *, packing: bool) -> int:
        """Estimate the training sequences of one epoch."""
        count = self.tokens / length
        if self.examples:
            lengths = list(map(len, cut(self.examples, length)))
            count = self.scale * (len(plan_rows(lengths, length)) if packing else len(lengths))
        return max(1, round(self.training_share * count))

    def loss_lines(self, length: int, *, with_empty: bool = True) -> list[str]:
        """Say how many rows are cut or skipped, and why."""
        skipped, about = self._skipped_at(length), "" if self.is_exact else "about "
        shortened = sum(len(each) > length for each in self.examples) - skipped["too_long"]
        empty = "skipped: empty" + ", or not kept by data.keep_rows" * self.is_filtered
        if self.answer_if is not None:
            empty += f", or a chat in which {printable(self.answer_if)} answers no message"
        elif self.examples:
            empty += ", or with a blank prompt"
        found = {f"cut to {length:,} tokens": self.scale * shortened, empty: self.empty * with_empty}
        for code, count in skipped.items():
            remedy = f"; {_TEMPLATE_REMEDIES[code]}" if code in _TEMPLATE_REMEDIES else ""
            found[f"skipped: {self._reason(code)}{remedy}"] = self.scale * count
        return [f"{about}{round(count):,} row(s) {text}" for text, count in found.items() if count]

    def check_usable(self, source: str, length: int) -> None:
        """Raise DataError if most conversations give no example."""
        if self.answer_if is not None and not self.rows:
            kept = " among those that meet data.keep_rows" if self.is_filtered else ""
            problem = f"{source}: no message with {self.answer_if!r} answers another{kept}"
            raise DataRefusal(problem, remedy="spell the speaker and the fields as the file does")
        if self.is_filtered and not self.rows:
            problem = f"{source}: none of the rows that were read meets data.keep_rows"
            unfiltered = Alternative("leave out the conditions", {"keep_rows": None})
            raise DataRefusal(problem, remedy="correct the conditions", alternatives=[unfiltered])
        if not self.rows and not self.tokens and self.empty:
            raise DataRefusal(
                f"{source}: every row that was read is blank", remedy="name the fields that hold the text"
            )
        skipped = self._skipped_at(length)
        if skipped.total() <= len(self.examples) - skipped["too_long"]:
            return
        code = skipped.most_common(1)[0][0]
        remedy = {
            "no_answer": "add the answers, or name their column with data.answer_field",
            "too_long": f"raise data.sequence_length from {length:,} to {self._longest:,}, or shorten the prompts",
            "too_large": "split them",
            **_TEMPLATE_REMEDIES,
        }.get(code, 'remove those rows, or set data.chat.template to "plain"')
        problem = f"{source}: most conversations can't be trained on: {self._reason(code)}"
        raise DataRefusal(problem, remedy=remedy, alternatives=self._alternatives(code))

    def skip_doubt(self, source: str, length: int) -> Doubt | None:
        """Doubt a run that skips many of the conversations that have an answer."""
        skipped = self._skipped_at(length)
        del skipped["no_answer"]
        share = skipped.total() / max(1, len(self.examples) + skipped.total() - skipped["too_long"])
        if share < LEFT_OUT_SHARE_MAX:
            return None
        codes = [code for code, _ in skipped.most_common()]
        problem = f"{source}: {share:.0%} of the conversations would be skipped: {'; '.join(map(self._reason, codes))}"
        return Doubt(problem, [each for code in codes for each in self._alternatives(code)], kind="skipped_chats")

    def cut_doubt(self, source: str, length: int, context: int | None) -> Doubt | None:
        """Doubt a run that cuts many answers before their end. `context` is the most that the model takes."""
        share, needed = self.lost_ends(length)
        if share < LEFT_OUT_SHARE_MAX:
            return None
        problem = (
            f"{source}: {share:.0%} of the conversations lose the end of their answer at {length:,} tokens, so the "
            "model may not learn to stop"
        )
        wanted = STEP * math.ceil(needed / STEP)
        context = context or wanted
        if needed <= context:
            longer = [Alternative("keep them whole", {"sequence_length": min(wanted, context)})]
        else:
            problem += f". They need up to {needed:,} tokens, and this model takes {context:,}"
            problem += "; shorten them, or choose another"
            longer = [Alternative("keep more of them", {"sequence_length": context})] * (context > length)
        return Doubt(problem, longer, kind="cut_answers")

    def doubts(self, source: str, length: int, context: int | None) -> list[Doubt]:
        return list(filter(None, (self.skip_doubt(source, length), self.cut_doubt(source, length, context))))

    def _alternatives(self, code: str) -> Sequence[Alternative]:
        longer = [Alternative("use longer sequences", {"sequence_length": self._longest})]
        return longer if code == "too_long" else _ALTERNATIVES.get(code, ())

    def lost_ends(self, length: int) -> tuple[float, int]:
        """Return the part of the conversations whose last answer would not end, and a length that holds nearly all."""
        needed = [int(np.flatnonzero(each & TRAINED).max(initial=0)) + 1 for each in self.examples] or [0]
        num_cut = sum(each > length for each in needed) - self._skipped_at(length)["too_long"]
        return num_cut / len(needed), int(np.quantile(needed, 0.99, method="higher"))

    @property
    def _longest(self) -> int:
        return max(map(len, self.examples), default=0)

    def _skipped_at(self, length: int) -> Counter[str]:
        return self.skipped.counts + Counter(too_long=len(self.examples) - len(cut(self.examples, length)))

    def _reason(self, code: str) -> str:
        return REASONS[code] + (f" ({printable(self.skipped.details[code])})" if code in self.skipped.details else "")


def survey(files: FileList, spec: DataSpec, encoder: Encoder, *, length: int, budget: int = 0) -> Survey:
    """Tokenise about `budget` bytes of the files. Examples are measured up to `length` tokens. Raises DataError."""
    budget = budget or SAMPLE_BYTES
    records, empty, read_scale = read_sample(files, spec.seed, budget)
    content = sum(len(each.content) for each in records)
    step = max(1, round(content / budget))
    are_rows = all(each.is_table and not each.has_long_rows for each in files.train)
    common: dict[str, Any] = {
        "is_exact": read_scale == step == 1,
        "rows": round(read_scale * sum(each.ends or are_rows for each in records)),
        "empty": round(read_scale * empty),
        "is_filtered": any(each.is_filtered for each in files.train),
        "answer_if": next((each.reading.rows.answer_if for each in files.train if each.reading), None),
        "training_share": 1.0 if files.heldout else 1.0 - spec.heldout_share,
    }
    if files.is_chat:
        assert isinstance(encoder, ChatEncoder)
        conversations = [each.content for each in records if isinstance(each.content, Conversation)]
        chosen, skipped = sorted(conversations, key=record_hash)[::step], Skipped()
        examples = list(encoder.examples(chosen, length, skipped))
        scale = read_scale * content / max(1, sum(map(len, chosen)))
        tokens = round(scale * sum(map(len, examples)))
        return Survey(**common, scale=scale, tokens=tokens, examples=examples, skipped=skipped)
    separator = encoder.spelled_separator(each.content for each in records if isinstance(each.content, str))
    pieces = records if step == 1 else [piece for each in records for piece in text_pieces(each)][::step]
    scale = read_scale * content / max(1, sum(len(each.content) for each in pieces))
    return Survey(**common, scale=scale, tokens=round(scale * encoder.count(pieces)), separator=separator)


def text_pieces(record: CorpusRecord) -> Iterator[CorpusRecord]:
    content = record.content
    assert not isinstance(content, Conversation)
    for start in range(0, max(1, len(content)), _TEXT_PIECE):
        yield CorpusRecord(content[start : start + _TEXT_PIECE], record.ends and start + _TEXT_PIECE >= len(content))


def read_sample(files: FileList, seed: int, budget: int) -> tuple[list[CorpusRecord], int, float]:
    """Return records from all over the corpus, the empty rows among them, and the corpus's size relative to theirs."""
    remote = is_remote(files.root)
    order = CorpusOrder(files.train, block_bytes=SAMPLE_BYTES, seed=seed)
    with closing(Reader(Location(files.root))) as reader:
        size = budget
        while True:
            order.num_empty = 0
            count, skip = (8, size) if remote else (64, SKIP_BYTES_MAX if order.size <= SKIP_BYTES_MAX else size)
            ranges = [(0, order.size)] if order.size <= 2 * size else list(_ranges(order, size, count, skip))
            records = [record for start, stop in ranges for _, record in order.read(reader, start, stop)]
            covered = sum(stop - start for start, stop in ranges)
            is_enough = len(records) >= ROWS_MIN or any(not each.ends for each in records)
            has_met_a_row = records or order.num_empty
            if is_enough or covered == order.size or (size >= READ_BYTES_MAX and has_met_a_row):
                return records, order.num_empty, order.size / max(1, covered)
            wanted = size * max(2, math.ceil(1.5 * ROWS_MIN / max(1, len(records))))
            size = min(READ_BYTES_MAX, wanted) if size < READ_BYTES_MAX else 2 * size


def _ranges(order: CorpusOrder, size: int, count: int, skip: int) -> Iterator[tuple[int, int]]:
    """Yield `count` evenly spread offset ranges that total about `size` bytes.

    A range more than `skip` bytes into its block moves back towards the block's start, which is cheap to seek to.
    """
    width, stop = size // count, 0
    for offset in np.linspace(0, order.size, count, endpoint=False).astype(np.int64).tolist():
        start = offset if offset - order.block_start(offset) <= skip else order.block_start(offset)
        start = max(start, stop)
        stop = min(order.size, start + width)
        yield start, stop
