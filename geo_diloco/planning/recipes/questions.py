"""Choose how many of the owner's multiple-choice questions a run scores."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from statistics import fmean

from geo_diloco.data.multiple_choice import named_questions
from geo_diloco.learner.evaluation.cost import SLOW_S, forward_seconds
from geo_diloco.manifest import EvalSpec
from geo_diloco.planning.recipes.recipe import Recipe

QUESTIONS_MIN = 20
TOKEN_CHARACTERS = 3


def with_questions(spec: EvalSpec, files: Sequence[str], recipe: Recipe, note: Callable[[str], None]) -> EvalSpec:
    """Take as many as a learner scores in half of `SLOW_S`. Raises DataError."""
    spec = replace(spec, choices=tuple(str(Path(each).expanduser().absolute()) for each in files))
    named = named_questions(spec)
    characters = sum(  # of one question from each file
        fmean(sum(len(each.prompt) + len(choice) for choice in each.choices) for each in questions)
        for questions in named.values()
    )
    tokens = round(characters / (1 if recipe.manifest.data.tokenizer == "bytes" else TOKEN_CHARACTERS))
    affordable = int(SLOW_S / 2 / forward_seconds(recipe.parameters, tokens, on_gpu=recipe.on_gpu))
    count = min(EvalSpec.questions, max(QUESTIONS_MIN, affordable))
    for name, questions in named.items():
        note(f"{name}: the run scores {min(count, len(questions)):,} of {len(questions):,} multiple-choice questions")
    return replace(spec, questions=count)
