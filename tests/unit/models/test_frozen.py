"""A base that is stored in 16 bits computes what its float32 copy does."""

import pytest
import torch
import transformers
from peft import AutoPeftModelForCausalLM

from geo_diloco.learner.loop.builtin import accumulate_gradients, enable_activation_checkpointing
from geo_diloco.models.builder import build_model
from geo_diloco.models.export import write_model
from geo_diloco.models.frozen import HALF, Placement
from geo_diloco.models.kernels import fast_kernels
from geo_diloco.numerics.fragments import named_trainable
from tests.support.families import TEXT
from tests.support.model_folders import founded, tiny_tokenizer

TOKENS = torch.randint(3, 256, (2, 16), generator=torch.Generator().manual_seed(0))
EXPERTS = {
    "qwen3_moe": {"num_experts": 4, "moe_intermediate_size": 16},
    "qwen2_moe": {"num_experts": 4, "moe_intermediate_size": 16, "shared_expert_intermediate_size": 16},
    "mixtral": {"num_local_experts": 4},
    "olmoe": {"num_experts": 4},
}


def gradients(model, dtype=torch.float32):
    with fast_kernels(model):
        accumulate_gradients(model, TOKENS, micro_batch=0, dtype=dtype, should_stop=lambda: False)
    return torch.cat([each.grad.flatten() for each in named_trainable(model).values()])


def logits(model):
    return model.eval()(input_ids=TOKENS).logits.detach()


@pytest.mark.parametrize(("family", "dtype"), [*zip(EXPERTS, 2 * HALF, strict=True)], ids=str)
def test_adapted_experts_train_and_export_as_in_float32(tmp_path, family, dtype):
    """With the default initialisation, the experts add too little to the logits for their rounding to show."""
    options = TEXT | EXPERTS[family] | {"num_hidden_layers": 1, "num_experts_per_tok": 2, "initializer_range": 0.2}
    torch.manual_seed(0)
    base = transformers.AutoModelForCausalLM.from_config(transformers.AutoConfig.for_model(family, **options))
    base.to(dtype).save_pretrained(tmp_path / "base")
    tiny_tokenizer().save_pretrained(tmp_path / "base")
    manifest, compact, assets = founded(tmp_path, template=None)
    for parameter in named_trainable(compact).values():
        parameter.data.normal_(std=0.02)
    exact, half = (
        build_model(manifest.model, assets=assets, placement=each) for each in (None, Placement(dtype=dtype))
    )
    for model in (exact, half):
        model.load_state_dict(named_trainable(compact), strict=False)

    enable_activation_checkpointing(compact)
    expected = gradients(exact)
    torch.testing.assert_close(gradients(compact), expected)
    assert torch.cosine_similarity(gradients(half, dtype), expected, dim=0) > 0.98
    assert {each.dtype for each in compact.parameters() if each.dim() == 3} == {dtype}

    for name, loader in (("adapter", AutoPeftModelForCausalLM), ("merged", transformers.AutoModelForCausalLM)):
        write_model(exact, manifest, tmp_path / name, assets=assets, merge=name == "merged")
        exported = loader.from_pretrained(tmp_path / name, dtype=torch.float32)
        torch.testing.assert_close(logits(exported), logits(compact), atol=1e-4, rtol=1e-4)
