"""Tiny models that are briefly pretrained, and the tokens that a plain loop would give them."""

import copy
import random

import torch
import transformers
from tokenizers import ByteLevelBPETokenizer, Tokenizer

from tests.journeys import task
from tests.support import families
from tests.support.families import FAMILIES, save_published
from tests.support.prepared import cached

END_OF_TEXT = "<|endoftext|>"
END_OF_TURN = "<|im_end|>"
TURN_TOKENS = ["<|im_start|>", END_OF_TURN]
CHATML = (
    "{% for m in messages %}<|im_start|>{{ m.role }}\n{{ m.content }}<|im_end|>\n{% endfor %}"
    "{% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}"
)
PLAIN = (
    "{% for m in messages %}{{ m.role | capitalize }}: {{ m.content }}"
    "{{ eos_token if m.role == 'assistant' else '\n\n' }}{% endfor %}"
    "{% if add_generation_prompt %}Assistant:{% endif %}"
)
MASKED = -100
_SHAPE = {"hidden_size": 64, "num_hidden_layers": 2, "num_attention_heads": 4, "max_position_embeddings": 256}
_INITIAL_SCALE = 0.15
"""With the default, the embeddings of similar words stay too close for adapters to tell them apart."""
_LLAMA_SHAPE = {"intermediate_size": 128, "num_key_value_heads": 2, "head_dim": 16}
_PRETRAINING_STEPS = 80


def end_of_answer(model):
    """Return the token that ends an answer in a chat with this choice of model."""
    return END_OF_TEXT if model.template == "plain" else END_OF_TURN


def encode(tokenizer, question, answer, *, is_chat):
    """Return an example's tokens up to the one that ends it, and how many of them precede the answer."""
    if is_chat:
        chat = task.messages(question, answer)
        prompt = tokenizer.apply_chat_template(chat[:1], add_generation_prompt=True, tokenize=False)
        whole = tokenizer.apply_chat_template(chat, tokenize=False).rstrip("\n")
    else:
        prompt = f"{tokenizer.eos_token}{question}\n"
        whole = f"{prompt}{answer}{tokenizer.eos_token}"
    return tokenizer.encode(whole), len(tokenizer.encode(prompt))


def batch_of(examples):
    """Pad the results of `encode` on the right, where no mask is needed."""
    length = max(len(tokens) for tokens, _ in examples)
    input_ids = torch.zeros(len(examples), length, dtype=torch.long)
    labels = torch.full_like(input_ids, MASKED)
    for row, (tokens, start) in enumerate(examples):
        input_ids[row, : len(tokens)] = torch.tensor(tokens)
        labels[row, start : len(tokens)] = input_ids[row, start : len(tokens)]
    return {"input_ids": input_ids, "labels": labels}


def model_folder(model):
    """Return the folder of a choice of model."""
    code = __file__, task.__file__, families.__file__
    return cached(f"journey-model-{model.name}", lambda folder: _pretrain(model, folder), files=code, settings=model)


def _tokenizer(template):
    has_template = template in ("trained", "untrained")
    texts = [f"{question}\n{answer} {answer}" for question, answer in task.guesses(200)]
    texts += ["user\nassistant\n", "User: Assistant:"] * 2
    trained = ByteLevelBPETokenizer()
    special = [END_OF_TEXT, *TURN_TOKENS] if has_template else [END_OF_TEXT]
    trained.train_from_iterator(texts, vocab_size=700, special_tokens=special, show_progress=False)
    return transformers.PreTrainedTokenizerFast(
        tokenizer_object=Tokenizer.from_str(trained.to_str()),
        eos_token=END_OF_TURN if template == "trained" else END_OF_TEXT,
        chat_template=CHATML if has_template else None,
    )


def _config(choice, tokenizer):
    tokens = {"vocab_size": len(tokenizer), "eos_token_id": tokenizer.eos_token_id}
    tokens |= {"bos_token_id": None, "pad_token_id": None}
    text = (_SHAPE if choice.family == "gpt2" else _SHAPE | _LLAMA_SHAPE) | tokens | copy.deepcopy(choice.config)
    if choice.family == "qwen3_moe":
        text["norm_topk_prob"] = True  # as in the published models; `--gguf` refuses the others
    if not choice.has_vision:
        return transformers.AutoConfig.for_model(choice.family, **text)
    whole = copy.deepcopy(FAMILIES[choice.family])
    own = whole["text_config"]
    whole["text_config"] = own | text | {"head_dim": max(own["head_dim"], text["head_dim"]), "pad_token_id": 0}
    if "vocab_size_per_layer_input" in own:
        whole["text_config"]["vocab_size_per_layer_input"] = len(tokenizer)
    whole.pop("image_token_index", None)  # here that is an ordinary token
    return transformers.AutoConfig.for_model(choice.family, **whole)


def _pretrain(choice, folder):
    tokenizer = _tokenizer(choice.template)
    config = _config(choice, tokenizer)
    loader = transformers.AutoModelForImageTextToText if choice.has_vision else transformers.AutoModelForCausalLM
    torch.manual_seed(0)
    model = loader.from_config(config)
    for layer in (model.get_input_embeddings(), model.get_output_embeddings()):
        torch.nn.init.normal_(layer.weight, std=_INITIAL_SCALE)

    chance = random.Random(0)
    rows = []
    for question, answer in task.guesses(1000):
        is_chat = choice.template == "trained" and chance.random() < 0.5
        space = " " if choice.template == "plain" and chance.random() < 0.5 else ""  # as after "Assistant:"
        rows.append(encode(tokenizer, question, space + answer, is_chat=is_chat)[0])
    stream = torch.tensor([token for row in rows for token in row[row[0] == tokenizer.eos_token_id :]])
    optimizer = torch.optim.AdamW(model.parameters(), lr=choice.pretraining_rate)
    for _ in range(_PRETRAINING_STEPS):
        starts = torch.randint(len(stream) - 48, (4,))
        batch = torch.stack([stream[start : start + 48] for start in starts])
        model(input_ids=batch, labels=batch).loss.backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        optimizer.zero_grad()
    save_published(model.to(getattr(torch, choice.dtype)), folder)
    tokenizer.save_pretrained(folder)
