"""Multiple-choice rows, and a plain loop that scores them."""

import json

import torch

from tests.support.model_folders import tiny_model

WORDS = ["a river", "seven", "the old bridge", "no", "under each stone", "import os", "Zürich"]
ROWS = [
    {
        "question": f"What is at number {number}?",
        "choices": [WORDS[(number + step) % len(WORDS)] for step in (0, 1, 3)],
        "answer": number % 3,
    }
    for number in range(16)
]


def write_rows(path, rows=ROWS):
    path.parent.mkdir(exist_ok=True)
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return path


def sharp_model():
    """A random model would give every token the same likelihood."""
    torch.manual_seed(0)
    model = tiny_model()
    with torch.no_grad():
        for weight in model.parameters():
            weight.mul_(5)
    return model


@torch.no_grad()
def plain_choices(model, tokenizer):
    """Return the likeliest choice of each row, and the likeliest per character."""
    chosen = []
    for row in ROWS:
        prompt = f"Question: {row['question']}\nAnswer:"
        sums = {}
        for choice in row["choices"]:
            tokens = tokenizer.encode(f"{prompt} {choice}")
            count = len(tokens) - len(tokenizer.encode(prompt))
            tokens = torch.tensor(tokens[-model.config.max_position_embeddings - 1 :])
            each = model(tokens[None, :-1]).logits[0].log_softmax(-1).gather(1, tokens[1:, None])
            sums[choice] = each[-count:].sum().item()
        chosen.append((max(sums, key=sums.get), max(sums, key=lambda choice: sums[choice] / len(choice))))
    return chosen


def plain_scores(model, tokenizer):
    right = [row["choices"][row["answer"]] for row in ROWS]
    columns = zip(*plain_choices(model, tokenizer), strict=True)
    shares = [sum(a == b for a, b in zip(column, right, strict=True)) / len(ROWS) for column in columns]
    return dict(zip(("acc", "acc_norm"), shares, strict=True))
