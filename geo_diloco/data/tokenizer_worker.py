"""The script of a process that tokenises texts for a `TokenizerPool`.

It runs outside the package, so that it imports neither torch nor the user's script. It ends with its input.
Each request is a line of JSON. Its answer is a line with each text's number of tokens, and then each text's ids and
offsets as unsigned integers.
"""

from __future__ import annotations

import itertools
import json
import os
import signal
import sys
import threading
import time
from array import array

WATCH_S = 0.5


def _end_with(parent: int) -> None:
    """A process that the parent has forked can keep the input open after the parent's death."""
    while os.getppid() == parent:
        time.sleep(WATCH_S)
    os._exit(0)


def _serve() -> None:
    from tokenizers import Tokenizer

    definition, splits_special_tokens = json.loads(sys.stdin.buffer.readline())
    tokenizer = Tokenizer.from_str(definition)
    tokenizer.encode_special_tokens = splits_special_tokens
    tokenizer.no_padding()
    tokenizer.no_truncation()
    for line in sys.stdin.buffer:
        texts, with_offsets = json.loads(line)
        encode = tokenizer.encode_batch if with_offsets else tokenizer.encode_batch_fast
        answer = [
            (array("I", each.ids), array("I", itertools.chain.from_iterable(each.offsets if with_offsets else ())))
            for text in texts
            for each in encode([text], add_special_tokens=False)
        ]
        counts = json.dumps([len(ids) for ids, _ in answer]).encode()
        sys.stdout.buffer.write(b"".join([counts, b"\n", *itertools.chain.from_iterable(answer)]))
        sys.stdout.buffer.flush()


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.SIG_IGN)  # a scheduler signals every process, and the parent still trains
    if len(sys.argv) > 1:
        threading.Thread(target=_end_with, args=(int(sys.argv[1]),), daemon=True).start()
    _serve()
