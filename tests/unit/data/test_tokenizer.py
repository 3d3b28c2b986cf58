"""A long document is tokenised in bounded batches, to the same tokens."""

from contextlib import closing

import pytest
from tokenizers import Regex, Tokenizer, models, normalizers, pre_tokenizers, trainers
from transformers import PreTrainedTokenizerFast

from geo_diloco.data.sources import CorpusRecord, Location, Reader
from geo_diloco.data.tokenizer import Encoder
from tests.support.corpora import find, write


def test_a_long_document_is_split_between_words_and_reports_progress():
    words = Tokenizer(models.WordLevel({"<unk>": 0, "<end>": 1, "document": 2}, unk_token="<unk>"))
    words.pre_tokenizer = pre_tokenizers.Whitespace()
    encoder, reports = Encoder(PreTrainedTokenizerFast(tokenizer_object=words, eos_token="<end>")), []
    encoder.on_progress = reports.append
    assert encoder.encode([CorpusRecord("document " * 50_000, True)]).tolist() == [2] * 50_000 + [1]
    assert reports == ["tokenising: 7,282 tokens so far"]


def trained_tokenizer(kind, text):
    tokenizer = Tokenizer(models.BPE())
    if kind == "sentencepiece":  # adds a space before every text, as Llama 2's does
        tokenizer.normalizer = normalizers.Sequence([normalizers.Prepend("_"), normalizers.Replace(" ", "_")])
        tokenizer.pre_tokenizer = pre_tokenizers.Split(Regex(r"_*\w+?(?=_|\W|$)|[^_]"), "isolated")
    else:
        tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=kind == "prefix space")
    tokenizer.train_from_iterator([text], trainers.BpeTrainer(special_tokens=["<end>"], show_progress=False))
    return PreTrainedTokenizerFast(tokenizer_object=tokenizer, eos_token="<end>")


@pytest.mark.parametrize("kind", ["bytes", "prefix space", "sentencepiece"])
@pytest.mark.parametrize("line", ["  a lamp, seven stones\n\n", "тихая река.\r\n  ", "lamp,7\n"])
def test_a_long_file_gives_the_ids_of_its_whole_text(tmp_path, kind, line):
    text = line * (150_000 // len(line))
    tokenizer = trained_tokenizer(kind, text[:2000])
    expected = [*tokenizer(text)["input_ids"], tokenizer.eos_token_id]
    encoder = Encoder(tokenizer)
    encoder.continues_text = True
    corpus = find(write(tmp_path, {"book.txt": text.encode()}), tokenizer="any", serve=True)
    with closing(Reader(Location(corpus.root))) as reader:
        assert encoder.encode(reader.read(corpus.train[0], 0, corpus.train[0].extent)).tolist() == expected
    assert encoder.encode([CorpusRecord(text, True)]).tolist() == expected
