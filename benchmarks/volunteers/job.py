"""Write the model and the corpus that the fleet and the lone machine share, and score a model on unseen text."""

from __future__ import annotations

import hashlib
import json
import random
import sysconfig
from dataclasses import dataclass
from pathlib import Path
from statistics import fmean

import pyarrow
import pyarrow.parquet
import torch
from tokenizers import Tokenizer, decoders, models, pre_tokenizers, trainers
from torch import nn
from transformers import AutoTokenizer

END = "<|endoftext|>"
VOCABULARY = 1024
LENGTH = 128
LLAMA = {
    "architectures": ["LlamaForCausalLM"],
    "model_type": "llama",
    "vocab_size": VOCABULARY,
    "hidden_size": 64,
    "intermediate_size": 128,
    "num_hidden_layers": 2,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "max_position_embeddings": LENGTH,
    "tie_word_embeddings": True,
    "bos_token_id": 0,
    "eos_token_id": 0,
}
DOCUMENT_CHARACTERS = 4000
UNSEEN_DOCUMENTS = 100
TOKENIZER_DOCUMENTS = 300
PARTS = 6
SCORED_ROWS = 32


@dataclass(frozen=True)
class TinyJob:
    """The job's files in a benchmark's folder."""

    root: Path

    @property
    def model(self) -> Path:
        return self.root / "tiny"

    @property
    def corpus(self) -> Path:
        return self.root / "corpus"

    @property
    def unseen(self) -> Path:
        """No run reads this file."""
        return self.root / "test.json"

    @property
    def init_flags(self) -> list[str]:
        return ["--model", str(self.model), "--from-scratch", "--data", str(self.corpus), "--device", "cpu"]

    @property
    def digest(self) -> str:
        """Other versions of torch and sympy give another corpus, whose losses do not compare."""
        return hashlib.sha256(self.unseen.read_bytes()).hexdigest()[:12]

    def write(self) -> None:
        """Write the files, unless an earlier stage has."""
        if self.unseen.exists():
            return
        documents = _documents()
        seen = documents[UNSEEN_DOCUMENTS:]
        self.corpus.mkdir(parents=True, exist_ok=True)
        for part in range(PARTS):
            table = pyarrow.table({"text": seen[part::PARTS]})
            pyarrow.parquet.write_table(table, self.corpus / f"part-{part}.parquet", row_group_size=100)
        _write_model(self.model, seen[:TOKENIZER_DOCUMENTS])
        self.unseen.write_text(json.dumps(documents[:UNSEEN_DOCUMENTS]))

    def rows_of(self, documents: list[str]) -> torch.Tensor:
        """Join the documents' tokens, and cut them into sequences."""
        tokenizer = AutoTokenizer.from_pretrained(self.model)
        ids = [token for text in documents for token in [*tokenizer.encode(text), tokenizer.eos_token_id]]
        return torch.tensor(ids).unfold(0, LENGTH, LENGTH)

    @torch.no_grad()
    def score(self, model: nn.Module) -> float:
        """Return the loss per token of the unseen text, as transformers computes it."""
        rows = self.rows_of(json.loads(self.unseen.read_text()))
        batches = [batch for batch in rows.split(SCORED_ROWS) if len(batch) == SCORED_ROWS]
        model.eval()
        return round(fmean(model(input_ids=batch, labels=batch).loss.item() for batch in batches), 4)


def _documents() -> list[str]:
    """Return pieces of the Python source of sympy and torch, in a fixed random order."""
    library = Path(sysconfig.get_paths()["purelib"])
    files = [path for package in ("sympy", "torch") for path in sorted((library / package).rglob("*.py"))]
    texts = [path.read_text(errors="ignore") for path in files if not {"tests", "testing"} & set(path.parts)]
    documents = [
        text[start : start + DOCUMENT_CHARACTERS]
        for text in texts
        if len(text) > 500
        for start in range(0, len(text), DOCUMENT_CHARACTERS)
    ]
    random.Random(0).shuffle(documents)
    return documents


def _write_model(folder: Path, documents: list[str]) -> None:
    tokenizer = Tokenizer(models.BPE())
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = decoders.ByteLevel()
    trainer = trainers.BpeTrainer(
        vocab_size=VOCABULARY,
        special_tokens=[END],
        initial_alphabet=pre_tokenizers.ByteLevel.alphabet(),
        show_progress=False,
    )
    tokenizer.train_from_iterator(documents, trainer)
    folder.mkdir(exist_ok=True)
    tokenizer.save(str(folder / "tokenizer.json"))
    settings = {"tokenizer_class": "PreTrainedTokenizerFast", "eos_token": END}
    (folder / "tokenizer_config.json").write_text(json.dumps(settings))
    (folder / "config.json").write_text(json.dumps(LLAMA))
