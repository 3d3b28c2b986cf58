"""A learner that measures for the syncer does not pass off its own limits as the run's loss."""

from unittest.mock import ANY, MagicMock

import pytest
import torch

from geo_diloco.config import PeerConfig
from geo_diloco.learner.evaluation import requested
from geo_diloco.learner.evaluation.requested import PassSettings, RequestedEvaluation
from geo_diloco.learner.loop.builtin import mixed_precision
from geo_diloco.manifest import ModelSpec, RunManifest
from geo_diloco.protocol.events import Audited, EvaluationOffered, RequestEvaluated
from geo_diloco.protocol.messages import EvaluationRequest
from tests.support.model_folders import LLAMA, tiny_model

CPU = torch.device("cpu")


class Asked:
    """A learner that has offered to measure."""

    def __init__(self, model, dtype=torch.float32):
        self.dtype = dtype
        self.events = []
        self.peer = MagicMock(manifest=RunManifest(model=ModelSpec(config=LLAMA)), device=CPU, config=PeerConfig())
        self.peer._heldout = lambda count: [torch.arange(64).view(4, 16)]
        self.peer._send_samples = self.events.append
        self.peer._report_sampler().answers.return_value = "answers"
        self.peer._report_sampler().details.return_value = None
        self.peer._report_sampler().scorer = MagicMock(bits_per_byte=lambda _: {}, accuracies=lambda *_: {})
        learner = MagicMock(model=model)
        self.port = learner._answer_requests_with.return_value
        self.port.configure_mock(send=self.events.append, audit=None, evaluation_request=None)
        passes = PassSettings(lambda: mixed_precision(CPU, self.dtype), lambda: setattr(self, "dtype", torch.float32))
        RequestedEvaluation(self.peer, learner, passes).offer()
        [self.between_steps] = learner._answer_requests_with.call_args.args

    def answer(self, commits=1, is_final=False):
        """Return the last event that a request causes."""
        self.port.evaluation_request = EvaluationRequest(seq=3, commits=commits, sequences=4, is_final=is_final)
        self.between_steps()
        return self.events[-1]


def limit_rows(model, room):
    def allocate(_, inputs):
        if len(inputs[0]) > room:
            raise torch.OutOfMemoryError

    return model.get_input_embeddings().register_forward_pre_hook(allocate)


@pytest.mark.parametrize(("factor", "has_diverged"), [(1e4, False), (torch.nan, True)])
def test_an_overflow_of_float16_is_measured_again_in_float32(factor, has_diverged):
    model = tiny_model()
    for each in model.model.layers[0].mlp.parameters():
        each.data *= factor
    result = Asked(model, torch.float16).answer()
    assert result.loss == Asked(model).answer().loss
    assert result.paused_ms > 0
    assert (result.loss is None) == has_diverged


def test_a_learner_that_went_to_four_bits_says_so():
    learner = Asked(tiny_model())
    learner.peer.config = PeerConfig(quantize_base=True)
    learner.answer()
    assert EvaluationOffered("quantized") in learner.events


@pytest.mark.parametrize(("is_final", "order"), [(False, [RequestEvaluated, str]), (True, [str, RequestEvaluated])])
def test_only_the_final_loss_waits_for_the_answers(monkeypatch, is_final, order):
    monkeypatch.setattr(requested, "has_report", lambda manifest: True)
    learner = Asked(tiny_model())
    learner.answer(commits=0, is_final=is_final)
    assert list(map(type, learner.events[-2:])) == order


def test_a_pass_that_does_not_fit_is_halved_down_to_one_sequence():
    model = tiny_model()
    loss = Asked(model).answer().loss
    limit_rows(model, 1)
    assert Asked(model).answer() == RequestEvaluated(3, pytest.approx(loss), ANY)


@pytest.mark.parametrize("is_closing", [False, True])
def test_a_learner_that_failed_offers_again_after_a_while_or_at_the_end(monkeypatch, is_closing):
    model = tiny_model()
    learner = Asked(model)
    with limit_rows(model, 0):
        assert learner.answer() == EvaluationOffered("none")
    if is_closing:
        learner.port.token_limit = 0
    else:
        monkeypatch.setattr(requested, "time", MagicMock(monotonic=lambda: float("inf")))
    learner.between_steps()
    assert learner.events[-1] == EvaluationOffered("exact")


def test_an_audit_that_is_due_at_the_end_is_declined():
    learner = Asked(tiny_model())
    learner.port.configure_mock(token_limit=0, audit=MagicMock(fragment=1))
    learner.between_steps()
    assert learner.events[-1] == Audited(1, ())
