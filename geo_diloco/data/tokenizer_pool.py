"""Tokenise in worker processes, once a run has shown that it reads much text."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import threading
from array import array
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

from geo_diloco.data import tokenizer_worker
from geo_diloco.errors import DataError
from geo_diloco.system.processes import start_detached

START_CHARACTERS = 4 << 20
"""No worker starts before this much text has been tokenised."""
WORKERS_MAX = 16
WORKER_BYTES = 50_000_000
BYTES_PER_ENTRY = 2000
"""What a worker needs for each entry of the vocabulary, besides `WORKER_BYTES`."""
FAILURES_MAX = 3


class Encoding(NamedTuple):
    ids: Sequence[int]
    offsets: Sequence[Any]
    """Where each token starts and stops in the text, in pairs or flattened. Empty unless they were requested."""


def tokenise(tokenizer: Any, texts: list[str], *, offsets: bool = False) -> list[Encoding]:
    """Tokenise in this process."""
    batch = tokenizer(texts, add_special_tokens=False, return_attention_mask=False, verbose=False)
    if offsets:
        return [Encoding(each.ids, each.offsets) for each in batch.encodings]
    return [Encoding(ids, ()) for ids in batch["input_ids"]]


def _line(*values: object) -> bytes:
    return json.dumps(values).encode() + b"\n"


class _TokenizerProcess:
    def __init__(self, settings: bytes) -> None:
        watched = [str(os.getpid())] if hasattr(os, "fork") else []
        self.process = start_detached(
            [sys.executable, "-P", tokenizer_worker.__file__, *watched],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            env=os.environ | {"TOKENIZERS_PARALLELISM": "false"},
        )
        self._unsent = settings

    def tokenise(self, texts: list[str], *, offsets: bool) -> list[Encoding]:
        assert self.process.stdin is not None
        assert self.process.stdout is not None
        self.process.stdin.write(self._unsent + _line(texts, offsets))
        self.process.stdin.flush()
        self._unsent = b""
        counts = json.loads(self.process.stdout.readline())
        return [Encoding(self._read(count), self._read(2 * count) if offsets else ()) for count in counts]

    def _read(self, count: int) -> Sequence[int]:
        assert self.process.stdout is not None
        numbers = array("I")
        numbers.fromfile(self.process.stdout, count)
        return numbers

    def close(self) -> None:
        self.process.kill()
        self.process.wait()
        for pipe in filter(None, (self.process.stdin, self.process.stdout)):
            with suppress(OSError):
                pipe.close()


class TokenizerPool:
    """Starts a worker, with one thread, whenever all are busy. What no worker can do is done here. Thread-safe."""

    def __init__(
        self, tokenizer: Any, cores: int, has_room: Callable[[int], bool], warn: Callable[[str], None]
    ) -> None:
        """`has_room` says whether the workers may take this many bytes of memory in all."""
        from transformers import PreTrainedTokenizerFast

        self._tokenizer = tokenizer
        self._has_room = has_room
        self._warn = warn
        self._in_process = threading.Lock()
        self._changed = threading.Condition()
        """Guards everything below."""
        is_portable = type(tokenizer) is PreTrainedTokenizerFast  # another class may tokenise with code of its own
        self._size_max = min(cores, WORKERS_MAX) if is_portable else 0
        self._workers: list[_TokenizerProcess] = []
        self._idle: list[_TokenizerProcess] = []
        self._settings = b""
        self._characters = 0
        self._failures = 0
        self._is_closed = False

    @property
    def size(self) -> int:
        """The number of workers that may run now."""
        is_in_use = self._characters >= START_CHARACTERS and self._failures < FAILURES_MAX
        return self._size_max if is_in_use else 0

    def tokenise(self, texts: list[str], *, offsets: bool = False) -> list[Encoding]:
        while (worker := self._borrow()) is not None:
            try:
                encodings = worker.tokenise(texts, offsets=offsets)
            except (OSError, ValueError, EOFError):
                self._discard(worker)
                continue
            with self._changed:
                self._idle.append(worker)
                self._changed.notify()
            return encodings
        with self._in_process:
            self._characters += sum(map(len, texts))
            return tokenise(self._tokenizer, texts, offsets=offsets)

    def close(self) -> None:
        with self._changed:
            self._is_closed = True
            workers = list(self._workers)
            self._changed.notify_all()
        for worker in workers:
            worker.close()

    def _borrow(self) -> _TokenizerProcess | None:
        with self._changed:
            while not self._is_closed:
                if self._idle:
                    return self._idle.pop()
                if len(self._workers) < self.size:
                    self._grow()
                elif self._workers:
                    self._changed.wait()
                else:
                    return None
        raise DataError("this peer has left the run")

    def _grow(self) -> None:
        worker_bytes = WORKER_BYTES + BYTES_PER_ENTRY * self._tokenizer.vocab_size
        if not self._has_room((len(self._workers) + 1) * worker_bytes):
            self._size_max = len(self._workers)
            return
        if not self._settings:
            definition = self._tokenizer.backend_tokenizer.to_str()
            self._settings = _line(definition, self._tokenizer.split_special_tokens)
        try:
            worker = _TokenizerProcess(self._settings)
        except OSError as error:
            self._count_failure(str(error))
            return
        self._workers.append(worker)
        self._idle.append(worker)

    def _discard(self, worker: _TokenizerProcess) -> None:
        worker.close()
        with self._changed:
            self._workers.remove(worker)
            self._count_failure(f"status {worker.process.returncode}")
            self._changed.notify_all()

    def _count_failure(self, why: str) -> None:
        self._failures += 1
        if self._failures == FAILURES_MAX and not self._is_closed:
            self._warn(
                f"the processes that tokenise data keep failing ({why}), so no more are started and training may wait "
                "for data; check that this machine has free memory, and start this peer again"
            )
