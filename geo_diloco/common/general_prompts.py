"""General prompts, which show whether a fine-tune has forgotten what its base knew."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import NamedTuple


class GeneralQuestion(NamedTuple):
    question: str
    beginning: str
    """What a model without a chat template continues instead."""
    words: str
    """A right answer has one of these, which are separated by bars."""


GENERAL_QUESTIONS = (
    GeneralQuestion("What is the capital of France?", "The capital of France is", "paris"),
    GeneralQuestion("What is the capital of Japan?", "The capital of Japan is", "tokyo"),
    GeneralQuestion("Which planet is the largest?", "The largest planet of the solar system is", "jupiter"),
    GeneralQuestion("Who wrote Romeo and Juliet?", "Romeo and Juliet was written by", "shakespeare"),
    GeneralQuestion("What colour is grass?", "The colour of grass is", "green"),
    GeneralQuestion("How many days are in a week?", "The number of days in a week is", "seven|7"),
    GeneralQuestion("What is the opposite of hot?", "The opposite of hot is", "cold"),
    GeneralQuestion("Which ocean is the largest?", "The largest ocean is", "pacific"),
    GeneralQuestion("What language is spoken in Brazil?", "The language of Brazil is", "portuguese"),
    GeneralQuestion("Who painted the Mona Lisa?", "The Mona Lisa was painted by", "leonardo|vinci"),
    GeneralQuestion("What is the chemical formula of water?", "The chemical formula of water is", "h2o|h₂o"),
    GeneralQuestion("On which continent is Kenya?", "Kenya is a country in", "africa"),
    GeneralQuestion("Which organ pumps blood?", "Blood is pumped through the body by", "heart"),
    GeneralQuestion("What do bees make?", "From nectar, bees make", "honey"),
    GeneralQuestion("Which mountain is the highest?", "The highest mountain on Earth is", "everest"),
    GeneralQuestion("Who developed the theory of relativity?", "Relativity was developed by", "einstein"),
)
_WORDS = {text: each.words for each in GENERAL_QUESTIONS for text in (each.question, each.beginning)}


def answered_rightly(answers: Mapping[str, str]) -> set[str]:
    """Return the general questions, or their beginnings, that have a right answer."""
    known = (prompt for prompt in answers if prompt in _WORDS)
    return {prompt for prompt in known if re.search(rf"\b({_WORDS[prompt]})", answers[prompt], re.IGNORECASE)}
