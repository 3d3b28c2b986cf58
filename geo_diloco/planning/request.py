"""The one declaration of what a user can ask of a new run. `--help` imports this module, so it loads nothing slow."""

from __future__ import annotations

import os
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from glob import escape
from typing import Any, Literal

from geo_diloco.errors import ConfigError
from geo_diloco.manifest import LoraSpec

TEMPLATES = ("system", "prompt", "answer", "text")
ROW_OPTIONS = ("each", "best", *TEMPLATES, "answer_if")
COLUMN_OPTIONS = ("text_field", "messages_field", "prompt_field", "answer_field")


def _help(text: str, metavar: str | None = None) -> dict[str, str | None]:
    return {"help": text, "metavar": metavar}


@dataclass(frozen=True, kw_only=True)
class RunRequest:
    """The options, in the order in which help lists them. None leaves the choice to `plan_run`."""

    model: str | None = field(default=None, metadata=_help("Hub name or folder of a language model or LoRA adapter."))
    data: list[str] | None = field(
        default=None,
        metadata=_help("File, folder, glob or URL of chats or text, or `example`. Repeat it to mix sources."),
    )
    size: str | None = field(
        default=None, metadata=_help("Pretrain a new model of 1M to 8B parameters, with its own tokenizer.", "COUNT")
    )
    tokenizer: str | None = field(
        default=None, metadata=_help("Hub name or folder of a tokenizer for --size. [default: train one]", "NAME")
    )
    from_scratch: bool = field(default=False, metadata=_help("Start the model from random weights."))
    revision: str | None = field(default=None, metadata=_help("Branch, tag or commit of a hub model. [default: main]"))
    device: Literal["cpu", "cuda"] | None = field(
        default=None,
        metadata=_help("Learners' device, which sets the tokens per step. Any GPU is cuda. [default: ask]"),
    )
    text_field: str | None = field(default=None, metadata=_help("Column that holds the text. Prefer --text."))
    encoding: str | None = field(default=None, metadata=_help("Encoding of the data, if it is not UTF-8."))
    token_dtype: Literal["uint16", "uint32"] | None = field(
        default=None, metadata=_help("Element type of token files without a header.")
    )
    lora: bool = field(default=False, metadata=_help("Freeze --model and train LoRA adapters."))
    lora_rank: int | None = field(
        default=None, metadata=_help(f"Rank of the adapters. Traffic grows with it. [default: {LoraSpec.rank}]")
    )
    learners: int | None = field(
        default=None, metadata=_help("Expected number of learners. Chooses codec, interval, token budget and servers.")
    )
    syncer_link: str | None = field(
        default=None, metadata=_help("Rate of the founder's and each standby's link, such as 1gbit.", "RATE")
    )
    uplink: str | None = field(
        default=None, metadata=_help("A typical learner's upload rate, such as 5mbit. Chooses codec and interval.")
    )
    step_seconds: float | None = field(
        default=None, metadata=_help("Time of one inner step, for the flags above. [default: guessed from the model]")
    )
    weight: list[float] | None = field(
        default=None, metadata=_help("Weight of each source of data, in order. [default: by size]")
    )
    epochs: float | None = field(default=None, metadata=_help("Exact passes over the data, by all learners together."))
    learning_rate: float | None = field(default=None, metadata=_help("Peak learning rate. [default: from the model]"))
    sequence_length: int | None = field(default=None, metadata=_help("Tokens per sequence. [default: from the data]"))
    messages_field: str | None = field(default=None, metadata=_help("Column that holds a list of messages."))
    prompt_field: str | None = field(default=None, metadata=_help("Column that holds the prompt. Prefer --prompt."))
    answer_field: str | None = field(default=None, metadata=_help("Column that holds the answer. Prefer --answer."))
    chat_template: str | None = field(default=None, metadata=_help("plain, chatml or a file. [default: the model's]"))
    train_on: Literal["assistant", "all"] | None = field(
        default=None, metadata=_help("Loss mask. [default: assistant]")
    )
    from_run: str | None = field(
        default=None, metadata=_help("Begin with another run's model, and its settings if both train on text.", "RUN")
    )
    factory: str | None = field(
        default=None, metadata=_help("A function that builds your own model.", "MODULE:FUNCTION")
    )
    own_data: bool = field(
        default=False, metadata=_help("Each learner trains on its own files. --data is then only a sample.")
    )
    keep_rows: list[str] | None = field(
        default=None,
        metadata=_help("Train only on rows that meet this, such as label=true or 'score>=4'.", "CONDITION"),
    )
    ignore_field: list[str] | None = field(
        default=None, metadata=_help("Read the rows as if they lacked this field. Repeatable.", "NAME")
    )
    public: bool = field(
        default=False, metadata=_help("Let anyone who reaches the run download its model and data, and train.")
    )
    script: bool = field(
        default=False, metadata=_help("Your Trainer, TRL or Lightning script brings the data and the objective.")
    )
    maximize: str | None = field(default=None, metadata=_help("Logged metric that should rise, e.g. reward.", "NAME"))
    minimize: str | None = field(default=None, metadata=_help("Logged metric that should fall.", "NAME"))
    labels: str | None = field(default=None, metadata=_help("Make --model a classifier with these classes.", "A,B"))
    each: str | None = field(
        default=None,
        metadata=_help(
            "One example for each item of a list, as in data.qas; or a log's column of conversations.", "PATH"
        ),
    )
    best: str | None = field(
        default=None, metadata=_help("Use a list's best item by this rating: answers.score or min:a.rank.", "PATH")
    )
    answer_if: str | None = field(
        default=None,
        metadata=_help("Read a chat log (table, WhatsApp, Slack) with these answers, e.g. sender=Ada.", "CONDITION"),
    )
    system: str | None = field(default=None, metadata=_help("The system turn.", "TEMPLATE"))
    prompt: str | None = field(
        default=None, metadata=_help(r"The user's turn, such as '{context}\n\n{question}'.", "TEMPLATE")
    )
    answer: str | None = field(
        default=None, metadata=_help("The answer to train on, such as '{answers.0.text}'.", "TEMPLATE")
    )
    text: str | None = field(default=None, metadata=_help("Plain text, in place of --prompt and --answer.", "TEMPLATE"))
    test_data: str | None = field(
        default=None, metadata=_help("Rows to measure the model on. [default: 5 to 10% of the data]", "FILE")
    )
    choices: list[str] | None = field(
        default=None, metadata=_help("Multiple-choice questions to score as the run trains. Repeatable.", "FILE")
    )
    tokens: str | None = field(
        default=None, metadata=_help("Exact tokens to train, by all learners together, such as 100B.", "COUNT")
    )
    gpus: int | None = field(
        default=None, metadata=_help("GPUs of each learner, if the learners are sites with datacentre GPUs and links.")
    )

    schedule: Literal["constant", "cosine", "linear"] | None = field(
        default=None,
        metadata=_help("How the rate decays. With constant, the run lasts until `finish`. [default: from the model]"),
    )
    snapshot: str | None = field(
        default=None, metadata=_help("The snapshot that --from begins with. [default: the newest model]", "best|N")
    )
    end_token: int | None = field(
        default=None, metadata=_help("The id that ends each document. [default: the tokenizer's]", "ID")
    )
    special_tokens: bool = field(
        default=False, metadata=_help("Read spellings such as <|endoftext|> in the data as tokens, not as text.")
    )

    @property
    def describes_fleet(self) -> bool:
        return bool(self.learners or self.gpus or self.syncer_link or self.uplink)

    @property
    def needs_recipe(self) -> bool:
        """Whether there is a model, a corpus or a wish that the settings must suit."""
        if self.script or self.factory:
            return False
        has_inputs = self.model or self.size or self.from_run or self.data or self.own_data
        has_wishes = self.epochs or self.tokens or self.learning_rate or self.sequence_length or self.device
        return bool(has_inputs or has_wishes or self.schedule or self.describes_fleet)

    def changed(self, changes: Mapping[str, Any]) -> RunRequest:
        """Apply a piece of advice. Lists grow, and a description of the rows replaces the one before it."""
        values: dict[str, Any] = {}
        if not changes.keys().isdisjoint((*ROW_OPTIONS, *COLUMN_OPTIONS)):
            is_chat = not changes.keys().isdisjoint(("prompt", "prompt_field", "messages_field"))
            values = {name: None for name in (*ROW_OPTIONS, *COLUMN_OPTIONS) if name != "system" or not is_chat}
        for name, value in changes.items():
            if name == "glob":
                values["data"] = [part for each in self.data or () for part in _narrowed(each, *value)]
            elif isinstance(value, list):
                values[name] = [*(getattr(self, name) or ()), *value]
            elif name in TEMPLATES and value:
                values[name] = value.replace(r"\n", r"\\n").replace("\n", r"\n")
            else:
                values[name] = value
        return replace(self, **values)


def _narrowed(source: str, folder: str, *patterns: str) -> list[str]:
    is_meant = folder in (source, os.path.abspath(os.path.expanduser(source)))
    return [f"{escape(source).rstrip('/')}/{each}" for each in patterns] if is_meant else [source]


def option_flag(name: str) -> str:
    """Return the flag of an option."""
    return "--from" if name == "from_run" else "--" + name.replace("_", "-")


def given_with(flag: str, **values: object) -> dict[str, object]:
    """Return the keyword arguments that are not None.

    The first one is the value of `flag`, and the others depend on it. Raise ConfigError if they are set without it.
    """
    given = {key: value for key, value in values.items() if value is not None}
    if given and next(iter(values)) not in given:
        raise ConfigError(f"{option_flag(next(iter(given)))} has no meaning without {flag}; add {flag}")
    return given
