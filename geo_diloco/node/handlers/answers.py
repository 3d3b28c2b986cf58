"""Generate answers on the evaluation model: to the manifest's prompts, and for a fine-tune's report."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any

from geo_diloco.node.context import NodeContext
from geo_diloco.node.folder.corpus_summary import read_summary
from geo_diloco.node.folder.samples import read_samples, write_samples
from geo_diloco.node.handlers.evaluation_model import EvaluationModel, ForwardInterrupted
from geo_diloco.runtime.storage.archive import SnapshotArchive, best_snapshot
from geo_diloco.runtime.wire.samples import SampledAnswers, SamplesInfo
from geo_diloco.runtime.wire.status import AnswersInfo
from geo_diloco.training.evaluation.samples import describe_heldout, generate_answers, has_report, sample_answers
from geo_diloco.training.models.hub import one_line

ANSWERS_KEPT = 4
"""The number of sets of prompt answers in the status: the first set and the newest ones."""


class AnswerKeeper:
    """Holds the answers for the status. Its methods block, and those with a model need it loaded and locked."""

    def __init__(self, ctx: NodeContext, earlier: list[AnswersInfo]) -> None:
        self._ctx = ctx
        self.answers = earlier[-ANSWERS_KEPT:]
        self.samples = read_samples(ctx.run_dir)
        self._changing = threading.Lock()

    def answer_prompts(self, model: EvaluationModel, commit: int) -> None:
        manifest = self._ctx.manifest
        if not (manifest.evaluation.prompts and model.can_run) or commit in (each.commits for each in self.answers):
            return
        with self._reporting_failure("the prompts can't be answered"):
            texts = generate_answers(model.module, manifest, self._ctx.run_dir.assets)
            first, *later = [*self.answers, AnswersInfo(commits=commit, texts=[each[:2000] for each in texts])]
            self.answers = [first, *later[1 - ANSWERS_KEPT :]]

    def lacks_sample(self, commit: int) -> bool:
        """Return whether the report needs answers at this commit, which is the first or the last."""
        samples = self.samples or SamplesInfo()
        kept = samples.after if commit else samples.before
        return has_report(self._ctx.manifest) and (kept is None or kept.commits != commit)

    def can_add_sample(self, commit: int) -> bool:
        """Return whether `sample` has anything to do at the last commit."""
        return self.lacks_sample(commit) or (self.keeps_base and self.lacks_sample(0))

    @property
    def keeps_base(self) -> bool:
        """Whether the model before training can answer at any time, by disabling the adapter."""
        lora = self._ctx.manifest.model.lora
        return lora is not None and lora.adapter is None

    def sample(self, model: EvaluationModel, commit: int) -> None:
        ctx = self._ctx

        def answer(commits: int) -> None:
            found = sample_answers(module, ctx.manifest, ctx.run_dir.assets, model.evaluator.batches())
            self.keep(SampledAnswers(commits=commits, **found))

        module: Any = model.module
        with self._reporting_failure("the report's prompts can't be answered"):
            if self.lacks_sample(commit):
                answer(commit)
            if self.lacks_sample(0) and self.keeps_base:
                with module.disable_adapter():
                    answer(0)

    def keep(self, answers: SampledAnswers) -> None:
        self._change({"after" if answers.commits else "before": answers})

    def describe_rows(self, model: EvaluationModel) -> None:
        """Add what needs no weights, so that a peer that leaves the answers to learners can do it too."""
        ctx = self._ctx
        if not has_report(ctx.manifest):
            return
        facts: dict[str, Any] = {
            "is_chat": ctx.manifest.data.chat is not None,
            "has_adapter": ctx.manifest.model.lora is not None,
            "repeated_answers": read_summary(ctx.run_dir.assets).repeated_answers,
        }
        with self._reporting_failure("the report has no held-out rows"):
            facts |= describe_heldout(ctx.manifest, ctx.run_dir.assets, model.evaluator.batches())
        self._change(facts)

    def complete(self, model: EvaluationModel) -> None:
        """Add what is known only at the end of the run."""
        if has_report(self._ctx.manifest):
            self.describe_rows(model)
            best = best_snapshot(SnapshotArchive(self._ctx.run_dir.snapshots).records())
            self._change({"best_snapshot": best and (best.commit, best.loss)})

    def _change(self, fields: dict[str, Any]) -> None:
        with self._changing:
            self.samples = (self.samples or SamplesInfo()).model_copy(update=fields)
            with suppress(OSError):  # the disk monitor reports a full disk
                write_samples(self._ctx.run_dir, self.samples)

    @contextmanager
    def _reporting_failure(self, problem: str) -> Iterator[None]:
        try:
            yield
        except ForwardInterrupted:
            pass
        except Exception as exc:  # the model's code may raise anything
            self._ctx.log.note("evaluation", f"{problem}: {one_line(exc)}", level="warning", cause=exc)
