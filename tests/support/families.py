"""Tiny configs of current model families."""

from __future__ import annotations

import copy
import json

import torch
import transformers
from safetensors.torch import load_file, save_file

TEXT = {
    "vocab_size": 320,
    "hidden_size": 32,
    "intermediate_size": 64,
    "num_hidden_layers": 2,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "head_dim": 8,
    "max_position_embeddings": 128,
    "pad_token_id": 0,
    "bos_token_id": 1,
    "eos_token_id": 2,
}
_TOWER = {"hidden_size": 16, "intermediate_size": 32, "num_hidden_layers": 1, "num_attention_heads": 2}
_VISION = _TOWER | {"image_size": 28, "patch_size": 14}
_MAMBA = {"mamba_n_heads": 8, "mamba_d_head": 8, "mamba_d_state": 4, "mamba_n_groups": 1, "mamba_chunk_size": 8}
_QWEN_3_5 = TEXT | {
    "layer_types": ["linear_attention", "full_attention"],
    "linear_key_head_dim": 8,
    "linear_value_head_dim": 8,
    "linear_num_key_heads": 2,
    "linear_num_value_heads": 2,
    "head_dim": 32,
    "rope_parameters": {"rope_type": "default", "rope_theta": 1e4, "partial_rotary_factor": 0.25}
    | {"mrope_section": [2, 1, 1], "mrope_interleaved": True},
}
_GEMMA_4 = TEXT | {
    "layer_types": ["sliding_attention", "full_attention"],
    "global_head_dim": 8,
    "vocab_size_per_layer_input": 320,
    "hidden_size_per_layer_input": 8,
    "sliding_window": 8,
    "final_logit_softcapping": 0.5,
}
FAMILIES = {
    "llama": TEXT | {"tie_word_embeddings": True},
    "qwen3": TEXT,
    "phi3": TEXT,
    "olmo3": TEXT,
    "cohere": TEXT | {"logit_scale": 3.0},
    "gemma2": TEXT | {"final_logit_softcapping": 0.5},
    "gemma3": {"text_config": TEXT, "vision_config": _VISION, "mm_tokens_per_image": 4, "image_token_index": 300},
    "gemma4": {
        "text_config": _GEMMA_4,
        "vision_config": _TOWER | {"num_key_value_heads": 2, "head_dim": 8, "position_embedding_size": 16},
        "audio_config": None,
    },
    "qwen3_5": {
        "text_config": _QWEN_3_5,
        "vision_config": {"depth": 1, "hidden_size": 16, "intermediate_size": 32, "num_heads": 2}
        | {"out_hidden_size": 32, "num_position_embeddings": 16},
    },
    "mistral3": {
        "text_config": TEXT | {"model_type": "ministral3"},
        "vision_config": _VISION | {"model_type": "pixtral", "head_dim": 8},
        "image_token_index": 300,
    },
    "qwen3_moe": TEXT | {"num_experts": 4, "num_experts_per_tok": 2, "moe_intermediate_size": 16},
    "gpt_oss": TEXT | {"num_local_experts": 4, "num_experts_per_tok": 2, "sliding_window": 8},
    "mamba2": {key: TEXT[key] for key in ("vocab_size", "hidden_size", "num_hidden_layers", "head_dim")}
    | {"num_heads": 8, "state_size": 4, "n_groups": 1, "chunk_size": 8},
    "granitemoehybrid": TEXT
    | _MAMBA
    | {"layer_types": ["mamba", "attention"], "num_local_experts": 0, "num_experts_per_tok": 0}
    | {"shared_intermediate_size": 32, "logits_scaling": 0.25},
    "falcon_h1": TEXT | _MAMBA | {"mamba_d_ssm": 64, "lm_head_multiplier": 2.0},
    "nemotron_h": {key: value for key, value in TEXT.items() if key != "num_hidden_layers"}
    | {"hybrid_override_pattern": "M*-", "mamba_num_heads": 8, "mamba_head_dim": 8}
    | {"ssm_state_size": 4, "n_groups": 1, "chunk_size": 8},
    "jamba": TEXT
    | {"num_experts": 1, "num_experts_per_tok": 1, "attn_layer_period": 2, "attn_layer_offset": 1}
    | {"mamba_d_state": 4, "use_mamba_kernels": False},
    "lfm2": TEXT | {"layer_types": ["conv", "full_attention"]},
}


def published_model(family):
    """Return a model as its publisher would save it: in bfloat16, with its vision tower."""

    config = transformers.AutoConfig.for_model(family, **copy.deepcopy(FAMILIES[family]))
    has_vision = "vision_config" in FAMILIES[family]
    loader = transformers.AutoModelForImageTextToText if has_vision else transformers.AutoModelForCausalLM
    torch.manual_seed(0)
    return loader.from_config(config).to(torch.bfloat16)


def save_published(model, folder):
    """Save a model in the layout that its family has on the hub, where that is more than `save_pretrained` writes."""
    model.save_pretrained(folder)
    change = {"qwen3_5": _add_draft_layer, "gpt_oss": _pack_experts}.get(model.config.model_type)
    if change is not None:
        weights = {key: each.clone() for key, each in load_file(folder / "model.safetensors").items()}
        config = json.loads((folder / "config.json").read_text())
        change(weights, config)
        save_file(weights, folder / "model.safetensors", metadata={"format": "pt"})
        (folder / "config.json").write_text(json.dumps(config))
    return folder


def _add_draft_layer(weights, config):
    """Qwen3.5 has a layer that predicts a second token, which transformers does not build."""
    text = config["text_config"]
    text["mtp_num_hidden_layers"] = 1
    last = f"model.language_model.layers.{text['num_hidden_layers'] - 1}."
    weights |= {key.replace(last, "mtp.layers.0."): each.clone() for key, each in weights.items() if last in key}
    norm = weights["model.language_model.norm.weight"]
    weights |= {f"mtp.{name}.weight": norm.clone() for name in ("norm", "pre_fc_norm_embedding", "pre_fc_norm_hidden")}
    weights["mtp.fc.weight"] = norm.new_zeros(len(norm), 2 * len(norm))


def _pack_experts(weights, config):
    """gpt-oss has its experts in MXFP4: two codes to a byte, and a power of two for each 32 inputs."""
    config["quantization_config"] = {"quant_method": "mxfp4", "modules_to_not_convert": ["lm_head"]}
    levels = torch.tensor([0, 0.5, 1, 1.5, 2, 3, 4, 6])
    for key in [each for each in weights if each.endswith(("experts.gate_up_proj", "experts.down_proj"))]:
        groups = weights.pop(key).float().transpose(1, 2).unflatten(2, (-1, 32))
        exponents = (groups.abs().amax(3, keepdim=True) / 6).log2().ceil()
        codes = ((groups.abs() / 2**exponents)[..., None] - levels).abs().argmin(4) + 8 * (groups < 0)
        weights[f"{key}_blocks"] = (codes[..., ::2] + 16 * codes[..., 1::2]).to(torch.uint8).contiguous()
        weights[f"{key}_scales"] = (exponents.squeeze(3) + 127).to(torch.uint8).contiguous()


def _llama(vocabulary, width, inner, layers, heads, groups, **more):
    keys = "vocab_size hidden_size intermediate_size num_hidden_layers num_attention_heads num_key_value_heads"
    shape = dict(zip(keys.split(), (vocabulary, width, inner, layers, heads, groups), strict=True))
    usual = {"model_type": "llama", "tie_word_embeddings": True, "max_position_embeddings": 8192, "dtype": "bfloat16"}
    return usual | shape | more


REAL_SIZES = {
    "SmolLM2-135M": _llama(49152, 576, 1536, 30, 9, 3),
    "Qwen3-0.6B": _llama(151936, 1024, 3072, 28, 16, 8, model_type="qwen3", head_dim=128),
    "Llama-3.2-1B": _llama(128256, 2048, 8192, 16, 32, 8),
    "Llama-3.2-3B": _llama(128256, 3072, 8192, 28, 24, 8),
    "Llama-3.1-8B": _llama(128256, 4096, 14336, 32, 32, 8, tie_word_embeddings=False),
    "Qwen3-32B": _llama(151936, 5120, 25600, 64, 64, 8, model_type="qwen3", head_dim=128, tie_word_embeddings=False),
    "Llama-3.3-70B": _llama(128256, 8192, 28672, 80, 64, 8, tie_word_embeddings=False),
}
