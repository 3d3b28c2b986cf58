"""A learner checks its arithmetic before it takes part in a run."""

import pytest
import torch

import geo_diloco
from geo_diloco.config.manifests import manifest_from_toml, manifest_template
from geo_diloco.errors import ArithmeticMismatch
from geo_diloco.numerics.selfcheck import KNOWN_DIGESTS

pytestmark = pytest.mark.integration


@pytest.mark.slow
def test_a_machine_with_other_bits_gets_no_learner(tmp_path, monkeypatch):
    manifest = manifest_from_toml(manifest_template())
    with (
        geo_diloco.found(manifest, run_dir=tmp_path / "founder") as founder,
        geo_diloco.join(founder.invite, run_dir=tmp_path / "learner", device="cpu") as peer,
    ):
        model = peer.build_model()
        optimizer = torch.optim.AdamW(model.parameters())
        with monkeypatch.context() as broken, pytest.raises(ArithmeticMismatch):
            broken.setitem(KNOWN_DIGESTS, "int4", "0" * 64)
            peer.learner(model, optimizer)
        assert peer.learner(model, optimizer).num_steps == 0
