"""Which buffers a new run synchronises."""

import pytest
import torch
from safetensors.torch import load_file
from torch import nn

import geo_diloco
from geo_diloco.config import manifest_from_toml
from geo_diloco.errors import ManifestError, ModelError
from geo_diloco.manifest import DataSpec, LoraSpec, ModelSpec, RunManifest
from geo_diloco.models.buffers import with_buffers
from geo_diloco.models.builder import build_model, run_layout
from geo_diloco.models.export import write_model
from geo_diloco.models.pretrained import prepare_model
from tests.fixtures.generate import MANIFEST
from tests.support.model_folders import save_folder
from tests.support.normalized_language import CHANGING

NORMALIZED = 'model.factory = "tests.support.normalized_language:normalized_language"\n'


@geo_diloco.model_factory
def trained_by_a_script():
    model = nn.Linear(3, 3)
    model.register_buffer("teacher", model.weight.detach().clone())
    model.register_buffer("steps", torch.tensor(0))
    model.register_buffer("frequencies", torch.tensor([1.0, 0.1]))
    model.register_buffer("mask", torch.tensor([0.0, -torch.inf]))
    return model


def prepared(text, folder):
    return prepare_model(manifest_from_toml(text), folder, lambda note: None)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (NORMALIZED, CHANGING),
        (NORMALIZED + 'sync.buffers = ["running_var", "mask"]', ("mask", "norm.running_var")),
        (NORMALIZED + "sync.buffers = []", None),
        (f'model.factory = "{__name__}:trained_by_a_script"', ("steps", "teacher")),
        (MANIFEST, None),
    ],
)
def test_changing_buffers_are_synchronised_and_constant_ones_are_not(tmp_path, text, expected):
    manifest, model = prepared(text, tmp_path)
    assert manifest.sync.buffers == expected
    assert (b'"buffers"' in manifest.canonical_bytes()) == bool(expected)
    assert manifest.sync.other_buffers_fixed == (bool(expected) and "sync.buffers" not in text)
    assert sorted(run_layout(manifest).buffers) == list(expected or ())
    torch.testing.assert_close(model.state_dict(), build_model(manifest.model).state_dict(), rtol=0, atol=0)


def test_bad_names_are_refused(tmp_path):
    with pytest.raises(ModelError, match=r"'cache', which the model lacks.*running_mean"):
        prepared(NORMALIZED + 'sync.buffers = ["cache"]', tmp_path)
    with pytest.raises(ModelError, match=r"'mask'.*not finite"):
        prepared(f'model.factory = "{__name__}:trained_by_a_script"\nsync.buffers = ["mask"]', tmp_path)
    for value in ('"mask"', "[1]", "true"):
        with pytest.raises(ManifestError, match="a list of buffer names"):
            manifest_from_toml(NORMALIZED + f"sync.buffers = {value}")


def test_an_adapter_is_exported_with_the_base_models_statistics(tmp_path):
    base = str(save_folder(tmp_path / "base"))
    manifest = RunManifest(model=ModelSpec(pretrained=base, lora=LoraSpec(rank=2)), data=DataSpec(tokenizer=base))
    manifest, model = prepare_model(manifest, tmp_path / "assets", lambda note: None)
    assert manifest.sync.buffers is None
    norm = model.get_base_model().extra = nn.BatchNorm1d(2).requires_grad_(False)
    norm.running_var.fill_(3.0)
    (tmp_path / "out").mkdir()
    write_model(model, with_buffers(manifest, model), tmp_path / "out")
    norm.reset_running_stats()
    assert not model.load_state_dict(load_file(tmp_path / "out/buffers.safetensors"), strict=False).unexpected_keys
    assert norm.running_var.tolist() == [3.0, 3.0]
    assert "buffers.safetensors" in (tmp_path / "out/README.md").read_text()
