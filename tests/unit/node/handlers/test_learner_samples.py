"""One of the three learners that measure for a syncer decides nothing in the report."""

from itertools import permutations
from types import SimpleNamespace

import pytest

from geo_diloco.common.general_prompts import answered_rightly
from geo_diloco.manifest import Asset, EvalSpec, ModelSpec, RunManifest
from geo_diloco.node.endpoints import Endpoints
from geo_diloco.node.folder.samples import read_samples
from geo_diloco.node.handlers.names import NameBook
from geo_diloco.numerics.fragments import Layout, TensorSpec
from geo_diloco.protocol.messages import EvaluationRequest, LearnerLoss
from geo_diloco.runtime.server.responses import Refusal
from geo_diloco.runtime.transfer.context import BandwidthLimits
from geo_diloco.runtime.wire.samples import ExactScore, MeasuredDetails, MeasuredScores, SampledAnswers
from tests.support.node.contexts import node_context
from tests.support.reports import general_answers

MANIFEST = RunManifest(
    model=ModelSpec(pretrained="base"),
    evaluation=EvalSpec(prompts=("Hi",)),
    assets=(Asset(name="choices/quiz.jsonl", digest="0" * 64, size=1),),
)
LAYOUT = Layout((TensorSpec("w", (4,), "float32", 0, 0, 4, False),))
ROWS = 100
PEERS = ("ada", "bob", "liar")
in_any_order = pytest.mark.parametrize("order", list(permutations(PEERS)), ids="-".join)


class Syncer:
    """A syncer's route for samples, with a core that asks whom the test names."""

    publisher = None

    def __init__(self, ctx):
        self.folder = ctx.run_dir
        self.core = self
        self._asked = ()
        self.links = SimpleNamespace(names=NameBook())
        self._endpoints = Endpoints(ctx, SimpleNamespace(bandwidth=BandwidthLimits()), None)
        self._endpoints.begin(self, "syncer")
        self.keeper = self._endpoints.evaluation.answers
        self.history = self._endpoints.history

    def read_rows(self):
        rows = SimpleNamespace(scored=range(ROWS), description=lambda _: {"num_rows": ROWS, "expected": ["At ten."]})
        self.keeper.describe_rows(SimpleNamespace(sampler=SimpleNamespace(rows=rows)))

    def evaluation_request_of(self, peer):
        return self._request if peer in self._asked else None

    def ask(self, commits, peers=PEERS):
        self._request = EvaluationRequest(seq=commits + 1, commits=commits, sequences=8, is_final=bool(commits))
        self._asked = peers
        self.keeper.expect_samples(self._request)

    def send(self, peer, sample):
        self._endpoints.sampled(sample, peer)

    def conclude(self, peers=PEERS, with_record=()):
        self._asked = ()
        return self.keeper.conclude(LearnerLoss(seq=self._request.seq, loss=1.0, peers=peers), with_record)

    @property
    def stored(self):
        return read_samples(self.folder)


@pytest.fixture
def syncer(tmp_path):
    ctx = node_context("syncer", tmp_path, MANIFEST, LAYOUT)
    yield Syncer(ctx)
    ctx.chain.close()


def score(right, rows=ROWS, commit=5):
    return ExactScore(commit=commit, right=right, rows=rows)


def answers(commits, text, known, *, is_sound=False):
    checks = {"ends": [is_sound], "valid": [is_sound] * 2}
    return SampledAnswers(commits=commits, answers=[text], general=general_answers(known), **checks)


@in_any_order
@pytest.mark.parametrize(("lie", "kept"), [(100, 21), (0, 20)])
def test_the_median_score_counts(syncer, order, lie, kept):
    syncer.read_rows()
    syncer.ask(5)
    for peer in order:
        syncer.send(peer, score({"ada": 20, "bob": 21, "liar": lie}[peer]))
    syncer.conclude()
    assert syncer.stored.scores == [score(kept)]
    assert syncer.stored.last_witnesses.score == list(PEERS)


@pytest.mark.parametrize(("commit", "kept"), [(0, 90), (5, 20)])
def test_of_two_scores_that_against_the_trained_model_counts(syncer, commit, kept):
    syncer.read_rows()
    syncer.ask(commit)
    syncer.send("ada", score(20, commit=commit))
    syncer.send("bob", score(90, commit=commit))
    syncer.conclude(("ada", "bob"))
    assert syncer.stored.scores == [score(kept, commit=commit)]


def test_a_score_counts_only_once_its_rows_are_known_to_be_the_runs(syncer):
    syncer.ask(0, ("liar",))
    syncer.send("liar", score(0, rows=1, commit=0))
    syncer.conclude(("liar",))
    syncer.ask(5)
    syncer.send("ada", score(20))
    syncer.send("liar", score(5000, rows=5000))
    syncer.conclude()
    assert syncer.stored.scores == []
    syncer.read_rows()
    assert syncer.stored.scores == [score(20)]
    assert syncer.stored.last_witnesses.score == ["ada"]


@in_any_order
def test_the_answers_are_those_of_the_majority(syncer, order):
    sent = {
        "ada": answers(5, "Never, sorry.", known=3),
        "bob": answers(5, "Never on Sunday.", known=4),
        "liar": answers(5, "At ten.", known=16, is_sound=True),
    }
    syncer.read_rows()
    syncer.ask(5)
    for peer in order:
        syncer.send(peer, sent[peer])
    syncer.conclude()
    after = syncer.stored.after
    assert after.answers[0].startswith("Never")
    assert len(answered_rightly(after.general)) == 4
    assert (after.ends, after.valid) == ([False], [False, False])


def test_empty_answers_do_not_hide_the_others(syncer):
    honest = answers(5, "Never.", known=3)
    syncer.ask(5)
    syncer.send("liar", SampledAnswers(commits=5, general={"Another question?": "Yes."}))
    syncer.send("ada", honest)
    syncer.conclude(("ada", "liar"))
    assert syncer.stored.after.answers == honest.answers
    assert syncer.stored.after.general.keys() == honest.general.keys()


@in_any_order
def test_the_first_answers_may_follow_the_loss(syncer, order):
    def send(peer):
        syncer.send(peer, answers(0, "Hello.", known=0 if peer == "liar" else 12))

    syncer.ask(0)
    send(order[0])
    syncer.conclude()
    send(order[1])
    send(order[2])
    assert len(answered_rightly(syncer.stored.before.general)) == 12
    assert syncer.stored.first_witnesses.answers == list(PEERS)


@pytest.mark.parametrize("has_first", [True, False], ids=["kept", "after-a-takeover"])
def test_a_later_evaluator_supplies_the_first_answers_only_if_they_are_missing(syncer, has_first):
    if has_first:
        syncer.ask(0, ("ada",))
        syncer.conclude(("ada",))
        syncer.send("ada", answers(0, "ada", known=12))
    syncer.ask(5, ("bob",))
    syncer.send("bob", answers(0, "bob", known=0))
    syncer.conclude(("bob",))
    assert syncer.stored.before.answers == syncer.stored.first_witnesses.answers == ["ada" if has_first else "bob"]


@in_any_order
def test_the_prompts_answers_and_the_sources_losses_are_the_majoritys(syncer, order):
    syncer.ask(5)
    for peer in order:
        text, loss = {"ada": ("Hello you", 2.0), "bob": ("Hello all", 2.1), "liar": ("Buy lamps", 0.0)}[peer]
        syncer.send(peer, MeasuredDetails(at_commit=5, texts=[text], by_source=[loss, None]))
    assert syncer.conclude() == [2.0, None]
    assert syncer.keeper.answers[-1].texts[0].startswith("Hello")


def test_nothing_counts_from_a_learner_that_was_not_asked_or_reported_no_loss(syncer):
    syncer.read_rows()
    syncer.ask(5, ("ada", "liar"))
    for peer, sample in [("bob", score(1)), (None, score(1)), ("ada", score(1, commit=4))]:
        with pytest.raises(Refusal):
            syncer.send(peer, sample)
    syncer.send("liar", score(100))
    syncer.send("liar", answers(5, "At ten.", known=16))
    syncer.conclude(("ada",))
    assert syncer.stored.scores == []
    assert syncer.stored.after is None


@pytest.mark.parametrize("lie", [{"quiz/acc": 1.0, "bits_per_byte": 0.0}, {"quiz/acc_norm": 1.0, "buy this": 1.0}])
def test_one_of_three_learners_neither_sets_a_score_nor_names_one(syncer, lie):
    syncer.ask(5)
    honest = {"bits_per_byte": 2.0, "quiz/acc": 0.5}
    for peer in PEERS:
        syncer.send(peer, MeasuredScores(scored_commit=5, values=lie if peer == "liar" else honest))
    syncer.conclude()
    assert syncer.history.fields()["scores"] == [(5, honest)]


def test_a_single_learner_names_no_score_and_has_no_accuracy_above_one(syncer):
    syncer.ask(5, ("liar",))
    syncer.send("liar", MeasuredScores(scored_commit=5, values={"buy this": 1.0, "quiz/acc": 7.0}))
    syncer.conclude(("liar",))
    assert syncer.history.fields()["scores"] == []


@pytest.mark.parametrize(("with_record", "kept"), [((), ("spam", False)), (("ada",), ("Hello", True))])
def test_only_the_text_of_learners_with_a_record_is_trusted(syncer, with_record, kept):
    syncer.ask(5)
    for peer in PEERS:
        syncer.send(peer, MeasuredDetails(at_commit=5, texts=["Hello" if peer == "ada" else "spam"], by_source=[]))
    syncer.conclude(with_record=with_record)
    (answers,) = syncer.keeper.answers
    assert (*answers.texts, answers.is_trusted) == kept
