"""A model that exists only as GGUF is refused as such."""

from pathlib import Path

import pytest
from huggingface_hub.errors import EntryNotFoundError

from geo_diloco.common.model_names import refuse_gguf
from geo_diloco.errors import ModelError
from geo_diloco.manifest import ModelSpec
from geo_diloco.models.hub import weight_files, with_config

REFUSAL = "can't train or load GGUF; name the original model"


@pytest.fixture(autouse=True)
def files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in ("only/m.GGUF", "only/config.json", "both.gguf/model.gguf", "both.gguf/model.safetensors"):
        Path(name).parent.mkdir(exist_ok=True)
        Path(name).touch()


@pytest.mark.parametrize("name", ["only/m.GGUF", "missing.gguf", "only", "smollm2:135m", "hf.co/org/m-GGUF:Q4_K_M"])
def test_files_folders_and_ollama_names_are_refused(name):
    with pytest.raises(ModelError, match=REFUSAL):
        with_config(ModelSpec(pretrained=name))


@pytest.mark.parametrize("name", ["both.gguf", "org/model", "env:INVITE", "C:model", r"C:\model", "gd1-abc", ""])
def test_other_names_pass(name):
    refuse_gguf(name)


@pytest.mark.parametrize("read", [with_config, weight_files])
def test_a_repository_with_only_gguf_files_is_refused(read, monkeypatch):
    def download(*_, **options):
        raise EntryNotFoundError("404")

    monkeypatch.setattr("huggingface_hub.hf_hub_download", download)
    monkeypatch.setattr("huggingface_hub.list_repo_files", lambda *_, **options: ["README.md", "q8/m.gguf"])
    with pytest.raises(ModelError, match=REFUSAL):
        read(ModelSpec(pretrained="org/model"))
