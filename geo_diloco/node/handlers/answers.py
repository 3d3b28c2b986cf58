"""Run the evaluation model beside its loss: for its scores, the manifest's prompts, and a fine-tune's report."""

from __future__ import annotations

import json
import threading
import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from geo_diloco.common.observability import one_line
from geo_diloco.data.multiple_choice import question_assets
from geo_diloco.learner.evaluation.samples import generate_answers, has_report
from geo_diloco.learner.evaluation.scores import score_names
from geo_diloco.manifest import PeerId
from geo_diloco.node.context import NodeContext
from geo_diloco.node.folder.corpus_summary import read_summary
from geo_diloco.node.folder.samples import read_samples, write_samples
from geo_diloco.node.handlers.evaluation_model import EvaluationModel, ForwardInterrupted
from geo_diloco.node.handlers.learner_samples import (
    SentSamples,
    median_answers,
    median_details,
    median_score,
    median_values,
)
from geo_diloco.protocol.messages import EvaluationRequest, LearnerLoss
from geo_diloco.protocol.syncer.delegation import PERIOD_FACTOR
from geo_diloco.runtime.storage.archive import SnapshotArchive, lowest_loss
from geo_diloco.runtime.wire.samples import ExactScore, Sample, SampledAnswers, SamplesInfo
from geo_diloco.runtime.wire.status import AnswersInfo

ANSWERS_KEPT = 4
"""The number of sets of prompt answers in the status: the first set and the newest ones."""


class AnswerKeeper:
    """Holds the answers for the status. Its methods with a model block, and most need it loaded and locked."""

    def __init__(
        self,
        ctx: NodeContext,
        earlier: list[AnswersInfo],
        add_scores: Callable[[int, dict[str, float]], None] = lambda commit, values: None,
    ) -> None:
        self._ctx = ctx
        self._add_scores = add_scores
        self._scored_commit: int | None = None
        self._next_scores_at = 0.0
        self.answers = earlier[-ANSWERS_KEPT:]
        self.samples = read_samples(ctx.run_dir)
        self._changing = threading.RLock()
        self._sent: SentSamples | None = None
        """For the newest request. They count once their learners have reported the loss."""
        self._first_evaluators: Sequence[PeerId] = ()
        """The learners that reported the loss before training. Their answers follow it."""
        self._first_answers: dict[PeerId, SampledAnswers] = {}
        self._scored_rows: int | None = None
        self._unchecked_scores: dict[int, Mapping[PeerId, ExactScore]] = {}
        """By commit: learners' scores that wait until this peer has read the held-out rows."""

    def lacks_accuracies(self, commit: int) -> bool:
        return bool(question_assets(self._ctx.manifest)) and commit != self._scored_commit

    def measure_scores(
        self, model: EvaluationModel, commit: int, loss: float | None, before_pass: Callable[[], None] | None = None
    ) -> None:
        """Score the model whose `loss` was just measured.

        A periodic measurement has `before_pass`. Its questions get the same share of time as on a learner.
        """
        scorer = model.sampler.scorer
        values: dict[str, float] = {}

        def ask(module: Any) -> float | None:
            values.update(scorer.accuracies(module, before_pass or (lambda: None)))
            return loss

        if loss is None or (time.monotonic() < self._next_scores_at and before_pass is not None):
            return
        with self._reporting_failure("the model can't be scored"):
            values.update(scorer.bits_per_byte(loss))
            if question_assets(self._ctx.manifest):
                clock = time.thread_time if model.device.type == "cpu" else time.monotonic  # it has a low priority
                began = clock()
                model.loss(ask)
                self._next_scores_at = time.monotonic() + PERIOD_FACTOR * (clock() - began)
            self._keep_scores(commit, values)

    def measure_final_scores(self, model: EvaluationModel, commit: int) -> None:
        """The last commit may have been measured while the questions were not due, or by an earlier syncer."""
        with self._reporting_failure("the final model can't be scored"):
            self.measure_scores(model, commit, model.loss(model.evaluator.measure))

    def _keep_scores(self, commit: int, values: dict[str, float]) -> None:
        if values:
            self._scored_commit = commit
            self._add_scores(commit, values)
        if values and question_assets(self._ctx.manifest):
            named = ", ".join(f"{name} {value:.4g}" for name, value in values.items())
            self._ctx.log.note("evaluation", f"scores at commit {commit}: {named}")

    def lacks_prompt_answers(self, commit: int) -> bool:
        return bool(self._ctx.manifest.evaluation.prompts) and all(each.commits != commit for each in self.answers)

    def answer_prompts(self, model: EvaluationModel, commit: int) -> None:
        ctx = self._ctx
        if model.can_run and self.lacks_prompt_answers(commit):
            with self._reporting_failure("the prompts can't be answered"):
                texts = generate_answers(model.module, ctx.manifest, ctx.run_dir.assets)
                self.keep_prompt_answers(commit, texts, is_trusted=True)

    def keep_prompt_answers(self, commit: int, texts: list[str], *, is_trusted: bool) -> None:
        if self.lacks_prompt_answers(commit) and len(texts) == len(self._ctx.manifest.evaluation.prompts):
            first, *later = [*self.answers, AnswersInfo(commits=commit, texts=texts, is_trusted=is_trusted)]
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
        def answer(commits: int) -> None:
            is_scored = self.samples is not None and any(each.commit == commits for each in self.samples.scores)
            if model.sampler.rows.scored and not is_scored and model.loss(model.evaluator.measure) is not None:
                self.score(model, commits)  # an earlier syncer has measured that loss
            self._keep(SampledAnswers(**model.sampler.answers(module, commits)), [self._ctx.identity.peer_id])

        module: Any = model.module
        with self._reporting_failure("the report's prompts can't be answered"):
            if self.lacks_sample(commit):
                answer(commit)
            if self.lacks_sample(0) and self.keeps_base:
                with module.disable_adapter():
                    answer(0)

    def measure_base(self, model: EvaluationModel) -> None:
        """Measure the loss before training, for a run whose first syncer was lost before it had recorded that."""
        module: Any = model.module
        with self._reporting_failure("the loss before training can't be measured"), module.disable_adapter():
            if (loss := model.loss(model.evaluator.measure)) is not None:
                self.score(model, 0)
                self._change({"base_loss": loss})

    def score(self, model: EvaluationModel, commit: int) -> None:
        """Record this peer's measurement that has just ended, and count its exact answers."""
        own = [self._ctx.identity.peer_id]
        self._credit(commit, "loss", own)
        with self._reporting_failure("the held-out answers can't be counted"):
            if found := model.sampler.score(commit):
                self._keep_score(ExactScore(**found), own)

    def _keep_score(self, score: ExactScore, peers: Sequence[PeerId]) -> None:
        with self._changing:
            self._change({"scores": (self.samples or SamplesInfo()).with_scores([score]).scores})
            self._credit(score.commit, "score", peers)

    def _keep(self, answers: SampledAnswers, peers: Sequence[PeerId]) -> None:
        self._change({"after" if answers.commits else "before": answers})
        self._credit(answers.commits, "answers", peers)

    def _credit(self, commit: int, part: str, peers: Sequence[PeerId]) -> None:
        """Record who measured a part of the report, which is a field of `Witnesses`."""
        manifest = self._ctx.manifest
        with self._changing:
            if has_report(manifest):
                witnesses: dict[str, list[str]] = {part: sorted(peers)}
                self.samples = (self.samples or SamplesInfo()).with_witnesses(commit, **witnesses)
                self._change({"owners_peers": sorted({*self.samples.owners_peers, manifest.founder})})

    # ---- what learners measure

    def take_sample(self, peer: PeerId, sample: Sample, *, is_asked: bool) -> bool:
        """Return whether the sample is wanted. `is_asked` says whether the open request went to this learner."""
        if isinstance(sample, SampledAnswers) and sample.commits == 0 and peer in self._first_evaluators:
            self._first_answers.setdefault(peer, sample)
            self._keep_median(self._first_answers)
            return True
        return is_asked and self._sent is not None and self._sent.add(peer, sample)

    def expect_samples(self, request: EvaluationRequest) -> None:
        self._sent = SentSamples(request)

    def conclude(self, result: LearnerLoss, with_record: Collection[PeerId] = ()) -> Sequence[float | None]:
        """Keep the median of what came with the learners' loss, and return the loss of each source of a mixture.

        If some learners `with_record` have answered the manifest's prompts, only their answers count.
        """
        if self._sent is None or self._sent.request.seq != result.seq:
            return ()
        sent = self._sent.of(result.peers)
        self._sent = None
        commit = sent.request.commits
        self._credit(commit, "loss", result.peers)
        with self._changing:
            self._unchecked_scores = {0: self._unchecked_scores.get(0, {}), commit: sent.scores}
            self._check_scores()
        if commit == 0:
            self._first_evaluators = result.peers
            self._first_answers = sent.before
        if self.lacks_sample(0):
            self._keep_median(sent.before)
        self._keep_median(sent.after)
        named = [sent.named.get(peer) for peer in result.peers]
        self._keep_scores(commit, median_values(named, score_names(self._ctx.manifest)))
        if not sent.details:
            return ()
        details = median_details(list(sent.details.values()))
        trusted = [each for peer, each in sent.details.items() if peer in with_record]
        texts = median_details(trusted).texts if trusted else details.texts
        self.keep_prompt_answers(commit, texts, is_trusted=bool(trusted))
        return details.by_source

    def _keep_median(self, answers: Mapping[PeerId, SampledAnswers]) -> None:
        """Learners' answers replace only those of other learners."""
        if not answers or not has_report(self._ctx.manifest):
            return
        samples = self.samples or SamplesInfo()
        median = median_answers(list(answers.values()), samples.expected)
        has_own = self._ctx.identity.peer_id in samples.witnesses_at(median.commits).answers
        if not has_own:
            self._keep(median, list(answers))

    def _check_scores(self) -> None:
        """Keep the median of the learners' scores that count as many rows as the run holds out."""
        with self._changing:
            for commit, scores in list(self._unchecked_scores.items()):
                if plausible := {peer: each for peer, each in scores.items() if each.rows == self._scored_rows}:
                    self._keep_score(median_score(list(plausible.values())), list(plausible))
                    del self._unchecked_scores[commit]

    # ---- the rows

    @property
    def has_rows(self) -> bool:
        return self.samples is not None and self.samples.num_rows > 0

    def describe_rows(self, model: EvaluationModel) -> None:
        """Add what needs no weights, so that a peer that leaves the answers to learners can do it too."""
        ctx = self._ctx
        if not has_report(ctx.manifest):
            return
        facts: dict[str, Any] = {
            "is_chat": ctx.manifest.data.chat is not None,
            "has_adapter": ctx.manifest.model.lora is not None,
            "continues_fine_tune": self._continues_fine_tune(),
        }
        with self._reporting_failure("the report has no held-out rows"):
            facts |= model.sampler.rows.description(read_summary(ctx.run_dir.assets).repeated_answers)
            self._scored_rows = len(model.sampler.rows.scored)
        self._change(facts)
        self._check_scores()

    def _continues_fine_tune(self) -> bool:
        """Whether the run began with an adapter, or with a chat model's export. Only a founder looks at that path."""
        spec = self._ctx.manifest.model
        if spec.lora is not None and spec.lora.adapter is not None:
            return True
        return self._ctx.run_dir.key.exists() and is_fine_tuned_export(Path(str(spec.pretrained)))

    def complete(self, model: EvaluationModel) -> None:
        """Add what is known only at the end of the run."""
        if has_report(self._ctx.manifest):
            self.describe_rows(model)
            best = lowest_loss(SnapshotArchive(self._ctx.run_dir.snapshots).records())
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


def is_fine_tuned_export(folder: Path) -> bool:
    """A model from scratch may have a chat template without having learnt to chat."""
    with suppress(OSError, ValueError, TypeError):
        facts = json.loads((folder / "geo_diloco.json").read_bytes())
        return "trained_context" not in facts and (folder / "chat_template.jinja").exists()
    return False
