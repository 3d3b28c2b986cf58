"""Only rank 0 watches the buffers, so watching must leave the model as it is on the other ranks."""

from geo_diloco.learner.state.buffers import FixedBufferWatch
from geo_diloco.numerics.fragments import layout_from_module
from tests.support.normalized_language import CHANGING, NormalizedLanguage


def test_watching_runs_no_state_dict_hook() -> None:
    """FSDP reshards in such a hook."""
    model, calls = NormalizedLanguage(), []
    watch = FixedBufferWatch(model, layout_from_module(model, num_fragments=1, buffers=CHANGING[1:]))
    model.register_state_dict_pre_hook(lambda *_: calls.append("state_dict"))
    assert watch.newly_changed() == []
    model.average = model.average + 1
    assert watch.newly_changed() == ["average"] and not calls
