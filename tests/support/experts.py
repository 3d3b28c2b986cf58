"""A tiny DeepSeek-V3, and plain forms of what the built-in loop does for a lab's recipe."""

import torch

DEEPSEEK = {
    "model_type": "deepseek_v3",
    "vocab_size": 256,
    "hidden_size": 32,
    "intermediate_size": 64,
    "moe_intermediate_size": 16,
    "num_hidden_layers": 2,
    "first_k_dense_replace": 1,
    "num_attention_heads": 2,
    "num_key_value_heads": 2,
    "n_routed_experts": 16,
    "num_experts_per_tok": 2,
    "n_group": 1,
    "topk_group": 1,
    "q_lora_rank": 16,
    "kv_lora_rank": 16,
    "qk_nope_head_dim": 8,
    "qk_rope_head_dim": 8,
    "v_head_dim": 8,
    "max_position_embeddings": 128,
}


def plain_z_loss(model, batch, weight):
    logits = model(input_ids=batch).logits[:, :-1].flatten(0, 1)
    loss = torch.nn.functional.cross_entropy(logits, batch[:, 1:].flatten())
    return loss + weight * logits.logsumexp(dim=-1).square().mean()


def expert_shares(model, batch):
    """Return each expert's tokens in each layer, as multiples of an even share."""
    shares = []

    def count(router, _, output):
        counts = output[2].flatten().bincount(minlength=router.num_experts).float()
        shares.append(counts / counts.mean())

    hooks = [each.register_forward_hook(count) for name, each in model.named_modules() if name.endswith("mlp.gate")]
    with torch.no_grad():
        model(input_ids=batch)
    for hook in hooks:
        hook.remove()
    return torch.stack(shares)
