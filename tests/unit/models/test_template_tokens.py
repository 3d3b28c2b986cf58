"""LoRA trains the template's tokens that the base lacks or never learned, and continues an adapter."""

import json
import shutil
from dataclasses import replace

import pytest
import torch
from peft import AutoPeftModelForCausalLM, LoraConfig, get_peft_model
from transformers import AutoModelForCausalLM, AutoTokenizer

from geo_diloco.errors import ModelError
from geo_diloco.learner.loop.builtin import accumulate_gradients
from geo_diloco.manifest import ModelSpec, RunManifest
from geo_diloco.models import loss
from geo_diloco.models.builder import build_model, initial_trainable, run_layout
from geo_diloco.models.export import write_model
from geo_diloco.models.frozen import Placement
from geo_diloco.models.pretrained import prepare_model
from geo_diloco.numerics.fragments import layout_for_run, named_trainable
from tests.support.devices import DEVICES
from tests.support.model_folders import SMALL_LORA, founded, tiny_model, tiny_tokenizer

SIZE = len(tiny_tokenizer())
TOKENS = torch.tensor([[5, SIZE, 7, SIZE + 1, 9, SIZE + 1]])


def logits(model, tokens=TOKENS):
    return model.eval()(input_ids=tokens).logits.detach()


def save_base(folder, model):
    model.save_pretrained(folder)
    tiny_tokenizer().save_pretrained(folder)
    return model


def train(model):
    model.train()(input_ids=TOKENS, labels=TOKENS).loss.backward()
    torch.optim.Adam(named_trainable(model).values(), lr=0.01).step()


@pytest.mark.parametrize(
    "config",
    [{}, {"model_type": "gpt_neox", "tie_word_embeddings": False}, {"model_type": "gemma3_text", "head_dim": 8}],
    ids=["tied", "untied", "scaled"],
)
def test_added_tokens_are_trained_exported_and_continued(tmp_path, config):
    save_base(tmp_path / "base", tiny_model(vocab_size=SIZE, **config).bfloat16())
    manifest, founders, assets = founded(tmp_path)
    assert manifest.model.lora.token_ids == (SIZE, SIZE + 1)
    model = build_model(manifest.model, assets=assets, placement=Placement())
    assert run_layout(manifest) == layout_for_run(model, manifest)
    for rebuilt in (model, initial_trainable(manifest.model, assets=assets)):
        torch.testing.assert_close(named_trainable(rebuilt), named_trainable(founders), rtol=0, atol=0)
    train(model)
    rows = [name for name in named_trainable(model) if "tokens" in name]
    assert len(rows) == (1 if config.get("tie_word_embeddings", True) else 2)
    assert all((model.get_parameter(name) != founders.get_parameter(name)).any(dim=1).all() for name in rows)

    stored = initial_trainable(manifest.model)
    stored.load_state_dict(named_trainable(model), strict=False)
    for name, loader in (("merged", AutoModelForCausalLM), ("adapter", AutoPeftModelForCausalLM)):
        write_model(stored, manifest, tmp_path / name, assets=assets, merge=name == "merged")
        torch.testing.assert_close(logits(loader.from_pretrained(tmp_path / name, dtype=torch.float32)), logits(model))
        prompt = AutoTokenizer.from_pretrained(tmp_path / name).apply_chat_template([{"role": "user", "content": "a"}])
        assert prompt["input_ids"][0] == SIZE and SIZE + 1 in prompt["input_ids"]
        assert SIZE + 1 in json.loads((tmp_path / name / "generation_config.json").read_text())["eos_token_id"]
    torch.testing.assert_close(logits(founded(tmp_path, "adapter", template=None)[1]), logits(model))


@pytest.mark.parametrize("key", ["model.pretrained", "model.lora.adapter"])
def test_an_adapter_that_is_continued_on_plain_text_keeps_its_template_and_generation(tmp_path, key):
    save_base(tmp_path / "base", tiny_model(vocab_size=SIZE))
    first, model, assets = founded(tmp_path)
    adapter = tmp_path / "adapter"
    write_model(model, first, adapter, assets=assets)
    generation = {"eos_token_id": [2, SIZE + 1], "do_sample": True, "temperature": 0.5}
    (adapter / "generation_config.json").write_text(json.dumps(generation))
    (adapter / "preprocessor_config.json").write_text('{"size": 7}')
    if key == "model.pretrained":
        second, model, assets = founded(tmp_path, "adapter", template=None)
    else:
        shutil.copytree(tmp_path / "base", tmp_path / "copy")
        second, model, assets = founded(tmp_path, "copy", None, replace(first.model.lora, adapter=str(adapter)))
    for name in ("continued", "merged"):
        write_model(model, second, tmp_path / name, assets=assets, merge=name == "merged")
        assert json.loads((tmp_path / name / "generation_config.json").read_text()) == generation
        for file in ("chat_template.jinja", "tokenizer.json", "tokenizer_config.json", "preprocessor_config.json"):
            assert (tmp_path / name / file).read_bytes() == (adapter / file).read_bytes()
    assert 'PARAMETER stop "<|im_end|>"' in (tmp_path / "merged/Modelfile").read_text()


@pytest.mark.parametrize("lora", [SMALL_LORA, None], ids=["lora", "full"])
def test_a_base_whose_tokenizer_outgrows_it_is_exported_with_a_row_for_each_token(tmp_path, lora):
    tiny_model(vocab_size=SIZE).save_pretrained(tmp_path / "base")
    tokenizer = tiny_tokenizer()
    tokenizer.add_tokens(["<ask>", "<say>"], special_tokens=True)
    tokenizer.save_pretrained(tmp_path / "base")
    manifest, model, assets = founded(tmp_path, template=None, lora=lora)
    train(model)
    expected = logits(model)
    write_model(model, manifest, tmp_path / "out", assets=assets, merge=True)
    assert AutoTokenizer.from_pretrained(tmp_path / "out").encode("<ask><say>") == [SIZE, SIZE + 1]
    torch.testing.assert_close(logits(AutoModelForCausalLM.from_pretrained(tmp_path / "out")), expected)


def test_all_weights_are_trained_with_the_added_rows(tmp_path):
    base = save_base(tmp_path / "base", tiny_model(vocab_size=SIZE))
    manifest, model, assets = founded(tmp_path, lora=None)
    torch.testing.assert_close(logits(model, TOKENS[:, :1])[..., :SIZE], logits(base, TOKENS[:, :1]))
    write_model(model, manifest, tmp_path / "out", assets=assets)
    torch.testing.assert_close(logits(AutoModelForCausalLM.from_pretrained(tmp_path / "out")), logits(model))


@pytest.mark.parametrize(("kind", "expected"), [("trained", ()), ("blank", (SIZE,)), ("unlikely", (SIZE, SIZE + 1))])
def test_only_untrained_rows_are_added_to_the_adapter(tmp_path, kind, expected):
    base = tiny_model(model_type="phi", tie_word_embeddings=False).requires_grad_(False)
    if kind == "blank":
        base.get_input_embeddings().weight[SIZE] = 0
    if kind == "unlikely":
        base.lm_head.bias[SIZE + 1] = -8
    save_base(tmp_path / "base", base)
    manifest, model, _ = founded(tmp_path)
    assert manifest.model.lora.token_ids == expected and manifest.model.stored_vocab_size is None
    assert all(each.abs().sum() > 0 for name, each in named_trainable(model).items() if "tokens" in name)


def test_rows_that_an_earlier_run_trained_are_kept_and_not_called_untrained(tmp_path):
    """New rows begin at the mean of the others, which is nearly zero here, and a short run moves them little."""
    base = tiny_model(vocab_size=SIZE).requires_grad_(False)
    base.get_input_embeddings().weight -= base.get_input_embeddings().weight.mean(dim=0)
    save_base(tmp_path / "base", base)
    manifest, model, assets = founded(tmp_path)
    [name] = [name for name in named_trainable(model) if "tokens" in name]
    rows = model.get_parameter(name).data.normal_(std=3e-4).clone()
    for export in ("adapter", "merged"):
        write_model(model, manifest, tmp_path / export, assets=assets, merge=export == "merged")
        data, notes = replace(manifest.data, tokenizer=str(tmp_path / export)), []
        asked = RunManifest(model=ModelSpec(pretrained=str(tmp_path / export), lora=SMALL_LORA), data=data)
        _, continued = prepare_model(asked, tmp_path / f"assets-{export}", notes.append)
        assert torch.equal(continued.get_parameter(name), rows)
        assert "never" not in str(notes) and ("<|im_end|>" in str(notes)) == (export == "merged")


@pytest.mark.parametrize("quantize", [False, True])
def test_the_sliced_loss_trains_the_rows_as_the_model_does(tmp_path, monkeypatch, quantize):
    monkeypatch.setattr(loss, "VOCABULARY_MIN", 1)
    save_base(tmp_path / "base", tiny_model(vocab_size=SIZE).bfloat16())
    manifest, _, assets = founded(tmp_path)
    model = build_model(manifest.model, assets=assets, placement=Placement(quantize=quantize))
    train(model)
    trained = list(named_trainable(model).values())
    sliced = loss.next_token_loss(model, TOKENS, {})
    own = model(input_ids=TOKENS, labels=TOKENS).loss
    assert "Sliced" in type(sliced.grad_fn).__name__
    torch.testing.assert_close((sliced, torch.autograd.grad(sliced, trained)), (own, torch.autograd.grad(own, trained)))


@pytest.mark.parametrize("device", DEVICES)
@pytest.mark.parametrize("vocabulary_min", [1, 10**6], ids=["sliced", "whole"])
def test_the_rows_train_in_half_precision(tmp_path, monkeypatch, device, vocabulary_min):
    monkeypatch.setattr(loss, "VOCABULARY_MIN", vocabulary_min)
    save_base(tmp_path / "base", tiny_model(vocab_size=SIZE, tie_word_embeddings=False).bfloat16())
    manifest, founders, assets = founded(tmp_path)
    model = build_model(manifest.model, assets=assets, placement=Placement(torch.device(device), torch.bfloat16))
    batch = TOKENS.to(device)
    value = accumulate_gradients(
        model.to(device), batch, micro_batch=1, dtype=torch.bfloat16, should_stop=lambda: False
    )
    assert value.item() == pytest.approx(founders(input_ids=TOKENS, labels=TOKENS).loss.item(), rel=0.02)
    gradients = [each.grad.cpu() for name, each in named_trainable(model).items() if "tokens" in name]
    assert len(gradients) == 2 and all(each.abs().sum(dim=1).min() > 0 for each in gradients)


def save_adapter(root, **options):
    save_base(root / "base", tiny_model())
    config = LoraConfig(**{"r": 4, "target_modules": ["q_proj", "up_proj"], "init_lora_weights": False} | options)
    tuned = get_peft_model(AutoModelForCausalLM.from_pretrained(root / "base"), config)
    tuned.save_pretrained(root / "tuned")
    return tuned


@pytest.mark.parametrize("options", [{}, {"use_rslora": True}, {"target_modules": r".*\.0\..*v_proj"}])
def test_a_continued_adapter_starts_at_its_own_logits(tmp_path, options):
    tuned = save_adapter(tmp_path, **options)
    manifest, model, assets = founded(tmp_path, "tuned", template=None, lora=None)
    assert manifest.model.pretrained == manifest.data.tokenizer == str(tmp_path / "base")
    for each in (model, build_model(manifest.model, assets=assets)):
        torch.testing.assert_close(logits(each), logits(tuned))


@pytest.mark.parametrize(
    "options",
    [
        {"use_dora": True},
        {"init_lora_weights": "pissa"},
        {"modules_to_save": ["norm"]},
        {"rank_pattern": {"q_proj": 2}},
    ],
)
def test_an_adapter_that_computes_something_else_must_be_merged(tmp_path, options):
    tuned = save_adapter(tmp_path, **options)
    with pytest.raises(ModelError, match="can't be continued; merge it"):
        founded(tmp_path, "tuned", template=None)
    expected = logits(tuned)
    save_base(tmp_path / "merged", tuned.merge_and_unload())
    torch.testing.assert_close(logits(founded(tmp_path, "merged", template=None)[1]), expected)
