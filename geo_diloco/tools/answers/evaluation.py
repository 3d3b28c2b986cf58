"""Answer the questions of a file with one or two models, and add up the scores."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import islice
from typing import Any

import torch

from geo_diloco.common.scoring import (
    form_of,
    is_exact,
    is_valid,
    share_interval,
    without_reasoning,
    word_overlap,
    words,
)
from geo_diloco.data.multiple_choice import ChoiceQuestion
from geo_diloco.data.tokenizer import Encoder
from geo_diloco.data.tokenizer_files import adds_bos
from geo_diloco.devices.accelerators import free_memory, uses_main_memory
from geo_diloco.errors import DataError
from geo_diloco.learner.evaluation.likelihood import Chosen, choose
from geo_diloco.models.batches import BatchGenerator, Completion
from geo_diloco.models.conversation import ChatModel
from geo_diloco.models.pretrained import BYTE_VOCABULARY_MAX
from geo_diloco.node.machine.memory import available_memory
from geo_diloco.tools.answers.questions import Question

WINDOW_ROWS = 2048
"""The questions that are held at a time, and sorted by length."""
LABEL_WORDS_MAX = 6
LABEL_CHARACTERS_MAX = 80
KINDS_MAX = 20_000
"""The most labels, and the most kinds of confusion, that are counted."""
CONFUSIONS_SHOWN = 5


@dataclass
class Prediction:
    """The result for one answer of a row."""

    row: int
    prompt: str
    expected: str | None = None
    completions: dict[str, Completion] = field(default_factory=dict)
    """By the name of the model."""
    skipped: str | None = None
    """Why it was not asked."""
    turn: int = 1
    is_call: bool = False

    def record(self, names: Iterable[str]) -> dict[str, Any]:
        record: dict[str, Any] = {"row": self.row, "prompt": self.prompt, "expected": self.expected}
        for name in sorted(names, key=lambda each: each != "model"):
            prefix = "" if name == "model" else f"{name}_"
            values = dict.fromkeys(("prediction", "exact_match", "word_overlap", "cut_off")) | self.result(name)
            record |= {prefix + key: value for key, value in values.items()}
        return record | {"skipped": self.skipped, "turn": self.turn}

    def result(self, name: str) -> dict[str, Any]:
        if name not in self.completions:
            return {}
        text, has_ended = self.completions[name]
        answer = without_reasoning(text)
        result: dict[str, Any] = {"prediction": answer, "cut_off": not has_ended}
        if self.expected is not None:
            result["exact_match"] = is_exact(answer, self.expected)
            result["word_overlap"] = round(word_overlap(answer, self.expected), 4)
        return result


def predict(
    models: Mapping[str, ChatModel], questions: Iterable[Question], max_tokens: int, advance: Callable[[int], None]
) -> Iterator[Prediction]:
    """Yield a prediction for each question, in order. `advance` gets the number of answers that were just settled."""
    chat = models["model"]
    memory = _free_bytes(chat.model.device) // 2
    generators = {name: BatchGenerator(each, max_tokens, memory) for name, each in models.items()}
    remaining = iter(questions)
    row = 0
    while window := list(islice(remaining, WINDOW_ROWS)):
        predictions = []
        prompts = {}
        for place, question in enumerate(window):
            row += question.turn == 1
            predictions.append(Prediction(row, question.text, turn=question.turn))
            try:
                prompts[place] = _prepare(chat, question, predictions[place])
            except DataError as error:
                predictions[place].skipped = error.problem
                advance(len(models))
        for name, generator in generators.items():
            for place, completion in generator.complete(prompts):
                predictions[place].completions[name] = completion
                advance(1)
        yield from predictions


def _prepare(chat: ChatModel, question: Question, prediction: Prediction) -> list[int]:
    """Fill in the right answer, and return the prompt. Raises DataError if the row can't be asked."""
    if not question.messages:
        raise DataError("it has no prompt, or --keep-rows leaves it out")
    if question.answer is not None:
        prediction.expected = without_reasoning(chat.written(question.answer, question.messages, question.tools))
        prediction.is_call = bool(question.answer.get("tool_calls")) or form_of(prediction.expected) == "tool_call"
    return chat.prompt(question.messages, question.tools)


def choose_with(chat: ChatModel, questions: Sequence[ChoiceQuestion], advance: Callable[[int], None]) -> list[Chosen]:
    """Answer multiple-choice questions by likelihood. Raises DataError or ModelError."""
    vocabulary = chat.model.get_input_embeddings().weight.shape[0]
    if chat.tokenizer is None and vocabulary > BYTE_VOCABULARY_MAX:
        raise DataError("this model has no tokenizer, so it can't read questions", remedy="give token files")
    has_bos = chat.tokenizer is not None and adds_bos(chat.tokenizer)
    answers = []
    with chat.context(), chat.precision():
        for chosen in choose(chat.model, Encoder(chat.tokenizer, vocabulary=vocabulary, bos=has_bos), questions):
            answers.append(chosen)
            advance(1)
    return answers


def choice_records(
    questions: Sequence[ChoiceQuestion], answers: Mapping[str, Sequence[Chosen]]
) -> Iterator[dict[str, Any]]:
    """Yield the rows of `--predictions`. `answers` is by the name of the model."""
    for place, question in enumerate(questions):
        record = {"row": question.row, "prompt": question.prompt, "expected": question.choices[question.answer]}
        for name, chosen in answers.items():
            prefix = "" if name == "model" else f"{name}_"
            record[f"{prefix}prediction"] = question.choices[chosen[place].likeliest]
            record[f"{prefix}normalised_prediction"] = question.choices[chosen[place].likeliest_per_character]
        yield record


def _free_bytes(device: torch.device) -> int:
    return available_memory() if uses_main_memory(device) else free_memory(device)


class AnswerTotals:
    """The totals of one model."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._counts: Counter[str] = Counter()
        self._overlap = 0.0
        self._forms: dict[str, Counter[str]] = {}
        self._labels: set[str] = set()
        self._confusions: Counter[tuple[str, str]] = Counter()

    def add(self, prediction: Prediction) -> None:
        result = prediction.result(self._name)
        self._counts.update(rows=int(prediction.turn == 1), turns=1)
        self._counts.update(skipped=int(not result), cut_off=int(result.get("cut_off", False)))
        expected = prediction.expected
        if expected is None or not result:
            return
        self._counts.update(scored=1, right=int(result["exact_match"]))
        if prediction.is_call:
            self._counts.update(calls=1, right_calls=int(result["exact_match"]))
        self._overlap += result["word_overlap"]
        if (form := form_of(expected)) != "text":
            self._forms.setdefault(form, Counter()).update(rows=1, valid=int(is_valid(result["prediction"], form)))
        elif len(expected) > LABEL_CHARACTERS_MAX or len(words(expected)) > LABEL_WORDS_MAX:
            self._counts["long"] += 1
        else:
            self._add_label(expected, result["prediction"])

    def _add_label(self, expected: str, answer: str) -> None:
        self._counts["short"] += 1
        if len(self._labels) < KINDS_MAX:
            self._labels.add(expected)
        pair = (expected, answer[:LABEL_CHARACTERS_MAX])
        has_room = pair in self._confusions or len(self._confusions) < KINDS_MAX
        if answer != expected and has_room:
            self._confusions[pair] += 1

    @property
    def has_long_answers(self) -> bool:
        return self._counts["long"] > 0

    def summary(self) -> dict[str, Any]:
        """Return the figures of `--json`. Shares are None if no row has a right answer."""
        counts = self._counts
        scored = counts["scored"]
        has_labels = 2 * counts["short"] > scored and len(self._labels) < counts["short"]
        confusions = self._confusions.most_common(CONFUSIONS_SHOWN) if has_labels else []
        return {
            **{key: counts[key] for key in ("rows", "turns", "skipped", "cut_off")},
            **_shares(counts["right"], scored),
            "calls": _shares(counts["right_calls"], counts["calls"]),
            "word_overlap": self._overlap / scored if scored else None,
            "forms": self._forms,
            "confusions": [{"expected": pair[0], "prediction": pair[1], "rows": rows} for pair, rows in confusions],
        }


def _shares(right: int, scored: int) -> dict[str, Any]:
    return {
        "scored": scored,
        "right": right,
        "exact_match": right / scored if scored else None,
        "exact_match_interval": share_interval(right, scored) if scored else None,
    }
