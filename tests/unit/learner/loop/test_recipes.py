"""Masked documents, z-loss, undecayed embeddings and balanced experts do what their plain forms do."""

import pytest
import torch

from geo_diloco.data.chat.batch import as_batch, loss_weight
from geo_diloco.errors import DataError, ModelError
from geo_diloco.learner.loop.balancing import REPORT_STEPS, ExpertBalancer
from geo_diloco.learner.loop.builtin import accumulate_gradients, make_optimizer, training_loss
from geo_diloco.manifest import DataSpec, InnerSpec, LoraSpec, ModelSpec, RunManifest
from geo_diloco.models import attention
from geo_diloco.models.buffers import with_buffers
from geo_diloco.models.builder import build_model, shared_skeleton
from geo_diloco.models.corpus import prepare_masks
from geo_diloco.models.experts import check_balance
from geo_diloco.models.kernels import fast_kernels
from geo_diloco.models.pretrained import prepare_model
from tests.support.experts import DEEPSEEK, plain_z_loss
from tests.support.model_folders import LLAMA, tiny_model

END = 3
BATCH = torch.randint(4, 64, (4, 16), generator=torch.Generator().manual_seed(0))
MASKED = DataSpec(mask_documents=True, end_token=END)


def gradients(model, loss):
    return [loss.detach(), *torch.autograd.grad(loss, list(model.parameters()))]


@pytest.mark.parametrize("vocabulary", [600, 1100])
def test_a_packed_document_has_the_loss_that_it_has_alone(monkeypatch, vocabulary):
    model = tiny_model(vocab_size=vocabulary, initializer_range=0.5)
    rows = BATCH[:2].clone()
    rows[0, 4] = rows[0, 10] = rows[1, 15] = END
    documents = [*rows[0].tensor_split([5, 11]), rows[1]]
    alone = sum(model(input_ids=each[None], labels=each[None]).loss * (len(each) - 1) for each in documents)
    batch = as_batch(rows, MASKED)
    calls = []
    monkeypatch.setattr(attention, "packed_kernel", lambda *_: calls.append(1) or attention._each_example)
    with fast_kernels(model):
        packed = training_loss(model, batch) * loss_weight(batch)
    torch.testing.assert_close(gradients(model, packed), gradients(model, alone), rtol=1e-4, atol=1e-4)
    assert calls, "attention must skip the pairs of different documents"
    assert abs(training_loss(model, rows) * 30 - alone) > 0.1


def test_masking_is_refused_where_it_would_do_nothing(tmp_path):
    manifest = RunManifest(model=ModelSpec(config=LLAMA), data=DataSpec(mask_documents=True))
    with pytest.raises(DataError, match="needs a token that ends each document"):
        prepare_masks(manifest, tmp_path)
    with pytest.raises(DataError, match=r"data\.end_token = 600 is outside"):
        prepare_masks(RunManifest(model=manifest.model, data=DataSpec(mask_documents=True, end_token=600)), tmp_path)
    recurrent = ModelSpec(config={"model_type": "mamba", "hidden_size": 16, "num_hidden_layers": 1})
    with pytest.raises(ModelError, match="attend to each other"):
        prepare_masks(RunManifest(model=recurrent, data=MASKED), tmp_path)


@pytest.mark.parametrize("family", ["bloom", "mpt", "deepseek_v32", "deepseek_v4", "glm_moe_dsa"])
def test_a_model_that_ignores_the_masks_is_refused_without_its_weights(tmp_path, family):
    model = ModelSpec(config={"model_type": family, "num_hidden_layers": 2})
    with pytest.raises(ModelError, match=r"attend to each other; remove data\.mask_documents"):
        prepare_masks(RunManifest(model=model, data=MASKED), tmp_path)


@pytest.mark.parametrize("family", ["llama", "qwen3", "qwen3_moe", "gpt2", "gemma3_text", "olmo2", "deepseek_v3"])
def test_a_model_that_follows_the_masks_is_accepted_without_its_weights(tmp_path, family):
    model = ModelSpec(config={"model_type": family, "num_hidden_layers": 2})
    assert prepare_masks(RunManifest(model=model, data=MASKED), tmp_path).data == MASKED


@pytest.mark.parametrize(
    "options", [{}, {"vocab_size": 1100}, {"vocab_size": 1100, "model_type": "gemma2", "final_logit_softcapping": 2.0}]
)
def test_z_loss_is_the_plain_one(options):
    model = tiny_model(**options, head_dim=8, initializer_range=0.5)
    expected = gradients(model, plain_z_loss(model, BATCH, 0.01))
    loss = accumulate_gradients(model, BATCH, micro_batch=3, dtype=torch.float32, should_stop=bool, z_loss=0.01)
    torch.testing.assert_close([loss, *(each.grad for each in model.parameters())], expected, rtol=1e-4, atol=1e-5)


@pytest.mark.parametrize("optimizer", ["adamw", "muon"])
@pytest.mark.parametrize("decays", [True, False])
def test_only_the_embeddings_can_be_spared_the_decay(optimizer, decays):
    model = tiny_model(tie_word_embeddings=False)
    before = {name: each.clone() for name, each in model.named_parameters() if each.dim() == 2}
    for each in model.parameters():
        each.grad = torch.zeros_like(each)
    make_optimizer(model, InnerSpec(optimizer=optimizer, decay_embeddings=decays)).step()
    kept = [name for name, each in before.items() if torch.equal(each, model.get_parameter(name))]
    assert kept == ([] if decays else ["model.embed_tokens.weight"])


def balanced(spec):
    model = build_model(spec)
    manifest = with_buffers(RunManifest(model=spec), model)
    reports = []
    return model, manifest, ExpertBalancer(model, manifest, torch.device("cpu"), reports.append), reports


def test_a_routers_bias_moves_towards_the_experts_with_fewer_tokens():
    model, manifest, balancer, _ = balanced(ModelSpec(config=DEEPSEEK))
    (name,) = manifest.sync.buffers
    chosen = []
    model.get_submodule(name.rpartition(".")[0]).register_forward_hook(lambda _, __, out: chosen.append(out[2]))
    with fast_kernels(model):
        training_loss(model, BATCH).backward()
        with torch.no_grad():  # an evaluation does not count
            training_loss(model, BATCH[:1].repeat(9, 1))
    balancer.step()
    direction = (1 - chosen[0].flatten().bincount(minlength=16) / 8).clamp(min=-1)
    torch.testing.assert_close(model.get_buffer(name), 0.01 * (direction - direction.mean()))


def test_idle_experts_are_reported():
    model, manifest, balancer, reports = balanced(ModelSpec(config=DEEPSEEK))
    model.get_buffer(manifest.sync.buffers[0])[:2] = 100
    with fast_kernels(model):
        training_loss(model, BATCH)
    for _ in range(REPORT_STEPS):
        balancer.step()
    assert reports == [{"idle_experts": 14 / 16}]


QWEN = LLAMA | {"model_type": "qwen3_moe", "num_experts": 4, "num_experts_per_tok": 2, "moe_intermediate_size": 8}


@pytest.mark.parametrize(
    ("spec", "said"),
    [
        (ModelSpec(config=LLAMA), None),
        (ModelSpec(config=QWEN), None),
        (ModelSpec(config=QWEN | {"output_router_logits": False}, pretrained="a/b", from_scratch=True), None),
        (ModelSpec(config=DEEPSEEK), None),
        (ModelSpec(config=QWEN | {"output_router_logits": False}), "neither a balancing loss"),
        (ModelSpec(config=DEEPSEEK | {"model_type": "deepseek_v2"}, pretrained="a/b"), "neither a balancing loss"),
        (ModelSpec(config=DEEPSEEK, pretrained="a/b"), 'sync.buffers = ["e_score_correction_bias"]'),
        (ModelSpec(config=DEEPSEEK, pretrained="a/b", lora=LoraSpec(rank=2)), "biases as they are"),
    ],
)
def test_a_mixture_that_is_not_balanced_is_named(spec, said):
    warning = check_balance(RunManifest(model=spec), shared_skeleton(spec))
    assert warning is None if said is None else said in warning


@pytest.mark.parametrize(
    ("config", "remedy"),
    [
        (DEEPSEEK | {"model_type": "deepseek_v2"}, "such as qwen3_moe"),
        (QWEN | {"model_type": "hunyuan_v1_moe", "head_dim": 8}, "such as qwen3_moe"),
        (QWEN | {"model_type": "afmoe", "num_dense_layers": 0}, "such as qwen3_moe"),
        (QWEN | {"router_aux_loss_coef": 0.0}, "set router_aux_loss_coef"),
    ],
    ids=["deepseek_v2", "hunyuan", "afmoe", "no weight"],
)
def test_a_mixture_that_nothing_balances_is_not_trained_from_scratch(config, remedy, tmp_path):
    with pytest.raises(ModelError, match=f"fall idle.*{remedy}"):
        prepare_model(RunManifest(model=ModelSpec(config=config)), tmp_path, print)
