"""Current model families start, train, take LoRA and export."""

from __future__ import annotations

import subprocess
from dataclasses import replace

import peft
import pytest
import torch
import transformers
from safetensors.torch import load_file

from geo_diloco.config import manifest_from_bytes
from geo_diloco.learner.evaluation.heldout import heldout_loss
from geo_diloco.learner.loop.builtin import accumulate_gradients, enable_activation_checkpointing, training_loss
from geo_diloco.manifest import DataSpec, LoraSpec, ModelSpec, RunManifest
from geo_diloco.models import loss
from geo_diloco.models.builder import FIXED_TENSORS, build_model, build_skeleton, initial_trainable
from geo_diloco.models.export import write_model
from geo_diloco.models.families import auto_class
from geo_diloco.models.frozen import Placement
from geo_diloco.models.merging import plan_merge
from geo_diloco.models.pretrained import prepare_model
from geo_diloco.node.resources.preflight import checked_layout
from geo_diloco.numerics.fragments import named_trainable
from tests.support.devices import DEVICES
from tests.support.families import FAMILIES, published_model
from tests.support.forks import PYTHON

TOKENS = torch.randint(3, 256, (2, 16), generator=torch.Generator().manual_seed(0))
QUICK = ("gemma3", "mistral3", "granitemoehybrid", "mamba2")
CASES = [name if name in QUICK else pytest.param(name, marks=pytest.mark.slow) for name in FAMILIES]


def started(root, family, lora=None):
    published_model(family).save_pretrained(root / "base")
    spec, notes = ModelSpec(pretrained=str(root / "base"), lora=lora), []
    (root / "assets").mkdir()
    manifest, model = prepare_model(
        RunManifest(model=spec, data=DataSpec(sequence_length=16)), root / "assets", notes.append
    )
    founded = replace(manifest, founder="0" * 64, nonce="0" * 32)
    return manifest_from_bytes(founded.canonical_bytes()), model, "\n".join(notes)


@pytest.mark.parametrize("device", DEVICES)
@pytest.mark.parametrize("lora", [None, LoraSpec(rank=2)], ids=["full", "lora"])
@pytest.mark.parametrize("family", CASES)
def test_a_family_starts_trains_and_exports(tmp_path, monkeypatch, family, lora, device):
    monkeypatch.setattr(loss, "VOCABULARY_MIN", 0)
    manifest, founders, notes = started(tmp_path, family, lora)
    assets, dtype = tmp_path / "assets", torch.float32 if device == "cpu" else torch.bfloat16
    keeps_tower_unbuilt = family == "qwen3_5" and manifest.model.lora is not None
    assert ("vision" in notes) == ("vision_config" in FAMILIES[family] and not keeps_tower_unbuilt)
    assert lora is None or not (assets / FIXED_TENSORS).exists()

    model = build_model(manifest.model, assets=assets, placement=Placement(torch.device(device), dtype))
    model.load_state_dict(named_trainable(founders), strict=False)
    checked_layout(manifest).bind(model.to(device))
    enable_activation_checkpointing(model)
    before, optimizer = heldout_loss(founders, [TOKENS]), torch.optim.Adam(named_trainable(model).values(), lr=0.01)
    trained = accumulate_gradients(model, TOKENS.to(device), micro_batch=1, dtype=dtype, should_stop=lambda: False)
    assert trained.item() == pytest.approx(before, rel=0.02)
    assert [name for name, each in named_trainable(model).items() if each.grad is None and "dt_proj" not in name] == []
    optimizer.step()

    result = build_model(manifest.model, assets=assets)
    result.load_state_dict(named_trainable(model), strict=False)
    assert (after := heldout_loss(result, [TOKENS])) < before
    (tmp_path / "out").mkdir()
    write_model(result, manifest, tmp_path / "out", assets=assets)
    code = (tmp_path / "out" / "README.md").read_text().split("```python\n")[1].split("\ntokens =")[0]
    monkeypatch.setattr("peft.peft_model.infer_device", lambda: "cpu")
    scope = {"transformers": transformers, "peft": peft}
    exec(code.replace('"."', repr(str(tmp_path / "out"))), scope)
    exported = scope["model"].cpu().float().eval()
    monkeypatch.undo()
    assert heldout_loss(exported, [TOKENS]) == pytest.approx(after, rel=2e-3 if lora else 1e-5)
    if manifest.model.frozen and lora is None:
        old, new = (load_file(tmp_path / name / "model.safetensors") for name in ("base", "out"))
        towers = [name for name in old if "vision" in name or "projector" in name]
        assert towers and all(torch.equal(old[name].float(), new[name]) for name in towers)


@pytest.mark.parametrize("family", CASES)
def test_a_family_merges_its_adapter_into_the_stored_files(tmp_path, family):
    manifest, _, _ = started(tmp_path, family, LoraSpec(rank=2))
    assets = tmp_path / "assets"
    model = build_model(manifest.model, assets=assets)
    before = heldout_loss(model, [TOKENS])
    training_loss(model, TOKENS).backward()
    torch.optim.Adam(named_trainable(model).values(), lr=0.01).step()
    stored = initial_trainable(manifest.model)
    stored.load_state_dict(named_trainable(model), strict=False)
    if plan_merge(stored, manifest, assets) is None:
        assert family == "qwen3_5" or any("experts" in name for name in named_trainable(model))
        stored = model
    expected = model.eval()(input_ids=TOKENS, use_cache=False).logits.detach()
    write_model(stored, manifest, tmp_path / "out", assets=assets, merge=True)
    merged = auto_class(transformers.AutoConfig.from_pretrained(tmp_path / "out")).from_pretrained(tmp_path / "out")
    assert heldout_loss(merged, [TOKENS]) != pytest.approx(before, abs=1e-3)
    torch.testing.assert_close(merged.eval()(input_ids=TOKENS, use_cache=False).logits, expected, atol=1e-4, rtol=1e-4)


@pytest.mark.parametrize("family", [*CASES, "gemma2", "qwen3_moe"])
def test_the_sliced_loss_has_the_models_own_value_and_gradients(monkeypatch, family):
    monkeypatch.setattr(loss, "POSITIONS_MIN", 7)
    monkeypatch.setattr(loss, "CPU_LOGITS_MAX", 0)
    model = build_model(ModelSpec(config={"model_type": family, **FAMILIES[family]}))
    results, widths = [], []
    model.get_output_embeddings().register_forward_hook(lambda _, __, logits: widths.append(logits.shape[1]))
    for smallest in (10**9, 0):
        monkeypatch.setattr(loss, "VOCABULARY_MIN", smallest)
        model.zero_grad()
        (value := 3 * training_loss(model, TOKENS)).backward()
        results.append([value, {name: each.grad for name, each in model.named_parameters() if each.grad is not None}])
    assert widths == [16, 3, 1], "all positions, then the probe, then none"
    torch.testing.assert_close(*results, rtol=1e-4, atol=1e-5)


def test_an_existing_run_keeps_its_towers_in_the_layout(tmp_path):
    manifest, _, _ = started(tmp_path, "gemma3")
    assert manifest.model.frozen == ("model.vision_tower", "model.multi_modal_projector")
    earlier = build_skeleton(ModelSpec(config=manifest.model.config, pretrained=manifest.model.pretrained))
    assert any("vision_tower" in name for name in named_trainable(earlier))


@pytest.mark.slow
def test_installed_gpu_kernels_are_not_called_on_the_cpu(tmp_path, repository):
    (tmp_path / "causal_conv1d.py").write_text(
        "def causal_conv1d_fn(*args, **kwargs):\n    raise RuntimeError('Expected x.is_cuda() to be true')\n"
    )
    code = f"""
import pathlib, sys, pytest
sys.path.append({str(tmp_path)!r})
from tests.unit.models.test_families import TOKENS, heldout_loss, published_model, started
from transformers.integrations import hub_kernels
hub_kernels._PACKAGE_SUPPORTED_DEVICES = dict()  # with this table, newer releases avoid the packages that they know
for family in ("qwen3_5", "lfm2", "mamba2"):
    assert heldout_loss(started(pathlib.Path({str(tmp_path)!r}, family), family)[1], [TOKENS]) > 0
    with pytest.raises(RuntimeError, match="is_cuda"):
        published_model(family)(input_ids=TOKENS, use_cache=False)
"""
    subprocess.run([PYTHON, "-c", code], cwd=repository, check=True)
