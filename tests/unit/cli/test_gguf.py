"""`--gguf`: its optional value, the download, the check before training, and the conversion."""

import hashlib
import json
import os
import shlex
import subprocess
import sys
import tarfile
from pathlib import Path

import pytest

from geo_diloco.cli.gguf import add_gguf, converter_for, with_gguf_type
from geo_diloco.errors import ConfigError, ModelError
from geo_diloco.manifest import DataSpec, ModelSpec, RunManifest
from geo_diloco.models.gguf import converter, fetch
from geo_diloco.models.gguf.rehearsal import rehearse
from tests.support import llama_cpp
from tests.support.forks import PYTHON, REPOSITORY
from tests.support.model_folders import SMALL_LORA, save_folder, tiny_model


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def installed(tmp_path, monkeypatch):
    llama_cpp.provide_converter(tmp_path)
    monkeypatch.setattr(sys, "executable", PYTHON)
    monkeypatch.setenv("PYTHONPATH", str(REPOSITORY))


@pytest.fixture
def knows_tokenizer(installed, monkeypatch):
    monkeypatch.setattr(converter, "PROGRAM", llama_cpp.__name__)


@pytest.mark.parametrize("rest", ["", "--to q4_0", "rows.csv", "q4_sales", "q1"])
def test_a_bare_flag_takes_no_other_word(rest):
    Path("q1").mkdir()
    assert with_gguf_type(["--gguf", *rest.split()]) == ["--gguf=q8_0", *rest.split()]


@pytest.mark.parametrize("words", ["--gguf Q4_K_M", "--gguf=f16", "--gguf fp16", "--gguf iq2_xxs", "-- --gguf"])
def test_a_type_is_kept_even_if_unknown(words):
    assert with_gguf_type(words.split()) == words.split()


@pytest.mark.parametrize(("name", "problem"), [("fp16", "no such type"), ("Q4_K_M", "needs llama-quantize")])
def test_a_type_that_cannot_be_written_is_refused(name, problem, monkeypatch):
    monkeypatch.setenv("PATH", "")
    with pytest.raises(ConfigError, match=problem):
        converter_for(name)


def test_the_download_follows_pips_settings_and_refuses_another_archive(tmp_path, monkeypatch, capsys):
    tarfile.open(f"llama_cpp_python-{fetch.VERSION}.tar.gz", "w:gz").close()
    monkeypatch.setenv("PIP_NO_INDEX", "1")
    monkeypatch.setenv("PIP_FIND_LINKS", str(tmp_path))
    with pytest.raises(ConfigError, match=f"not {fetch.SHA256}"):
        converter_for("q8_0")
    assert f"{fetch.PACKAGE} {fetch.VERSION}" in capsys.readouterr().err
    assert not os.listdir("geo_diloco")


@pytest.mark.slow
def test_setuptools_can_be_imported_after_a_download(tmp_path, monkeypatch):
    monkeypatch.setenv("PIP_NO_INDEX", "1")
    program = """
import contextlib, pathlib, sys
from geo_diloco.errors import ConfigError
from geo_diloco.models.gguf.fetch import fetch_converter
with contextlib.suppress(ConfigError):
    fetch_converter(pathlib.Path(sys.argv[1]), print)
import setuptools
"""
    subprocess.run([os.path.normpath(PYTHON), "-c", program, tmp_path / "converter"], check=True)


def test_the_download_runs_nothing_of_the_archive(tmp_path, monkeypatch):
    files = {
        "pyproject.toml": '[build-system]\nrequires = []\nbuild-backend = "backend"\nbackend-path = ["."]\n',
        "backend.py": f"open({str(tmp_path / 'ran')!r}, 'w').close()\n",
        f"vendor/llama.cpp/{fetch.SCRIPT}": "# the converter\n",
    }
    for name, text in files.items():
        Path("source", name).parent.mkdir(parents=True, exist_ok=True)
        Path("source", name).write_text(text)
    archive = tmp_path / f"llama_cpp_python-{fetch.VERSION}.tar.gz"
    with tarfile.open(archive, "w:gz") as packed:
        packed.add("source")
    monkeypatch.setattr(fetch, "SHA256", hashlib.sha256(archive.read_bytes()).hexdigest())
    monkeypatch.setenv("PIP_NO_INDEX", "1")
    monkeypatch.setenv("PIP_FIND_LINKS", str(tmp_path))
    fetch.fetch_converter(tmp_path / "state" / "converter", print)
    assert (tmp_path / "state" / "converter" / fetch.SCRIPT).read_text() == "# the converter\n"
    assert os.listdir("state") == ["converter"]
    assert not (tmp_path / "ran").exists()


def manifest_without_weights(**config):
    (save_folder(Path("base"), tiny_model(**config)) / "model.safetensors").unlink()
    return RunManifest(model=ModelSpec(pretrained="base", lora=SMALL_LORA), data=DataSpec(tokenizer="base"))


@pytest.mark.slow
@pytest.mark.parametrize(("family", "part"), [("opt", "architecture"), ("llama", "tokenizer")])
def test_what_the_converter_does_not_know_is_refused_without_weights(installed, family, part):
    with pytest.raises(ModelError, match=f"this model's {part}.*leave out --gguf"):
        rehearse(converter_for("q8_0"), manifest_without_weights(model_type=family))


@pytest.mark.parametrize(
    ("family", "fixed"),
    [("qwen3_moe", True), ("qwen3_next", True), ("lfm2_moe", True), ("qwen2_moe", False), ("olmoe", False)],
)
def test_no_file_is_written_for_experts_that_llama_cpp_would_weight_differently(family, fixed, monkeypatch):
    monkeypatch.setattr(converter, "fetch_converter", lambda home, say: None)
    config = Path("config.json")
    config.write_text(json.dumps({"model_type": family, "norm_topk_prob": not fixed}))
    with pytest.raises(ModelError, match=r"ignores norm_topk_prob.*is complete without"):
        add_gguf(converter_for("q8_0"), Path(), "repeat it")
    assert not Path(converter.GGUF_FILE).exists()
    config.write_text(json.dumps({"model_type": family, "norm_topk_prob": fixed}))
    assert not converter.why_unfaithful(Path())
    config.write_text(json.dumps({"model_type": family}))
    assert bool(converter.why_unfaithful(Path())) == (family == "qwen3_moe")  # the only default that differs


def test_such_experts_are_refused_before_training(monkeypatch):
    monkeypatch.setattr(converter, "fetch_converter", lambda home, say: None)
    manifest = manifest_without_weights(model_type="qwen3_moe", num_experts=4, num_experts_per_tok=2)
    with pytest.raises(ModelError, match=r"ignores norm_topk_prob = false.*leave out --gguf"):
        rehearse(converter_for("q8_0"), manifest)


@pytest.mark.slow
def test_a_known_model_passes_without_weights(knows_tokenizer):
    rehearse(converter_for("q8_0"), manifest_without_weights())


@pytest.mark.slow
def test_a_failed_conversion_leaves_the_model_as_it_was(installed):
    model = save_folder(Path("model"))
    before = {path: path.read_bytes() for path in model.iterdir()}
    with pytest.raises(ModelError, match="the model in model is complete"):
        add_gguf(converter_for("q8_0"), model, "repeat it")
    assert {path: path.read_bytes() for path in model.iterdir()} == before


@pytest.mark.slow
def test_the_printed_command_names_the_quantised_file_and_the_system_turn(knows_tokenizer, capsys):
    model = save_folder(Path("-my model"), tiny_model(hidden_size=32))
    system = "Say 'é' to $USER.\nKeep C:\\new.\n"
    (model / "chat_template.jinja").write_text("{{ messages }}")
    (model / "geo_diloco.json").write_text(json.dumps({"prompting": {"system": system}}))
    add_gguf(converter_for("Q4_0"), model, "repeat it")
    *_, for_ollama, _, for_llama_cpp = capsys.readouterr().out.splitlines()
    assert shlex.split(for_ollama) == ["ollama", "create", "my-model", "--file", str(model / "Modelfile")]
    program, *words = shlex.split(for_llama_cpp)
    assert program == "llama-cli"
    size = Path(words[words.index("--model") + 1]).stat().st_size
    assert 0 < size < (model / "model.safetensors").stat().st_size / 2
    assert Path(words[words.index("--system-prompt-file") + 1]).read_text("utf-8") == system + "\n"
    assert "Keep C:" in (model / "Modelfile").read_text("utf-8")
