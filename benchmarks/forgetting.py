"""Measure simple remedies for forgetting, on a small chat fine-tune that forgets.

    python -m benchmarks.forgetting [--model NAME]

A plain loop trains LoRA adapters on the rows about the shop in the `example` chats, without its general rows. Each
arm is scored by greedy answers: to ten reworded questions about the shop, and to the report's general questions that
the base answers rightly. `--score FOLDER` instead scores an export on those ten and on ten further general questions.
"""

from __future__ import annotations

import argparse
import json
import random
import re
import sys
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import peft
import peft.helpers
import torch
import transformers

from geo_diloco.common.general_prompts import GENERAL_QUESTIONS, answered_rightly
from geo_diloco.planning.data_keys import source_path

CHATS = Path(source_path("example"))
RATE = 1e-3
EPOCHS = 3
BATCH = 8
REHEARSAL_TOKENS = 32
TOPICS = {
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
REHEARSAL_PROMPTS = tuple(form.format(topic) for form, topics in TOPICS.items() for topic in topics.split(", "))
"""The base answers these for the arm that mixes in its own answers. None is a question that is scored."""
REWORDED = {
    "I'd like to visit on a Monday. What time do you unlock the doors?": "nine",
    "Will anyone be there if I drop in this Saturday?": "ten to two",
    "Whereabouts is your place?": "lighthouse",
    "Could you get the order to my house?": "bicycle",
    "I changed my mind. Is it possible to return what I bought?": "forty",
    "For how long does the guarantee cover a lamp?": "seven",
    "How much would it be to have my lamp fixed?": "twelve",
    "Who is the person that owns this place?": "sailor",
    "Which of your lamps do people like most?": "firefly",
    "What can I use to pay?": "cash",
}
FURTHER_GENERAL = {
    "What is the capital of Italy?": "rome",
    "What is the capital of Germany?": "berlin",
    "Which planet is called the red planet?": "mars",
    "Who wrote Hamlet?": "shakespeare",
    "How many months are in a year?": "twelve|12",
    "In which country are the pyramids of Giza?": "egypt",
    "What is the chemical symbol for gold?": "au",
    "In which city is the Eiffel Tower?": "paris",
    "Who was the first president of the United States?": "washington",
    "What is the largest animal?": "whale",
    "What is the capital of Spain?": "madrid",
    "Which planet is closest to the Sun?": "mercury",
    "Who wrote the novel 1984?": "orwell",
    "What is the opposite of up?": "down",
    "In which country is the Great Wall?": "china",
    "What is the currency of Japan?": "yen",
    "Which language is spoken in Mexico?": "spanish",
    "What colour is a banana?": "yellow",
}
"""An export is scored on the first ten of these that its base answers rightly."""


@torch.no_grad()
def answers(model: Any, tokenizer: Any, questions: list[str], count: int = 24) -> dict[str, str]:
    chats = [[{"role": "user", "content": each}] for each in questions]
    inputs = tokenizer.apply_chat_template(chats, add_generation_prompt=True, padding=True, return_tensors="pt")
    output = model.eval().generate(**inputs, max_new_tokens=count, do_sample=False)
    texts = tokenizer.batch_decode(output[:, inputs["input_ids"].shape[1] :], skip_special_tokens=True)
    return dict(zip(questions, texts, strict=True))


def right(found: dict[str, str], wanted: dict[str, str]) -> set[str]:
    return {each for each, words in wanted.items() if re.search(rf"\b({words})\b", found[each], re.IGNORECASE)}


def shop_rows() -> list[tuple[str, str]]:
    """Return the rows whose answers recur, which are those about the shop."""
    rows = [(row["prompt"], row["completion"]) for row in map(json.loads, CHATS.read_text().splitlines())]
    counts = Counter(answer for _, answer in rows)
    return [row for row in rows if counts[row[1]] > 1][:100]


def batch_of(tokenizer: Any, rows: list[tuple[str, str]], unfinished: set[str]) -> dict[str, torch.Tensor]:
    """Answers in `unfinished` were cut, so they get no end token."""
    examples = []
    for question, answer in rows:
        chat = [{"role": "user", "content": question}]
        prompt = tokenizer.apply_chat_template(chat, add_generation_prompt=True)["input_ids"]
        rest = tokenizer.encode(answer + tokenizer.eos_token * (answer not in unfinished), add_special_tokens=False)
        examples.append((prompt + rest, [-100] * len(prompt) + rest))
    width = max(len(tokens) for tokens, _ in examples)
    return {
        "input_ids": torch.tensor([tokens + [0] * (width - len(tokens)) for tokens, _ in examples]),
        "labels": torch.tensor([labels + [-100] * (width - len(labels)) for _, labels in examples]),
    }


def train(model: Any, tokenizer: Any, rows: list[tuple[str, str]], unfinished: set[str]) -> Iterator[int]:
    """Train new adapters at a constant rate, and yield after each epoch."""
    torch.manual_seed(0)
    for layer in model.modules():
        if isinstance(layer, peft.tuners.lora.LoraLayer):
            layer.reset_lora_parameters("default", True)
    optimizer = torch.optim.AdamW([each for each in model.parameters() if each.requires_grad], RATE)
    for epoch in range(1, EPOCHS + 1):
        order = random.Random(epoch).sample(rows, len(rows))
        for start in range(0, len(order), BATCH):
            model.train()(**batch_of(tokenizer, order[start : start + BATCH], unfinished)).loss.backward()
            torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
            optimizer.zero_grad()
        yield epoch


def compare_remedies(base: Any, tokenizer: Any) -> None:
    general = [each.question for each in GENERAL_QUESTIONS]
    known = answered_rightly(answers(base, tokenizer, general))
    own = answers(base, tokenizer, list(REHEARSAL_PROMPTS), REHEARSAL_TOKENS)
    unfinished = {each for each in own.values() if len(tokenizer.encode(each)) >= REHEARSAL_TOKENS - 1}
    model = peft.get_peft_model(base, peft.LoraConfig(r=16, lora_alpha=32, target_modules="all-linear"))

    def score(arm: str) -> None:
        found = answers(model, tokenizer, [*REWORDED, *general])
        kept = known & answered_rightly(found)
        print(f"{arm}: shop {len(right(found, REWORDED))} of 10, general {len(kept)} of {len(known)}", flush=True)

    for epoch in train(model, tokenizer, shop_rows(), set()):
        score(f"{epoch} epochs")
    for scale in (0.75, 0.5):
        with peft.helpers.rescale_adapter_scale(model, scale):
            score(f"{EPOCHS} epochs, adapter scaled by {scale}")
    list(train(model, tokenizer, shop_rows() + list(own.items()), unfinished))
    score(f"{EPOCHS} epochs, with {len(own)} of the base's own answers")


def score_export(base: Any, tokenizer: Any, folder: str) -> None:
    known_by_base = right(answers(base, tokenizer, list(FURTHER_GENERAL)), FURTHER_GENERAL)
    known = set([each for each in FURTHER_GENERAL if each in known_by_base][:10])
    model = transformers.AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32)
    found = answers(model, tokenizer, [*REWORDED, *FURTHER_GENERAL])
    print(json.dumps(found, indent=2), file=sys.stderr)
    kept = known & right(found, FURTHER_GENERAL)
    print(f"shop {len(right(found, REWORDED))} of 10, general {len(kept)} of {len(known)}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct")
    parser.add_argument("--score", metavar="FOLDER")
    options = parser.parse_args()
    tokenizer = transformers.AutoTokenizer.from_pretrained(options.model, padding_side="left")
    base = transformers.AutoModelForCausalLM.from_pretrained(options.model, dtype=torch.float32)
    if options.score:
        score_export(base, tokenizer, options.score)
    else:
        compare_remedies(base, tokenizer)


if __name__ == "__main__":
    main()
