"""An exported folder is complete, and loads without this package."""

from __future__ import annotations

import errno
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file
from torch import Tensor

from geo_diloco.errors import ConfigError
from geo_diloco.manifest import Asset, ModelSpec, RunManifest
from geo_diloco.models import export
from geo_diloco.models.builder import build_model
from geo_diloco.models.export import staged_folder, write_model
from geo_diloco.numerics.fragments import layout_from_module, scatter_
from tests.support.training.tiny_config import TINY
from tests.support.training.toy import layout_of, make_toy, vectors_of


def export_model(theta, layout, manifest, to_dir):
    model = build_model(manifest.model)
    for fragment, vector in enumerate(theta):
        scatter_(vector, layout.tensors_of(model), layout, fragment)
    with staged_folder(to_dir) as draft:
        write_model(model, manifest, draft)


def made_theta(manifest: RunManifest, seed: int) -> tuple[Any, list[Tensor]]:
    model = build_model(ModelSpec(config=manifest.model.config, seed=seed))
    layout = layout_from_module(model, num_fragments=2)
    return layout, vectors_of(model, layout)


def test_an_exported_folder_loads_with_transformers_and_holds_theta(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    from transformers import AutoModelForCausalLM

    manifest = RunManifest(model=ModelSpec(config=TINY, seed=1))
    layout, theta = made_theta(manifest, seed=2)
    export_model(theta, layout, manifest, tmp_path / "out")
    assert capsys.readouterr().err == "", "no progress bar"
    assert len({path.stat().st_mode for path in (tmp_path / "out").iterdir()}) == 1
    loaded = AutoModelForCausalLM.from_pretrained(tmp_path / "out", local_files_only=True)
    card = (tmp_path / "out" / "README.md").read_text("utf-8")
    assert manifest.run_id() in card and "AutoModelForCausalLM" in card and "reads UTF-8 bytes" in card
    assert all(torch.equal(a, b) for a, b in zip(vectors_of(loaded, layout), theta, strict=True))


def test_a_factorys_model_is_exported_as_safetensors(tmp_path: Path) -> None:
    model = make_toy(1)
    layout = layout_of(model)
    theta = vectors_of(make_toy(2), layout)
    manifest = RunManifest(
        model=ModelSpec(factory="tests.support.training.toy:build_toy", factory_arguments={"seed": 5})
    )
    export_model(theta, layout, manifest, tmp_path / "out")
    tensors = load_file(tmp_path / "out" / "model.safetensors")
    model.load_state_dict(tensors)
    assert all(torch.equal(a, b) for a, b in zip(vectors_of(model, layout), theta, strict=True))
    assert (tmp_path / "out" / "geo_diloco.json").is_file()
    assert "from tests.support.training.toy import build_toy" in (tmp_path / "out" / "README.md").read_text("utf-8")


def test_export_does_not_write_into_a_folder_that_holds_something(tmp_path: Path) -> None:
    manifest = RunManifest(model=ModelSpec(config=TINY))
    layout, theta = made_theta(manifest, seed=2)
    (tmp_path / "thesis.txt").write_text("mine", "utf-8")
    with pytest.raises(ConfigError, match="not an empty folder"):
        export_model(theta, layout, manifest, tmp_path)
    with pytest.raises(ConfigError, match="not an empty folder"):
        export_model(theta, layout, manifest, tmp_path / "thesis.txt")


def test_an_export_that_fails_leaves_nothing_half_written(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    manifest = RunManifest(model=ModelSpec(config=TINY))
    layout, theta = made_theta(manifest, seed=2)

    def full(*args: Any, **kwargs: Any) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(export, "model_card", full)
    with pytest.raises(ConfigError, match=r"--to .*out: No space left on device"):
        export_model(theta, layout, manifest, tmp_path / "out")
    assert list(tmp_path.iterdir()) == []


def test_the_empty_working_directory_is_filled_in_place(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    manifest = RunManifest(model=ModelSpec(config=TINY))
    layout, theta = made_theta(manifest, seed=2)
    monkeypatch.chdir(tmp_path)
    export_model(theta, layout, manifest, Path())
    assert Path("model.safetensors").is_file() and not list(Path().glob(".*"))


def test_float16_overflow_is_refused(tmp_path: Path) -> None:
    model = torch.nn.Linear(2, 2)
    torch.nn.init.constant_(model.bias, 1e6)
    with pytest.raises(ConfigError, match="bias has values beyond"):
        write_model(model, RunManifest(), tmp_path, dtype="float16")


def test_tokenizer_assets_cannot_add_code_or_replace_the_inference_config(tmp_path: Path) -> None:
    names = ("tokenizer.json", "own.py", "adapter_config.json", "config.json")
    for folder in ("tokenizer", "out"):
        (tmp_path / folder).mkdir()
    for name in names:
        (tmp_path / "tokenizer" / name).write_text("{}")
    manifest = RunManifest(assets=tuple(Asset(name=f"tokenizer/{name}", digest="", size=2) for name in names))
    model = build_model(ModelSpec(config=TINY | {"model_type": "mixtral"}))
    write_model(model, manifest, tmp_path / "out", assets=tmp_path)
    assert [(tmp_path / "out" / name).exists() for name in names] == [True, False, False, True]
    assert '"output_router_logits": false' in (tmp_path / "out" / "config.json").read_text()
