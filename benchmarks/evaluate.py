"""Compare `geo-diloco evaluate` with a plain transformers loop: `python benchmarks/evaluate.py MODEL FILE [ROWS]`.

MODEL is a full or merged export. Both answer the same rows on the CPU in float32. The times leave out the loading.
"""

from __future__ import annotations

import argparse
import tempfile
import time
from collections.abc import Sequence
from itertools import islice
from pathlib import Path

import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

from geo_diloco.common.observability import EventLog
from geo_diloco.data.chat.prompting import Prompting
from geo_diloco.planning.request import RunRequest
from geo_diloco.tools.answers.evaluation import Prediction, predict
from geo_diloco.tools.answers.models import ChatOpener, FoundModel
from geo_diloco.tools.answers.questions import Question, QuestionFile

MAX_TOKENS = 256


def plain_loop(folder: str, questions: Sequence[Question], prompting: Prompting) -> tuple[list[str], float]:
    tokenizer = AutoTokenizer.from_pretrained(folder)
    model = AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32)
    options = {"add_generation_prompt": True, "return_tensors": "pt", **prompting.template_variables}
    answers = []
    began = time.perf_counter()
    for messages, tools, _ in questions:
        if prompting.system and messages[0]["role"] != "system":
            messages = [{"role": "system", "content": prompting.system}, *messages]
        inputs = tokenizer.apply_chat_template(messages, tools=tools, **options)
        output = model.generate(**inputs, max_new_tokens=MAX_TOKENS, do_sample=False)
        answers.append(tokenizer.decode(output[0, inputs["input_ids"].shape[1] :], skip_special_tokens=True))
    return answers, time.perf_counter() - began


def in_batches(found: FoundModel, questions: Sequence[Question]) -> tuple[list[Prediction], float]:
    models = found.load()
    began = time.perf_counter()
    predictions = list(predict(models, questions, MAX_TOKENS, lambda count: None))
    return predictions, time.perf_counter() - began


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("model")
    parser.add_argument("file")
    parser.add_argument("rows", type=int, nargs="?", help="use only the first rows")
    parser.add_argument("--prompt", help="as for `evaluate`, if the export does not describe its rows")
    parser.add_argument("--answer")
    arguments = parser.parse_args()
    flags = RunRequest(prompt=arguments.prompt, answer=arguments.answer)
    with tempfile.TemporaryDirectory() as scratch:
        found = ChatOpener("cpu", Path(scratch), EventLog()).find(arguments.model, with_base=False)
        rows = QuestionFile(arguments.file, found.prompting, flags, print)
        questions = list(islice((each for each in rows if each.messages), arguments.rows))
        predictions, batched_s = in_batches(found, questions)
    answers, plain_s = plain_loop(arguments.model, questions, found.prompting)
    same = 0
    for prediction, answer in zip(predictions, answers, strict=True):
        own = prediction.skipped or prediction.completions["model"].text
        same += own == answer
        if own != answer:
            print(f"row {prediction.row}: evaluate gives {own!r}, and the loop {answer!r}")
    right = sum(each.result("model").get("exact_match", False) for each in predictions)
    print(f"the same answer on {same} of {len(questions)} rows; {right} are exactly right")
    times = f"evaluate {batched_s:.1f} s, plain loop {plain_s:.1f} s"
    print(f"{times}: {plain_s / batched_s:.2f} times as fast on {torch.get_num_threads()} thread(s)")


if __name__ == "__main__":
    main()
