"""The plain PyTorch loop against which journeys are judged. It uses nothing of geo_diloco."""

import itertools
import json
import math
from pathlib import Path

import peft
import torch
import transformers

from tests.journeys import models, task
from tests.support.prepared import cached

ROWS_PER_STEP = 10
WARMUP_STEPS = 5


def load(folder):
    """Load a model or an adapter in float32, with its tokenizer."""
    is_adapter = (folder / "adapter_config.json").exists()
    base = Path(peft.PeftConfig.from_pretrained(folder).base_model_name_or_path) if is_adapter else folder
    if type(transformers.AutoConfig.from_pretrained(base)) in transformers.MODEL_FOR_CAUSAL_LM_MAPPING:
        loader = peft.AutoPeftModelForCausalLM if is_adapter else transformers.AutoModelForCausalLM
        model = loader.from_pretrained(folder, dtype=torch.float32)
    else:
        model = transformers.AutoModelForImageTextToText.from_pretrained(base, dtype=torch.float32)
        model = peft.PeftModel.from_pretrained(model, folder) if is_adapter else model
    return model, transformers.AutoTokenizer.from_pretrained(folder)


def unseen_batch(tokenizer, *, is_chat):
    return models.batch_of([models.encode(tokenizer, *pair, is_chat=is_chat) for pair in task.examples()[1]])


def unseen_loss(model, tokenizer, *, is_chat):
    """Return the loss on the answers that no run has seen."""
    with torch.no_grad():
        return float(model.eval()(**unseen_batch(tokenizer, is_chat=is_chat)).loss)


def loss_on(model, tokenizer, pairs):
    """Return the loss on the assistant's turns. Those include the newline that ChatML writes after their end."""
    examples = []
    for pair in pairs:
        _, start = models.encode(tokenizer, *pair, is_chat=True)
        whole = tokenizer.apply_chat_template(task.messages(*pair), tokenize=False)
        examples.append((tokenizer.encode(whole), start))
    with torch.no_grad():
        return float(model.eval()(**models.batch_of(examples)).loss)


def count_right(model, tokenizer, pairs):
    """Return how many of these chats' answers the model generates exactly, up to the token that ends them."""
    right = 0
    for pair in pairs:
        tokens, start = models.encode(tokenizer, *pair, is_chat=True)
        output = model.generate(torch.tensor([tokens[:start]]), max_new_tokens=len(tokens) - start, do_sample=False)
        right += output[0].tolist() == tokens
    return right


def losses(journey):
    """Return the unseen loss before and after training.

    The loop always begins with the base model, so a continued adapter gets no allowance for what it must unlearn.
    """
    start = models.model_folder(journey.model)
    training = journey.training
    kind = training.is_from_scratch, training.has_adapter
    kind += journey.learning_rate, journey.data.is_chat

    def build(folder):
        (folder / "losses.json").write_text(json.dumps(_train(journey, start)))

    words = "journey-reference", journey.model.name, float(journey.epochs), *kind
    files = __file__, models.__file__, task.__file__, *sorted(start.iterdir())
    settings = journey.model, journey.model.must_learn_tokens
    folder = cached("-".join(map(str, words)), build, files=files, settings=settings)
    return json.loads((folder / "losses.json").read_text())


def _initial_model(journey, start):
    model, tokenizer = load(start)
    if journey.training.is_from_scratch:
        model = transformers.AutoModelForCausalLM.from_config(model.config, dtype=torch.float32)
    if journey.data.is_chat and journey.model.template == "plain":
        tokenizer.chat_template = models.PLAIN
    if journey.data.is_chat and journey.model.template == "chatml":
        tokenizer.chat_template = models.CHATML
        count = tokenizer.add_tokens(models.TURN_TOKENS, special_tokens=True)
        rows = model.resize_token_embeddings(len(tokenizer), mean_resizing=False).weight.data
        rows[-count:] = rows[:-count].mean(dim=0)
    if not journey.training.has_adapter:
        return model, tokenizer
    is_gpt2 = journey.model.family == "gpt2"
    config = peft.LoraConfig(r=16, lora_alpha=32, target_modules="all-linear", fan_in_fan_out=is_gpt2)
    if journey.data.is_chat and journey.model.must_learn_tokens:
        layers = ["embed_tokens"] if model.config.tie_word_embeddings else ["embed_tokens", "lm_head"]
        config.trainable_token_indices = dict.fromkeys(layers, tokenizer.convert_tokens_to_ids(models.TURN_TOKENS))
    return peft.get_peft_model(model, config), tokenizer


def _train(journey, start):
    torch.manual_seed(0)
    is_chat = journey.data.is_chat
    model, tokenizer = _initial_model(journey, start)
    examples = [models.encode(tokenizer, *pair, is_chat=is_chat) for pair in task.examples()[0]]
    if not is_chat:
        examples = [(tokens, 1) for tokens, _ in examples]
    parameters = [each for each in model.parameters() if each.requires_grad]
    optimizer = torch.optim.AdamW(parameters, lr=journey.learning_rate, betas=(0.9, 0.95), fused=True)
    steps = round(journey.epochs * len(examples) / ROWS_PER_STEP)

    def rate(step):
        """Follow the schedule that `init` writes: an adapter's rate falls to zero, and a short run's to a half."""
        decay = 1 - step / steps if journey.training.has_adapter else 0.75 + 0.25 * math.cos(math.pi * step / steps)
        return min(1, (step + 1) / WARMUP_STEPS) * decay

    schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, rate)
    before = unseen_loss(model, tokenizer, is_chat=is_chat)
    rows = itertools.cycle(examples)
    model.train()
    for _ in range(steps):
        model(**models.batch_of(list(itertools.islice(rows, ROWS_PER_STEP))), use_cache=False).loss.backward()
        torch.nn.utils.clip_grad_norm_(parameters, 1.0, foreach=True)
        optimizer.step()
        optimizer.zero_grad()
        schedule.step()
    return before, unseen_loss(model, tokenizer, is_chat=is_chat)
