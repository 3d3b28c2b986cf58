"""A founder refuses a config that its peers would refuse, before it builds anything."""

import json

import pytest

from geo_diloco.errors import ModelError
from geo_diloco.manifest import ModelSpec, RunManifest, ScriptSpec
from geo_diloco.models.pretrained import resolve_manifest

CONFIGS = {
    "num_hidden_layers": {"model_type": "qwen3", "num_hidden_layers": 10**9},
    "n_layer": {"model_type": "gpt2", "n_layer": 10**9},
    "text_config.num_hidden_layers": {"model_type": "gemma3", "text_config": {"num_hidden_layers": 10**9}},
    "num_labels": {"model_type": "llama", "num_labels": 10**9},
    "num_experts": {"model_type": "qwen3_moe", "num_experts": 10**9},
}


@pytest.mark.parametrize("key", CONFIGS)
@pytest.mark.parametrize("source", ["manifest", "folder", "script"])
def test_a_config_past_the_limits_is_refused_with_its_key(tmp_path, key, source):
    (tmp_path / "config.json").write_text(json.dumps(CONFIGS[key]))
    model = ModelSpec(config=CONFIGS[key]) if source == "manifest" else ModelSpec(pretrained=str(tmp_path))
    with pytest.raises(ModelError, match=f"too large, because 'config.{key}' exceeds"):
        resolve_manifest(RunManifest(model=model, script=ScriptSpec() if source == "script" else None))
