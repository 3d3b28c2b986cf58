"""Score an export in transformers, and its GGUF file in llama.cpp.

    python -m benchmarks.gguf EXPORT FILE [--rows N] [--also q4_k_m f16]

EXPORT was written with `--gguf`. transformers answers as in `geo-diloco evaluate`. `llama-server`, which must be on the
PATH, gets the same messages, and uses the template, tokenizer and stop token in the file. All answers are greedy.
"""

from __future__ import annotations

import argparse
import json
import socket
import subprocess
import tempfile
import time
import urllib.request
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from itertools import islice
from pathlib import Path

import torch

from geo_diloco.cli.gguf import converter_for
from geo_diloco.common.observability import EventLog, size_text
from geo_diloco.common.scoring import interval_text, is_exact
from geo_diloco.data.chat.prompting import Prompting
from geo_diloco.models.gguf.converter import GGUF_FILE
from geo_diloco.planning.request import RunRequest
from geo_diloco.tools.answers.evaluation import predict
from geo_diloco.tools.answers.models import ChatOpener
from geo_diloco.tools.answers.questions import Question, QuestionFile

SLOTS = 4
CONTEXT_TOKENS = 2048
_DIRECT = urllib.request.build_opener(urllib.request.ProxyHandler({}))


@contextmanager
def llama_server(file: Path, log: Path) -> Iterator[str]:
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    address = f"http://127.0.0.1:{port}"
    command = ["llama-server", "--model", file, "--jinja", "--host", "127.0.0.1", "--port", port, "--cache-ram", 0]
    command += ["--parallel", SLOTS, "--ctx-size", SLOTS * CONTEXT_TOKENS, "--threads", torch.get_num_threads()]
    with log.open("wb") as output, subprocess.Popen(list(map(str, command)), stdout=output, stderr=output) as server:
        try:
            while not _is_ready(address):
                if server.poll() is not None:
                    raise SystemExit(log.read_text(errors="replace")[-3000:])
                time.sleep(0.2)
            yield address
        finally:
            server.kill()


def _is_ready(address: str) -> bool:
    try:
        _DIRECT.open(f"{address}/health").close()
    except OSError:
        return False
    return True


def ask(address: str, prompting: Prompting, max_tokens: int, question: Question) -> str:
    messages = question.messages
    if prompting.system and messages[0]["role"] != "system":
        messages = [{"role": "system", "content": prompting.system}, *messages]
    body = {"messages": messages, "temperature": 0, "max_tokens": max_tokens}
    body["chat_template_kwargs"] = prompting.template_variables
    headers = {"Content-Type": "application/json"}
    request = urllib.request.Request(f"{address}/v1/chat/completions", json.dumps(body).encode(), headers)
    with _DIRECT.open(request) as response:
        return json.load(response)["choices"][0]["message"]["content"]


def converted(export: Path, weight_type: str, scratch: Path) -> Path:
    folder = scratch / weight_type
    folder.mkdir()
    for path in export.absolute().iterdir():
        if path.name != GGUF_FILE:
            (folder / path.name).symlink_to(path)
    converter_for(weight_type).convert(folder)
    return folder / GGUF_FILE


def score_text(answers: Sequence[str], questions: Sequence[Question]) -> str:
    rows = len(questions)
    right = sum(is_exact(answer, each.answer["content"]) for answer, each in zip(answers, questions, strict=True))
    return f"exact match {right / rows:.1%} ({right} of {rows} rows; {interval_text(right, rows)})"


def compare(arguments: argparse.Namespace, scratch: Path) -> None:
    export = arguments.export
    found = ChatOpener("cpu", scratch, EventLog()).find(str(export), with_base=False)
    flags = RunRequest(prompt=arguments.prompt, answer=arguments.answer)
    rows = QuestionFile(arguments.file, found.prompting, flags, print)
    questions = list(islice((each for each in rows if each.answer and not each.tools), arguments.rows))
    predictions = predict(found.load(), questions, arguments.max_tokens, lambda count: None)
    reference = [each.completions["model"].text for each in predictions]
    size = size_text(sum(each.stat().st_size for each in export.glob("*.safetensors")))
    print(f"transformers, {size}: {score_text(reference, questions)}", flush=True)
    files = {GGUF_FILE: export / GGUF_FILE} | {each: converted(export, each, scratch) for each in arguments.also}
    for name, file in files.items():
        with llama_server(file, scratch / "server.log") as address, ThreadPoolExecutor(SLOTS) as pool:
            answers = list(pool.map(partial(ask, address, found.prompting, arguments.max_tokens), questions))
        same = sum(map(is_exact, answers, reference, strict=True))
        label = f"llama.cpp, {name}, {size_text(file.stat().st_size)}"
        print(f"{label}: {score_text(answers, questions)}; transformers' answer on {same} rows", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("export", type=Path)
    parser.add_argument("file")
    parser.add_argument("--rows", type=int, help="use only the first rows")
    parser.add_argument("--also", nargs="+", default=[], metavar="TYPE", help="convert to these types too")
    parser.add_argument("--max-tokens", type=int, default=256)
    parser.add_argument("--prompt", help="as for `evaluate`, if the export does not describe its rows")
    parser.add_argument("--answer")
    arguments = parser.parse_args()
    if not (arguments.export / GGUF_FILE).exists():
        parser.error(f"{arguments.export} has no {GGUF_FILE}; export it with --gguf")
    with tempfile.TemporaryDirectory() as scratch:
        compare(arguments, Path(scratch))


if __name__ == "__main__":
    main()
