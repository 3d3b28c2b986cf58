"""The README's result: with its defaults, `finetune` teaches a chat model its answers, and says to keep it."""

import math
from dataclasses import replace

import pytest

from tests.journeys import checks, models, reference, task
from tests.journeys.choices import Journey
from tests.journeys.group import FinetuneRun

JOURNEY = Journey.named("calm-llama_wide-default-defaults-messages-finetune-syncer_folder-1")
MODEL = replace(JOURNEY.model, name="llama_wide_gentle", pretraining_rate=0.002)
"""At the usual rate, some seeds give a base that ignores the question, on which a plain LoRA loop stalls too."""


@pytest.mark.slow
@pytest.mark.integration
@pytest.mark.paced
def test_a_model_that_has_learned_its_answers_is_kept(tmp_path):
    training, unseen = task.predictable_examples()
    base = models.model_folder(MODEL)
    with FinetuneRun(tmp_path, JOURNEY.with_test_data(tmp_path, unseen), base) as run:
        task.write_messages(tmp_path / "rows.jsonl", training)
        run.finetune("model")
        run.wait_ready(run.learners)
        run.allow(math.inf)
        run.expect_end(run.owner)
        said = " ".join(run.log(run.owner).split())
        status = run.ask("status", run.folder)

    export = checks.Export(tmp_path / "model")
    checks.rows_have_the_reported_loss(status, export, unseen)
    first, *_, final = status["samples"]["scores"]
    assert first["right"] == reference.count_right(*reference.load(base), unseen)
    right = reference.count_right(export.model, export.tokenizer, unseen)
    assert final["right"] == pytest.approx(right, abs=1)  # the export is rounded to bfloat16
    assert f"The model gets {final['right'] / len(unseen):.0%} of {len(unseen)} held-out rows exactly right" in said
    assert "Verdict: Keep this model. It does better on your data" in said
    assert "Measured by the owner's machine. " in said
    print(said[-900:])
