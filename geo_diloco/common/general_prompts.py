"""General prompts, which show whether a fine-tune has forgotten what its base knew, and keep it from forgetting."""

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

_TOPICS = {
    "What is the capital of {}?": "Peru, Norway, Egypt, Canada, India, Poland, Ghana, Chile",
    "What is {}?": "a volcano, inflation, a noun, a virus, gravity, a sonnet, a glacier, democracy, an atom, a prime",
    "Who was {}?": "Marie Curie, Napoleon, Jane Austen, Mozart, Cleopatra, Nelson Mandela, Isaac Newton, Confucius",
    "Where is {}?": "the Sahara, the Amazon, Iceland, the Taj Mahal, the Danube, Sydney",
    "How many {}?": "legs has a spider, sides has a hexagon, hours are in a day, players are in a football team",
    "Why {}?": "is the sky blue, do we sleep, does ice float, do leaves fall, does bread rise, do birds migrate",
    "How do I {}?": "boil an egg, tie a knot, save money, learn to swim, reverse a list in Python, plant a tree",
    "Which {}?": "animal is the fastest, metal is liquid, gas do we breathe, river flows through Rome, bird cannot fly",
    "When did {}?": "people land on the Moon, the Berlin Wall fall, the dinosaurs die out, printing begin",
    "Name three {}.": "fruits, musical instruments, rivers, programming languages, mammals, sports",
    "Write a sentence about {}.": "the sea, a birthday, winter, friendship, a train journey",
    "Translate into {}": "Spanish: Good morning., French: Thank you., German: I am hungry.",
    "What is {} in numbers?": "12 plus 9, half of 50, 6 times 7, 100 minus 35",
    "What do {}?": "cows eat, plants need, nurses do, magnets attract, architects do",
}
REHEARSAL_PROMPTS = tuple(form.format(topic) for form, topics in _TOPICS.items() for topic in topics.split(", "))
"""Training on the base's answers to these keeps it general. None is a general question, so the report stays honest."""


def answered_rightly(answers: Mapping[str, str]) -> set[str]:
    """Return the general questions, or their beginnings, that have a right answer."""
    known = (prompt for prompt in answers if prompt in _WORDS)
    return {prompt for prompt in known if re.search(rf"\b({_WORDS[prompt]})", answers[prompt], re.IGNORECASE)}
