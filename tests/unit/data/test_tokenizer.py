"""A long document is tokenised in bounded batches, to the same tokens."""

from tokenizers import Tokenizer, models, pre_tokenizers
from transformers import PreTrainedTokenizerFast

from geo_diloco.data.sources import CorpusRecord
from geo_diloco.data.tokenizer import Encoder


def test_a_long_document_is_split_between_words_and_reports_progress():
    words = Tokenizer(models.WordLevel({"<unk>": 0, "<end>": 1, "document": 2}, unk_token="<unk>"))
    words.pre_tokenizer = pre_tokenizers.Whitespace()
    encoder, reports = Encoder(PreTrainedTokenizerFast(tokenizer_object=words, eos_token="<end>")), []
    encoder.on_progress = reports.append
    assert encoder.encode([CorpusRecord("document " * 50_000, True)]).tolist() == [2] * 50_000 + [1]
    assert reports == ["tokenising: 7,282 tokens so far"]
