"""Buffers on their way from a learner through a merge and back."""

from dataclasses import replace

import pytest
import torch

from geo_diloco.errors import LayoutError, ModelError
from geo_diloco.learner.evaluation.heldout import Evaluator
from geo_diloco.learner.port import CatchUpOrder, DiscardOrder, SampleOrder
from geo_diloco.learner.step import Learner, LearnerSetup
from geo_diloco.manifest import CodecSpec, ModelSpec, RunManifest, SyncSpec
from geo_diloco.node.resources.weights import MappedWeights
from geo_diloco.numerics.codecs.fragment import decode_fragment, encode_fragment
from geo_diloco.numerics.fragments import Layout, gather, layout_from_module, scatter_
from geo_diloco.numerics.model_buffers import adopt_buffers
from geo_diloco.protocol.effects import ApplyUpdate, Audit, CheckContribution, Merge, MergeInput
from geo_diloco.protocol.messages import ContributionId
from geo_diloco.runtime.outer_state import OuterState, audit_losses
from geo_diloco.runtime.storage.pieces import blob_ref
from tests.support.normalized_language import CHANGING, NormalizedLanguage
from tests.support.training.toy import ScriptedPort, make_manifest

LAYOUT = layout_from_module(NormalizedLanguage(), num_fragments=1, buffers=CHANGING)
BATCH = torch.arange(16).view(2, 8)
INT4 = CodecSpec(name="int4")


def place(name):
    return LAYOUT.buffers[name].view


def vector(fill=0.0, var=1.0, count=0):
    made = torch.full((LAYOUT.num_elements[0],), fill)
    LAYOUT.split(0, made)[1].zero_()
    place("norm.running_var")(made).fill_(var)
    place("norm.num_batches_tracked")(made).fill_(count)
    return made


def outer_state():
    outer = OuterState(LAYOUT, with_momentum=True, with_residual=True, updates_kept=2)
    outer.start_fragment(0, vector(1.0))
    return outer


def merge(outer, *contributions, spec=INT4, portion=1.0, late_form="base-relative"):
    """Commit a merge of (vector, weight) pairs, and return what followers apply."""
    frames = [encode_fragment(each, spec, LAYOUT, 0) for each, _ in contributions]
    inputs = [
        MergeInput("a" * 64, blob_ref(f), outer.version(0), w) for f, (_, w) in zip(frames, contributions, strict=True)
    ]
    order = replace(Merge(0, 1, 0, outer.version(0) + 1, tuple(inputs), 0.7, 0.9, spec), portion=portion)
    manifest = RunManifest(sync=SyncSpec(late_form=late_form))
    outcome = outer.merge(order, {blob_ref(each): each for each in frames}.__getitem__, manifest)
    outer.commit(0, order.version)
    digests = outcome.state_digest, outcome.momentum_digest
    return ApplyUpdate(0, order.version, blob_ref(outcome.frame), *digests, 0.7, 0.9), outcome


def check(frame):
    effect = CheckContribution(ContributionId("a" * 64, 0, "b" * 64, 1), blob_ref(frame))
    return outer_state().check(effect, frame, (INT4,))


def learner_of(port, layout=LAYOUT, manifest=None, dtype=torch.float32, **setup):
    model = NormalizedLanguage()
    theta = [gather(layout.tensors_of(model), layout, 0)]
    manifest = manifest or make_manifest(num_fragments=1)
    setup = LearnerSetup(manifest=manifest, layout=layout, theta=theta, save_every_s=0, **setup)
    return Learner(model.to(dtype), torch.optim.SGD(model.parameters(), lr=0.1), port, setup)


def step(learner, port, *orders):
    port.orders += orders
    learner.model(BATCH, BATCH).loss.backward()
    learner.optimizer.step()
    learner.step(BATCH.numel())


def test_buffers_leave_the_parameters_where_they_were():
    model = NormalizedLanguage()
    layout = layout_from_module(model, num_fragments=3, buffers=CHANGING)
    assert layout.without_buffers() == layout_from_module(model, num_fragments=3)
    assert Layout.from_json(layout.to_json()) == layout and sum(layout.num_buffer_elements) == 11
    assert "'average' is here but not there" in layout.first_difference(layout.without_buffers())
    with pytest.raises(LayoutError, match="must follow"):
        Layout(tuple(replace(each, is_buffer=each.offset == 0) for each in layout.tensors))
    model.average = torch.zeros(3)
    with pytest.raises(LayoutError, match="'average' has shape"):
        layout.bind(model)
    del model.average
    with pytest.raises(LayoutError, match="lacks the buffer 'average'"):
        layout.bind(model)


@pytest.mark.parametrize("late_form", ["base-relative", "paper"])
@pytest.mark.parametrize("codec", ["none", "bf16", "int8", "int4", "sparse"])
def test_a_merge_takes_the_exact_mean_without_momentum(codec, late_form):
    syncer, follower, spec = outer_state(), outer_state(), CodecSpec(name=codec)
    for count in (1, 2, 3):
        sent = (vector(0.01, 2.0**-20, 50), 1.0), (vector(0.01, 5 * 2.0**-20, count), 3.0)
        update, outcome = merge(syncer, *sent, spec=spec, late_form=late_form)
        theta = follower.apply(update, outcome.frame)
        assert torch.equal(theta, syncer.theta(0))
        assert place("norm.running_var")(theta).tolist() == [4 * 2.0**-20] * 4
        assert place("norm.num_batches_tracked")(theta) == count
    parameters, buffers = LAYOUT.split(0, syncer.momentum(0))
    assert parameters.any() and not buffers.any()


def test_absent_learners_keep_their_share_of_the_statistics():
    outer = outer_state()
    merge(outer, (vector(var=5.0), 1.0), portion=0.25)
    assert place("norm.running_var")(outer.theta(0)).tolist() == [2.0] * 4


def test_norms_ignore_buffers():
    plain, large = vector(0.01), vector(0.01, var=1e9, count=10**6)
    norms = [check(encode_fragment(each, INT4, LAYOUT, 0)).norm for each in (plain, large)]
    assert norms[0] == norms[1] > 0
    assert merge(outer_state(), (large, 1.0))[1].rbar == pytest.approx(norms[0])


def test_impossible_buffers_are_refused():
    good = encode_fragment(vector(), INT4, LAYOUT, 0)
    assert check(good).ok
    assert "negative" in check(encode_fragment(vector(var=-1.0), INT4, LAYOUT, 0)).reason
    assert "NaN" in check(good[:-4] + b"\xff" * 4).reason
    assert not any(check(each).ok for each in (good[:-44], good[:8], good + bytes(4)))


def test_an_audit_tries_a_learners_buffers():
    frame, loaded = encode_fragment(vector(var=3.0), INT4, LAYOUT, 0), []
    audit = Audit(0, (MergeInput("a" * 64, blob_ref(frame), 0, 1.0),))
    audit_losses(audit, [frame], vector(1.0), LAYOUT, loaded.append, lambda: 1.0)
    assert torch.equal(loaded[0], vector(1.0, var=3.0))


@pytest.mark.parametrize(
    ("local", "reference", "merged", "adopted"),
    [(3, 3, 8, 8), (4, 3, 8, 8), (2, 3, 8, 7), (12, 10, 10, 12), (0.25, 1, 0.5, 0.25), (torch.nan, 1, 2, 2)],
)
def test_adoption_keeps_recent_changes_within_the_two_values(local, reference, merged, adopted):
    assert adopt_buffers(*torch.tensor([local, reference, merged], dtype=torch.float32)) == adopted


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("background", [False, True])
def test_a_learner_sends_its_values_and_keeps_later_steps(background, dtype):
    port = ScriptedPort()
    learner = learner_of(port, dtype=dtype, background=background)
    model = learner.model
    step(learner, port)
    step(learner, port, SampleOrder(0, 1))
    learner.carry_out_orders()
    sent = decode_fragment(encode_fragment(port.samples[0][1], INT4, LAYOUT, 0), LAYOUT, 0)
    for name in CHANGING:
        assert torch.equal(place(name)(sent), model.get_buffer(name).float()), name
    theta = sent.clone()
    place("average")(theta).fill_(100.0)
    step(learner, port, CatchUpOrder(0, theta, [(1, lambda: (sent, 1.0))]))
    step(learner, port)
    learner.carry_out_orders()
    assert model.norm.num_batches_tracked == 4 and model.average.min() > 85 and model.average.dtype == dtype
    step(learner, port, DiscardOrder(None))
    assert model.norm.num_batches_tracked == 2 and model.average.tolist() == [100.0] * 2
    assert not any("synchronise" in note for note in port.notes)
    learner.close()


def test_a_counter_beyond_float32_is_not_rounded_by_an_adoption():
    port = ScriptedPort()
    learner = learner_of(port)
    learner.model.norm.num_batches_tracked.fill_(2**40)
    step(learner, port, CatchUpOrder(0, vector(), [(1, lambda: (None, 1.0))]))
    assert learner.model.norm.num_batches_tracked == 2**40 + 1


def test_a_resized_buffer_is_an_error():
    learner = learner_of(ScriptedPort())
    learner.model.average = torch.zeros(3)
    with pytest.raises(ModelError, match="'average' no longer has the shape"):
        learner.replica.sample(0)


def test_a_learner_warns_once_of_a_buffer_that_the_run_does_not_carry():
    port = ScriptedPort()
    learner = learner_of(port, layout_from_module(NormalizedLanguage(), num_fragments=1, buffers=CHANGING[1:]))
    for _ in range(4):
        step(learner, port)
    (note,) = port.notes
    assert "changes 1 buffer(s) that this run does not synchronise, such as 'average'" in note


def test_a_learner_stops_if_a_buffer_changes_that_the_run_took_for_a_constant():
    port = ScriptedPort()
    layout = layout_from_module(NormalizedLanguage(), num_fragments=1, buffers=CHANGING[1:])
    manifest = make_manifest(num_fragments=1)
    sync = replace(manifest.sync, buffers=CHANGING[1:], other_buffers_fixed=True)
    learner = learner_of(port, layout, replace(manifest, sync=sync))
    with pytest.raises(ModelError, match=r'new run with sync.buffers = \[.*running_var", "average"\]'):
        step(learner, port)


def test_a_mapped_model_takes_buffers(tmp_path):
    model, theta = NormalizedLanguage(), vector(0.5, var=3.0, count=7)
    mapped = MappedWeights(model, LAYOUT, tmp_path)
    mapped.load(0, theta)
    assert torch.equal(gather(LAYOUT.tensors_of(model), LAYOUT, 0), theta)
    mapped.close()


def test_a_models_own_measure_runs_in_evaluation_mode_and_changes_nothing():
    model, modes = NormalizedLanguage(), []
    scatter_(theta := vector(0.5, var=3.0), LAYOUT.tensors_of(model), LAYOUT, 0)

    def heldout_loss():
        modes.append(model.norm.training)
        return float(model.train()(BATCH, BATCH).loss.detach())

    model.heldout_loss = heldout_loss
    model.head.eval()
    assert Evaluator(RunManifest(model=ModelSpec(factory="a:b"))).measure(model) > 0
    assert modes == [False] and model.norm.training and not model.head.training
    assert torch.equal(gather(LAYOUT.tensors_of(model), LAYOUT, 0), theta)
