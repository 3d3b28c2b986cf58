"""A small Trainer script for each kind of head. Each changes settings that the run's initial model lacks."""

import random
from collections.abc import Callable
from dataclasses import dataclass

import numpy as np
import peft
import PIL.Image
import torch
import transformers as T

from tests.support.chats import chat_tokenizer, save_chat_model
from tests.support.families import FAMILIES

WORDS = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", "good", "bad", *(f"w{i}" for i in range(33))]
SIZES = {"hidden_size": 32, "num_hidden_layers": 1, "num_attention_heads": 2, "intermediate_size": 64}
TEXTS = ["w1 w2 good w3", "w4 bad w5 w6"]
NUM_ROWS = 32


@dataclass(frozen=True)
class Task:
    save_base: Callable
    make_trainer: Callable
    """Takes the base's folder, a function that adds the run's adapters, and the training arguments."""
    ask: Callable
    """Returns the answers of the model in a folder, as its library gives them."""
    flags: tuple = ()


def save_encoder(folder, kind=T.BertForMaskedLM):
    kind(T.BertConfig(vocab_size=len(WORDS), max_position_embeddings=32, **SIZES)).save_pretrained(folder)
    T.BertTokenizer(vocab={word: number for number, word in enumerate(WORDS)}).save_pretrained(folder)


def sentences(count=NUM_ROWS, seed=0):
    """Yield texts, and whether each is a good one."""
    chance = random.Random(seed)
    for _ in range(count):
        is_good = chance.random() < 0.5
        yield " ".join(chance.sample([*chance.sample(WORDS[7:], 3), "good" if is_good else "bad"], 4)), is_good


def classifier(label=int, **config):
    def make(base, adapt, arguments):
        tokenizer = T.AutoTokenizer.from_pretrained(base)
        model = T.AutoModelForSequenceClassification.from_pretrained(base, **config)
        rows = [{**tokenizer(text), "labels": label(is_good)} for text, is_good in sentences()]
        return T.Trainer(adapt(model), T.TrainingArguments(**arguments), None, rows, rows[:8], tokenizer)

    return make


def names(*labels):
    return {"id2label": dict(enumerate(labels)), "label2id": {label: number for number, label in enumerate(labels)}}


def ask(task, inputs, **options):
    return lambda folder: T.pipeline(task, str(folder))(inputs, **options)


def tagger(base, adapt, arguments):
    tokenizer = T.AutoTokenizer.from_pretrained(base)
    model = T.AutoModelForTokenClassification.from_pretrained(base, **names("O", "B-mood"))
    rows = [tokenizer(text) for text, _ in sentences()]
    rows = [{**row, "labels": [int(token in (5, 6)) for token in row["input_ids"]]} for row in rows]
    collator = T.DataCollatorForTokenClassification(tokenizer)
    return T.Trainer(adapt(model), T.TrainingArguments(**arguments), collator, rows)


def reward_model(base, adapt, arguments):
    import datasets
    import trl

    model = T.AutoModelForSequenceClassification.from_pretrained(base, num_labels=1)
    tokenizer = T.AutoTokenizer.from_pretrained(base)
    tokenizer.add_special_tokens({"pad_token": "<pad>"})  # the embeddings have spare rows
    rows = datasets.Dataset.from_list([{"chosen": "blue sky", "rejected": "red sky and boat"}] * NUM_ROWS)
    settings = trl.RewardConfig(**arguments, bf16=False, gradient_checkpointing=False)
    return trl.RewardTrainer(adapt(model), settings, train_dataset=rows, processing_class=tokenizer)


def save_translator(folder):
    sizes = {"d_model": 16, "d_kv": 8, "d_ff": 32, "num_layers": 1, "num_heads": 2}
    config = T.T5Config(vocab_size=len(chat_tokenizer()), decoder_start_token_id=0, pad_token_id=0, **sizes)
    T.T5ForConditionalGeneration(config).save_pretrained(folder)
    chat_tokenizer().save_pretrained(folder)


def translator(base, adapt, arguments):
    tokenizer = T.AutoTokenizer.from_pretrained(base)
    model = T.AutoModelForSeq2SeqLM.from_pretrained(base)
    model.generation_config.update(forced_bos_token_id=7, num_beams=2, max_new_tokens=4)
    rows = [{"input_ids": tokenizer("blue sky").input_ids, "labels": [7, 20, 21, 1]}] * NUM_ROWS
    tokenizer.pad_token = tokenizer.bos_token
    settings = T.Seq2SeqTrainingArguments(**arguments)
    return T.Seq2SeqTrainer(adapt(model), settings, train_dataset=rows, processing_class=tokenizer)


def generate(loader):
    def answers(folder):
        model = loader.from_pretrained(folder)
        settings = T.GenerationConfig.from_pretrained(folder)
        tokenizer = T.AutoTokenizer.from_pretrained(folder)
        prompt = "blue sky"
        if tokenizer.chat_template:
            prompt = tokenizer.apply_chat_template([{"role": "user", "content": prompt}], tokenize=False)
        inputs = {"input_ids": tokenizer(prompt, return_tensors="pt").input_ids}
        output = model.generate(**inputs, generation_config=settings, output_logits=True, return_dict_in_generate=True)
        return [output.sequences.tolist(), output.logits[0][0, :8].tolist(), tokenizer.pad_token]

    return answers


_SPEECH_TOKENS = ["<|endoftext|>", "<|startoftranscript|>", "<|en|>", "<|zh|>", "<|translate|>", "<|transcribe|>"]
SOUND = np.sin(np.arange(8000, dtype=np.float32) / 9)


def save_whisper(folder):
    words = [*"abcdefgh", *_SPEECH_TOKENS, "<|startofprev|>", "<|notimestamps|>"]
    ids = {word: number for number, word in enumerate(words)}
    tokenizer = T.WhisperTokenizer(vocab=ids, merges=[], additional_special_tokens=words[9:])
    sizes = {f"{side}_{name}": 2 for side in ("encoder", "decoder") for name in ("layers", "attention_heads")}
    sizes |= {"d_model": 16, "encoder_ffn_dim": 32, "decoder_ffn_dim": 32, "max_source_positions": 50}
    tokens = {"pad_token_id": 8, "bos_token_id": 8, "eos_token_id": 8, "decoder_start_token_id": 9}
    model = T.WhisperForConditionalGeneration(T.WhisperConfig(vocab_size=len(words), **sizes, **tokens))
    model.generation_config = T.GenerationConfig(
        **tokens,
        max_length=8,
        is_multilingual=True,
        no_timestamps_token_id=15,
        lang_to_id={"<|en|>": 10, "<|zh|>": 11},
        task_to_id={"translate": 12, "transcribe": 13},
    )
    model.save_pretrained(folder)
    T.WhisperProcessor(T.WhisperFeatureExtractor(chunk_length=1), tokenizer).save_pretrained(folder)


def transcriber(base, adapt, arguments):
    processor = T.AutoProcessor.from_pretrained(base, language="chinese", task="translate")
    model = T.AutoModelForSpeechSeq2Seq.from_pretrained(base)
    model.generation_config.language = "chinese"
    model.generation_config.task = "translate"
    features = processor.feature_extractor(SOUND, sampling_rate=16000).input_features[0]
    rows = [{"input_features": features, "labels": [11, 12, 15, 2, 3, 8]}] * NUM_ROWS
    settings = T.Seq2SeqTrainingArguments(**arguments, remove_unused_columns=False)
    return T.Seq2SeqTrainer(adapt(model), settings, T.default_data_collator, rows, processing_class=processor)


def transcribe(folder):
    speech = T.pipeline("automatic-speech-recognition", str(folder))
    settings = T.GenerationConfig.from_pretrained(folder)
    text = speech(SOUND, generate_kwargs={"generation_config": settings})["text"]
    return [text, settings.language, settings.task, T.AutoTokenizer.from_pretrained(folder).prefix_tokens]


PICTURES = [PIL.Image.fromarray(np.random.RandomState(seed).randint(0, 255, (20, 20, 3), "uint8")) for seed in (0, 1)]


def save_vit(folder):
    T.ViTModel(T.ViTConfig(image_size=16, patch_size=8, **SIZES)).save_pretrained(folder)
    T.ViTImageProcessor(size={"height": 16, "width": 16}).save_pretrained(folder)


def picture_classifier(base, adapt, arguments):
    processor = T.ViTImageProcessor.from_pretrained(base, image_mean=[0.1, 0.2, 0.9], image_std=[0.1, 0.1, 0.1])
    model = T.AutoModelForImageClassification.from_pretrained(base, **names("cat", "dog"))
    rows = [{"pixel_values": processor(PICTURES[i % 2]).pixel_values[0], "labels": i % 2} for i in range(NUM_ROWS)]
    settings = T.TrainingArguments(**arguments, remove_unused_columns=False)
    return T.Trainer(adapt(model), settings, T.default_data_collator, rows, processing_class=processor)


def embedder(base, adapt, arguments):
    import datasets
    import sentence_transformers as st
    from sentence_transformers.sentence_transformer import losses, modules

    parts = [modules.Transformer(str(base), max_seq_length=5), modules.Pooling(32, "cls"), modules.Normalize()]
    model = st.SentenceTransformer(modules=parts, prompts={"query": "w9 "}, default_prompt_name="query")
    rows = datasets.Dataset.from_list([{"anchor": text, "positive": f"{text} w0"} for text, _ in sentences()])
    settings = st.SentenceTransformerTrainingArguments(**arguments)
    adapt(model)
    return st.SentenceTransformerTrainer(model, settings, rows, loss=losses.MultipleNegativesRankingLoss(model))


def embed(folder):
    import sentence_transformers

    return sentence_transformers.SentenceTransformer(str(folder)).encode(TEXTS).tolist()


def save_qwen_3_5(folder):
    settings = FAMILIES["qwen3_5"]
    text = settings["text_config"] | {"vocab_size": len(chat_tokenizer())}
    config = T.AutoConfig.for_model("qwen3_5", **settings | {"text_config": text, "tie_word_embeddings": False})
    T.Qwen3_5ForConditionalGeneration(config).save_pretrained(folder)
    chat_tokenizer().save_pretrained(folder)


def language_model(base, adapt, arguments):
    tokenizer = T.AutoTokenizer.from_pretrained(base)
    tokenizer.pad_token = tokenizer.eos_token
    tokenizer.chat_template = "{% for each in messages %}<|im_start|>{{ each.content }}{% endfor %}"
    model = T.AutoModelForCausalLM.from_pretrained(base)
    model.generation_config.update(max_new_tokens=3, repetition_penalty=1.5)
    rows = [{"input_ids": [2, 20 + i % 4, 30, 1], "labels": [2, 20 + i % 4, 30, 1]} for i in range(NUM_ROWS)]
    return T.Trainer(adapt(model), T.TrainingArguments(**arguments), train_dataset=rows, processing_class=tokenizer)


_classify = ask("text-classification", TEXTS, top_k=None)
TASKS = {
    "single_label": Task(save_encoder, classifier(**names("no", "yes")), _classify, ("--labels", "no,yes")),
    "multiple_labels": Task(  # transformers infers the problem type from the first batch
        save_encoder, classifier(lambda good: [float(good)] * 2, **names("a", "b")), _classify, ("--labels", "a,b")
    ),
    "regression": Task(
        save_encoder,
        classifier(lambda good: 5.0 * good, problem_type="regression", **names("score")),
        _classify,
        ("--labels", "score"),
    ),
    "labels_of_the_script": Task(
        lambda folder: save_encoder(folder, T.BertForSequenceClassification), classifier(**names("x", "y")), _classify
    ),
    "tokens": Task(
        lambda folder: save_encoder(folder, T.BertForTokenClassification),
        tagger,
        ask("token-classification", TEXTS, ignore_labels=[]),
        ("--labels", "O,B-mood"),
    ),
    "reward": Task(
        lambda folder: save_chat_model(folder, vocab_size=640),
        reward_model,
        ask("text-classification", ["blue sky", "red <pad> sky and boat"], batch_size=2),
        ("--labels", "LABEL_0"),
    ),
    "translation": Task(save_translator, translator, generate(T.AutoModelForSeq2SeqLM)),
    "speech": Task(save_whisper, transcriber, transcribe),
    "images": Task(save_vit, picture_classifier, ask("image-classification", PICTURES), ("--labels", "cat,dog")),
    "sentence_embeddings": Task(save_encoder, embedder, embed),
    "text_model_of_qwen3_5": Task(save_qwen_3_5, language_model, generate(T.AutoModelForCausalLM)),
    "language": Task(save_chat_model, language_model, generate(T.AutoModelForCausalLM)),
}


def arguments(root, **changes):
    settings = {"per_device_train_batch_size": 8, "learning_rate": 5e-3, "num_train_epochs": 2, "use_cpu": True}
    return settings | {"output_dir": str(root / "own"), "save_strategy": "no", "disable_tqdm": True} | changes


def with_adapters(model, printed):
    """Add the adapters whose config `init` has printed."""
    config = eval(printed[printed.index("LoraConfig(") :].splitlines()[0], {"LoraConfig": peft.LoraConfig})
    if isinstance(model, torch.nn.Sequential):  # a SentenceTransformer
        return model.add_adapter(config)
    return peft.get_peft_model(model, config)
