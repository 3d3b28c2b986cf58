"""A learner that measures for the syncer does not pass off its own limits as the run's loss."""

from functools import partial
from unittest.mock import MagicMock

import pytest
import torch

from geo_diloco.config import PeerConfig
from geo_diloco.manifest import ModelSpec, RunManifest
from geo_diloco.protocol.events import EvaluationOffered, RequestEvaluated
from geo_diloco.protocol.messages import EvaluationRequest
from geo_diloco.training.evaluation import site
from geo_diloco.training.evaluation.site import RequestedEvaluation
from geo_diloco.training.loop.builtin import mixed_precision
from tests.support.model_folders import LLAMA, tiny_model

CPU = torch.device("cpu")


def answer(model, dtype, commits=1, is_final=False, **later_settings):
    """Return the events that a request causes."""
    peer = MagicMock(manifest=RunManifest(model=ModelSpec(config=LLAMA)), device=CPU, config=PeerConfig())
    peer._heldout = lambda count: [torch.arange(64).view(4, 16)]
    learner = MagicMock(model=model)
    RequestedEvaluation(peer, learner, partial(mixed_precision, CPU, dtype)).offer()
    events = []
    learner._answer_requests_with.return_value.send = events.append
    peer._send_samples = events.append
    peer._report_sampler.return_value.answers.return_value = "answers"
    peer.config = PeerConfig(**later_settings)
    [evaluate] = learner._answer_requests_with.call_args.args
    evaluate(EvaluationRequest(seq=3, commits=commits, sequences=4, is_final=is_final))
    return events


@pytest.mark.parametrize(
    ("dtype", "factor", "last"),
    [(torch.float16, 1e4, EvaluationOffered("none")), (torch.float32, torch.nan, RequestEvaluated(3, None))],
)
def test_an_overflow_of_float16_is_not_reported_as_divergence(dtype, factor, last):
    model = tiny_model()
    for each in model.model.layers[0].mlp.parameters():
        each.data *= factor
    assert answer(model, dtype)[-1] == last


def test_a_learner_that_went_to_four_bits_says_so():
    assert EvaluationOffered("quantized") in answer(tiny_model(), torch.float32, quantize_base=True)


@pytest.mark.parametrize(("is_final", "order"), [(False, [RequestEvaluated, str]), (True, [str, RequestEvaluated])])
def test_only_the_final_loss_waits_for_the_answers(monkeypatch, is_final, order):
    monkeypatch.setattr(site, "has_report", lambda manifest: True)
    events = answer(tiny_model(), torch.float32, commits=0, is_final=is_final)
    assert list(map(type, events[-2:])) == order


@pytest.mark.parametrize("room", [0, 1])
def test_a_pass_that_does_not_fit_is_halved_down_to_one_sequence(room):
    model = tiny_model()
    loss = answer(model, torch.float32)[-1].loss

    def allocate(_, inputs):
        if len(inputs[0]) > room:
            raise torch.OutOfMemoryError

    model.get_input_embeddings().register_forward_pre_hook(allocate)
    expected = RequestEvaluated(3, pytest.approx(loss)) if room else EvaluationOffered("none")
    assert answer(model, torch.float32)[-1] == expected
