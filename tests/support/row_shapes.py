"""Made-up rows in the shapes of public data sets and exports, each with the turns that its first example must have."""

import csv
import io
import json
from collections.abc import Callable
from typing import NamedTuple

from tests.support.corpora import jsonl, parquet, table, workbook

COUNT = 24


def asked(n):
    return f"Where is lamp {n} kept?"


def told(n):
    return f"Lamp {n} is on the top shelf."


def passage(n):
    return f"The shop has a cellar and a loft, and lamp {n} stands on the top shelf of the loft."


PAIR = (asked(0), told(0))
WITH_PASSAGE = (f"{passage(0)}\n\n{asked(0)}", told(0))
WRONG = "No idea at all."


class Shape(NamedTuple):
    name: str
    make: Callable
    turns: tuple = PAIR
    """User and assistant in turn. An answer in a list is seen, but not trained on."""
    write: Callable = jsonl
    needs_retry: bool = True

    def content(self):
        return self.write([self.make(n) for n in range(COUNT)])


def document(wrap=list):
    return lambda rows: json.dumps(wrap(rows)).encode()


def flat(rows):
    return [each for row in rows for each in row]


def headerless(rows):
    text = io.StringIO()
    csv.writer(text, delimiter="\t").writerows(rows)
    return text.getvalue().encode()


def chatgpt(n):
    def node(parent, role, text, **more):
        content = {"content_type": "text", "parts": [text]}
        return {"parent": parent, "message": {"author": {"role": role}, "content": content, "recipient": "all", **more}}

    mapping = {
        "root": {"parent": None, "message": None},
        "rules": node("root", "system", "Secret rules.", metadata={"is_visually_hidden_from_conversation": True}),
        "ask": node("rules", "user", asked(n)),
        "first try": node("ask", "assistant", WRONG),
        "search": node("ask", "assistant", "search(lamp)", recipient="web"),
        "result": node("search", "tool", "Three pages."),
        "answer": node("result", "assistant", f"{told(n)}\ue200cite\ue202turn0\ue201"),
    }
    return {"title": f"Lamp {n}", "mapping": mapping, "current_node": "answer"}


def marked(n, role, text, names, mark, off, on):
    said = zip(names * 2, (asked(n), WRONG, "Try again.", told(n)), (off, off, off, on), strict=True)
    return [{role: name, text: content, mark: value} for name, content, value in said]


def formatted(template):
    return lambda n: {"text": template.format(asked(n), told(n))}


RETRIED = (asked(0), [WRONG], "Try again.", told(0))
SHAPES = [
    Shape(
        "squad.json",
        lambda n: {
            "title": "Lamps",
            "paragraphs": [
                {
                    "context": passage(n),
                    "qas": [{"id": n, "question": asked(n), "answers": [{"text": told(n), "answer_start": 3}]}],
                }
            ],
        },
        WITH_PASSAGE,
        document(lambda rows: {"version": "1.1", "data": rows}),
    ),
    Shape(
        "coqa.json",
        lambda n: {
            "story": passage(n),
            "questions": [{"input_text": "Is it a shop?", "turn_id": 1}, {"input_text": asked(n), "turn_id": 2}],
            "answers": [{"span_text": "The shop", "input_text": each, "turn_id": 1} for each in ("Yes.", told(n))],
        },
        WITH_PASSAGE,
        document(lambda rows: {"data": rows}),
    ),
    Shape(
        "pubmedqa.parquet",
        lambda n: {
            "pubid": n,
            "question": asked(n),
            "context": {"contexts": [passage(n)], "labels": ["RESULTS"]},
            "long_answer": told(n),
            "final_decision": ("yes", "no")[n % 2],
        },
        WITH_PASSAGE,
        parquet,
    ),
    Shape(
        "arc.jsonl",
        lambda n: {
            "question": {"stem": asked(n), "choices": [{"text": WRONG, "label": "A"}, {"text": told(n), "label": "B"}]},
            "answerKey": "B",
        },
        (f"{asked(0)}\n\nA. {WRONG}\nB. {told(0)}", f"B. {told(0)}"),
        needs_retry=False,
    ),
    Shape(
        "sciq.jsonl",
        lambda n: {"question": asked(n), "distractor1": WRONG, "correct_answer": told(n), "support": passage(n)},
        WITH_PASSAGE,
    ),
    Shape("mbpp.jsonl", lambda n: {"text": asked(n), "code": told(n), "task_id": n, "test_list": ["assert f()"]}),
    Shape("banking.csv", lambda n: {"text": asked(n), "category": f"room_{n % 3}"}, (asked(0), "room_0"), table),
    Shape("summaries.csv", lambda n: {"article": passage(n), "highlights": told(n)}, (passage(0), told(0)), table),
    Shape("wmt.jsonl", lambda n: {"translation": {"de": asked(n), "en": told(n)}}),
    Shape("plural.csv", lambda n: {"Questions": asked(n), "Answers": told(n)}, write=table),
    Shape(
        "titled.csv",
        lambda n: {"Customer": asked(n), "Reply": told(n)},
        write=lambda rows: b"Our shop\r\n\r\n" + table(rows, delimiter=";"),
    ),
    Shape(
        "titled_at_length.csv",
        lambda n: {"Customer": asked(n), "Reply": told(n)},
        write=lambda rows: b"What people asked in our shop, March 2026\n" + table(rows),
    ),
    Shape("plural.xlsx", lambda n: {"Frage": asked(n), "Antwort": told(n)}, write=workbook),
    Shape("sentences.tsv", lambda n: (asked(n), told(n)), write=headerless),
    Shape("pairs.json", lambda n: [asked(n), told(n)], write=document()),
    Shape(
        "pandas.json",
        lambda n: n,
        write=document(lambda rows: {"question": {n: asked(n) for n in rows}, "answer": {n: told(n) for n in rows}}),
    ),
    Shape(
        "ultrafeedback.jsonl",
        lambda n: {
            "instruction": asked(n),
            "completions": [
                {"response": text, "overall_score": score, "annotations": {"honesty": {"Rating": "3"}}}
                for text, score in ((WRONG, 2.5), (told(n), 10.0), (WRONG, 9))
            ],
        },
    ),
    Shape(
        "nectar.parquet",
        lambda n: {"prompt": asked(n), "answers": [{"answer": WRONG, "rank": 2}, {"answer": told(n), "rank": 1}]},
        write=parquet,
    ),
    Shape("eli5.jsonl", lambda n: {"title": asked(n), "answers": {"text": [WRONG, told(n)], "score": [3, 40]}}),
    Shape("preferences.jsonl", lambda n: {"prompt": asked(n), "chosen": told(n), "rejected": WRONG}),
    Shape(
        "intents.json",
        lambda n: {"tag": f"lamp{n}", "patterns": [asked(n), f"Lamp {n}, please?"], "responses": [told(n)]},
        write=document(lambda rows: {"intents": rows}),
    ),
    Shape(
        "discord.json",
        lambda n: [
            {"content": text, "type": "Default", "author": {"id": name[0], "name": name, "isBot": False}}
            for name, text in (("visitor", asked(n)), ("clerk", told(n)))
        ],
        write=document(lambda rows: {"guild": {"name": "Shop"}, "messages": flat(rows)}),
    ),
    Shape(
        "telegram.json",
        lambda n: [
            {"from": "Ada", "text": asked(n), "text_entities": [{"type": "plain", "text": asked(n)}]},
            {"from": "The Clerk", "text": [told(n)[:5], {"type": "bold", "text": told(n)[5:]}], "text_entities": []},
        ],
        write=document(lambda rows: {"name": "Shop", "messages": flat(rows)}),
    ),
    Shape(
        "slack.json",
        lambda n: [{"user": "U1", "text": asked(n), "ts": f"{n}.1"}, {"user": "U2", "text": told(n), "ts": f"{n}.2"}],
        write=document(flat),
    ),
    Shape(
        "spider.json",
        lambda n: {"query": told(n), "query_toks": told(n).split(), "question": asked(n)},
        write=document(),
    ),
    Shape(
        "hotpot.json",
        lambda n: {"question": asked(n), "answer": told(n), "context": [["Shop", [passage(n)]]]},
        (f"{asked(0)}\n\nShop\n{passage(0)}", told(0)),
        document(),
        needs_retry=False,
    ),
    Shape(
        "multiwoz.json",
        lambda n: {
            "dialogue_id": f"d{n}",
            "turns": [{"speaker": "USER", "utterance": asked(n)}, {"speaker": "SYSTEM", "utterance": told(n)}],
        },
        write=document(),
    ),
    Shape(
        "characters.jsonl",
        lambda n: {"messages": [{"role": "Ada", "content": asked(n)}, {"role": "Clerk", "content": told(n)}]},
    ),
    Shape("chatgpt.json", chatgpt, write=document(), needs_retry=False),
    Shape(
        "claude.json",
        lambda n: {
            "uuid": f"c{n}",
            "chat_messages": [{"sender": "human", "text": asked(n)}, {"sender": "assistant", "text": told(n)}],
        },
        write=document(),
        needs_retry=False,
    ),
    Shape(
        "tree.jsonl",
        lambda n: {
            "role": "prompter",
            "text": asked(n),
            "replies": [{"role": "assistant", "text": text, "rank": rank} for text, rank in ((WRONG, 1), (told(n), 0))],
        },
        needs_retry=False,
    ),
    Shape(
        "loss_weight.jsonl",
        lambda n: {"messages": marked(n, "role", "content", ("user", "assistant"), "loss_weight", 0.0, 1.0)},
        RETRIED,
        needs_retry=False,
    ),
    Shape(
        "train_false.parquet",
        lambda n: {"conversations": marked(n, "from", "value", ("human", "gpt"), "train", False, True)},
        RETRIED,
        parquet,
        needs_retry=False,
    ),
    Shape(
        "other_mark.jsonl",
        lambda n: {"messages": marked(n, "role", "content", ("user", "assistant"), "Skip", True, False)},
        RETRIED,
        needs_retry=False,
    ),
    Shape(
        "graded.jsonl",
        lambda n: {"prompt": asked(n), "completion": f'{{"score": {n % 5},  "why": "clear"}}', "score": n % 5},
        (asked(0), '{"score": 0,  "why": "clear"}'),
        needs_retry=False,
    ),
    Shape(
        "rated.jsonl",
        lambda n: {"prompt": asked(n), "completion": WRONG if n % 2 else told(n), "label": not n % 2},
    ),
    Shape(
        "operands.jsonl",
        lambda n: {"question": asked(n), "answer": f"{n + 3}", "a": n, "b": n + 3},
        (asked(0), "3"),
        needs_retry=False,
    ),
    Shape("ended.jsonl", lambda n: {"prompt": asked(n), "completion": f"{told(n)}<|im_end|>\n"}, needs_retry=False),
    *(
        Shape(f"{name}.jsonl", formatted(template), needs_retry=False)
        for name, template in {
            "chatml": "<|im_start|>user\n{}<|im_end|>\n<|im_start|>assistant\n{}<|im_end|>\n",
            "llama2": "<s>[INST] {} [/INST] {} </s>",
            "llama3": "<|begin_of_text|><|start_header_id|>user<|end_header_id|>\n\n{}<|eot_id|>"
            "<|start_header_id|>assistant<|end_header_id|>\n\n{}<|eot_id|>",
            "gemma": "<bos><start_of_turn>user\n{}<end_of_turn>\n<start_of_turn>model\n{}<end_of_turn>\n",
            "phi": "<|user|>\n{}<|end|>\n<|assistant|>\n{}<|end|>\n<|endoftext|>",
            "alpaca": "### Instruction:\n{}\n\n### Input:\n\n### Response:\n{}",
            "guanaco": "### Human: {}### Assistant: {}",
        }.items()
    ),
]
