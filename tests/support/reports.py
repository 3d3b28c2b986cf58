"""Statuses of finished fine-tunes, from which a report is made."""

from geo_diloco.common.general_prompts import GENERAL_QUESTIONS
from geo_diloco.runtime.wire.status import RunStatus


def general_answers(right):
    return {
        each.question: each.words.split("|")[0] if number < right else "A lamp shop."
        for number, each in enumerate(GENERAL_QUESTIONS)
    }


def finished_status(losses, *, training=None, known=12, kept=12, text="Hello", right=(), **samples):
    """`losses` are spread evenly over three epochs. `text` is the prompt and each answer.

    `right` has the exact answers of 100, for each loss.
    """
    commits = len(losses) - 1
    before = {"commits": 0, "answers": [f"before {text}"], "ends": [False], "general": general_answers(known)}
    after = {"commits": commits, "answers": [f"after {text}"], "ends": [True], "general": general_answers(kept)}
    rows = {"rows_id": "ab", "num_rows": 50, "is_chat": True, "prompts": [text], "expected": [f"right {text}"]}
    rows["scores"] = [{"commit": number, "right": each, "rows": 100} for number, each in enumerate(right)]
    return RunStatus.model_validate(
        {
            "run": "ab" * 20,
            "finished": True,
            "progress": 1.0,
            "commits": commits,
            "tokens_total": 1000 * commits,
            "epoch": 3.0,
            "curve": [(number + 1, number, 1000 * number, loss) for number, loss in enumerate(losses)],
            "training": [(1000 * commits, losses[-1] if training is None else training, 1e-4)],
            "rules": {"learning_rate": {"value": 2e-4}},
            "samples": rows | {"before": before, "after": after} | samples,
        }
    )
