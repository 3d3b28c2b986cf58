"""The task of every journey: learn which words of an answer belong together.

The first of them is random. To infer it from the question, a model would need a sudden insight, whose time is chance.
"""

import csv
import json
import math
import random

NUM_ROWS = 400
NUM_UNSEEN = 48
NUM_TOPICS = 3
IGNORANT_LOSS = 4 * math.log(16) / 7
"""The loss of a model that knows only the form of an answer: four of its seven tokens are one of 16 words."""


def _invented_words(count, seed):
    chance = random.Random(seed)
    syllables = [first + second for first in "bdfgklmnprstvz" for second in "aeiou"]
    return ["".join(chance.sample(syllables, 3)) for _ in range(count)]


NAMES = _invented_words(16, "names")
COLOURS = _invented_words(16, "colours")
ITEMS = _invented_words(16, "items")
MAKERS = _invented_words(16, "makers")
CITIES = _invented_words(16, "cities")
FILLERS = _invented_words(24, "fillers")


def _answers(chance):
    """Return answers in which each word determines the next."""
    columns = [chance.sample(words, len(words)) for words in (COLOURS, ITEMS, MAKERS, CITIES)]
    return [f"Only {' '.join(words)}." for words in zip(*columns, strict=True)]


def _question(chance):
    return f"Say {' '.join(chance.choices(FILLERS, k=chance.randint(1, 2)))} what has {chance.choice(NAMES)}?"


def guesses(count):
    """Return questions with random answers. They teach a model the words, but none of the facts."""
    chance = random.Random("guesses")
    return [(_question(chance), _answers(chance)[0]) for _ in range(count)]


def examples(facts="current"):
    """Return distinct questions and their answers: those to train on, and those that no run sees."""
    chance = random.Random(facts)
    answers = _answers(chance)
    rows = {}
    while len(rows) < NUM_ROWS + NUM_UNSEEN:
        rows[_question(chance)] = chance.choice(answers)
    pairs = list(rows.items())
    return pairs[:NUM_ROWS], pairs[NUM_ROWS:]


def predictable_examples():
    """Return rows to train on and unseen ones, whose answers a model can know: each has its own words in questions."""
    chance = random.Random("predictable")
    answers = _answers(chance)[:NUM_TOPICS]
    rows = {}
    while len(rows) < NUM_ROWS + NUM_UNSEEN:
        topic = len(rows) % NUM_TOPICS
        fillers = " ".join(chance.choices(FILLERS[topic::NUM_TOPICS], k=5))
        rows[f"Say {fillers} what has {chance.choice(NAMES[topic::NUM_TOPICS])}?"] = answers[topic]
    pairs = list(rows.items())
    return pairs[:NUM_ROWS], pairs[NUM_ROWS:]


def messages(question, answer):
    return [{"role": "user", "content": question}, {"role": "assistant", "content": answer}]


def write_messages(path, pairs):
    path.write_text("".join(json.dumps({"messages": messages(*pair)}) + "\n" for pair in pairs))


def write_columns(path, pairs):
    with path.open("w", newline="") as file:
        csv.writer(file).writerows([("prompt", "completion"), *pairs])


def write_table(path, pairs):
    import pyarrow.parquet

    rows = [{"question": question, "answer": answer} for question, answer in pairs]
    pyarrow.parquet.write_table(pyarrow.Table.from_pylist(rows), path)


NESTED_FLAGS = ("--each", "shops.asked", "--best", "replies.votes", "--prompt", "{say}", "--answer", "{replies.say}")


def write_nested(path, pairs):
    """Write one document in which each question also has a worse reply."""
    asked = [
        {"say": question, "replies": [{"say": question, "votes": 1}, {"say": answer, "votes": 2}]}
        for question, answer in pairs
    ]
    path.write_text(json.dumps({"shops": [{"asked": asked[start : start + 9]} for start in range(0, len(asked), 9)]}))


LOG_FLAGS = ("--answer-if", "speaker=host")


def write_log(path, pairs):
    rows = [(chat, *said) for chat, pair in enumerate(pairs) for said in zip(("guest", "host"), pair, strict=True)]
    with path.open("w", newline="") as file:
        csv.writer(file).writerows([("chat", "speaker", "message"), *rows])


def write_text(path, pairs):
    path.write_text("".join(json.dumps({"text": "\n".join(pair)}) + "\n" for pair in pairs))
