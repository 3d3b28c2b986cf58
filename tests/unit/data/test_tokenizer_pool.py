"""Real worker processes: the same tokens as without them, their limits, and their end."""

import json
import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress

import psutil
import pytest

from geo_diloco.data import tokenizer_pool
from geo_diloco.data.chat.encoder import ChatEncoder
from geo_diloco.data.sources import Conversation, CorpusRecord
from geo_diloco.data.tokenizer import Encoder
from geo_diloco.errors import DataError
from geo_diloco.manifest import ChatSpec, DataSpec
from tests.support.chats import chat_tokenizer, turns
from tests.support.waiting import wait_until

TEXTS = [CorpusRecord(text, True) for text in ("The tide turned.", "", "café = 数据\r\n\0", "word " * 500)]
TEMPLATE = "{% for m in messages %}{{ m.role }}: {{ m.content }}{{ eos_token }}{% endfor %}"


@pytest.fixture
def at_once(monkeypatch):
    monkeypatch.setattr(tokenizer_pool, "START_CHARACTERS", 0)


def workers():
    found = []
    for child in psutil.Process().children():
        with suppress(psutil.Error):
            found += [child] if "tokenizer_worker" in " ".join(child.cmdline()) else []
    return found


@pytest.mark.parametrize("kind", ["text", "split special tokens", "chat"])
def test_workers_give_the_same_tokens_and_end_with_the_encoder(at_once, kind):
    tokenizer = chat_tokenizer(adds_bos=True)
    tokenizer.split_special_tokens = kind == "split special tokens"
    encoder = Encoder(tokenizer, bos=True)
    records = [*TEXTS, CorpusRecord(f"{tokenizer.bos_token}a{tokenizer.eos_token}", True)]
    records.insert(0, CorpusRecord("a long document " * 9000, True))
    if kind == "chat":
        encoder = ChatEncoder(tokenizer, {"default": TEMPLATE}, DataSpec(sequence_length=128, chat=ChatSpec()))
        chats = [{"messages": turns(f"数据 {n}?", f"café {n}")} for n in range(5)]
        records = [CorpusRecord(Conversation(json.dumps(each).encode()), True) for each in chats]
    chunks = [records[start:] for start in range(5)] * 3
    with closing(encoder), ThreadPoolExecutor(4) as threads:
        expected = [encoder.encode(each).tolist() for each in chunks]
        encoder.use_workers(2, lambda _: True, pytest.fail)
        assert all(expected)
        assert [each.tolist() for each in threads.map(encoder.encode, chunks)] == expected
        assert 1 <= len(workers()) <= 2
    assert not workers()
    with pytest.raises(DataError, match="has left"):
        encoder.encode(TEXTS)


@pytest.mark.parametrize("has_room", [False, True])
def test_a_worker_needs_enough_text_and_memory(monkeypatch, has_room):
    monkeypatch.setattr(tokenizer_pool, "START_CHARACTERS", 1000)
    with closing(Encoder(chat_tokenizer())) as encoder:
        encoder.use_workers(2, lambda _: has_room, pytest.fail)
        first = encoder.encode(TEXTS).tolist()
        assert not workers()
        assert encoder.encode(TEXTS).tolist() == first
        assert len(workers()) == has_room


def test_killed_workers_are_replaced_and_at_last_done_without(at_once):
    warnings = []
    with closing(Encoder(chat_tokenizer())) as encoder:
        encoder.use_workers(1, lambda _: True, warnings.append)
        expected = encoder.encode(TEXTS).tolist()
        for _ in range(tokenizer_pool.FAILURES_MAX):
            (worker,) = workers()
            worker.kill()
            assert encoder.encode(TEXTS).tolist() == expected
        assert not workers()
    assert len(warnings) == 1


SCRIPT = """
import os, sys
from tokenizers import Tokenizer, models
from geo_diloco.data.tokenizer_pool import _line, _TokenizerProcess

with open(__file__ + ".runs", "a") as runs:
    runs.write("once")
worker = _TokenizerProcess(_line(Tokenizer(models.BPE()).to_str(), False))
worker.tokenise(["a"], offsets=False)
if os.fork():  # like a DataLoader, the child inherits the worker's pipes
    print(worker.process.pid, flush=True)
sys.stdin.read()
"""


@pytest.mark.skipif(not hasattr(os, "fork"), reason="needs fork")
def test_a_worker_neither_imports_nor_outlives_a_script(tmp_path):
    def has_ended():
        with suppress(psutil.NoSuchProcess):
            return worker.status() == psutil.STATUS_ZOMBIE
        return True

    script = tmp_path / "train.py"
    script.write_text(SCRIPT)
    with subprocess.Popen([sys.executable, script], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as parent:
        worker = psutil.Process(int(parent.stdout.readline()))
        parent.kill()
        wait_until(has_ended, "the worker to end")
    assert (tmp_path / "train.py.runs").read_text() == "once"
