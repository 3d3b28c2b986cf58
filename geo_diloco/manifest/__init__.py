"""The settings that every peer of a run shares.

The run id is the hash of a `RunManifest`'s canonical JSON, which includes the founder's key and a nonce. Peers with the
same run id therefore have identical settings. Machine settings are in `config.PeerConfig` and cannot override them.
`config` parses and validates manifests; this package uses only the standard library, so that the core can import it.

Steps are inner steps, tokens are counted by the learner, and fractions are floats in [0, 1].
"""

from __future__ import annotations

import dataclasses
import hashlib
import json
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Literal, NewType

from geo_diloco.manifest.arithmetic import sum_in_order
from geo_diloco.manifest.codecs import DEFAULT_CODEC, CodecName, DenseCodecName

PeerId = NewType("PeerId", str)
"""An Ed25519 public key, as 64 lower-case hex characters. Contributions are merged in the order of these ids."""
RunId = NewType("RunId", str)
"""First 20 bytes of SHA-256 over the manifest's canonical bytes, 40 hex characters."""
BranchId = NewType("BranchId", str)
"""The digest of the `found` or `reform` entry that began a branch of the chain. Empty only inside that entry."""
BootId = NewType("BootId", str)
"""A random id for one start of a process, as 16 hex characters."""
Digest = NewType("Digest", str)
"""A BLAKE3 hash, as 64 hex characters."""
FragmentId = NewType("FragmentId", int)
Version = NewType("Version", int)
"""The number of outer steps applied to a fragment. Version 0 is the initial weights."""
Term = NewType("Term", int)
Seq = NewType("Seq", int)
MonoMs = NewType("MonoMs", int)
"""Milliseconds of this process's monotonic clock. Never compared between peers."""

CORE_REVISION = 12
"""Raise this with any change that makes the protocol core answer the same events differently. A tape records it."""
WIRE_VERSION = 7
"""Version of the messages between live peers. Peers with another one are refused."""
FORMAT_VERSION = 5
"""Version of stored, signed data: manifests, entries, snapshots, frames and blob digests. A manifest stores it under
the key `wire_version`. It does not change with `WIRE_VERSION`, nor when an `optional` field is added."""

MergeRule = Literal["rda", "rda-fragment", "mean"]
EmbeddingRule = Literal["mean", "rda"]
LateForm = Literal["base-relative", "paper"]
CODEC_CHOICES_MAX = 8
SOURCES_MAX = 32
WEIGHT_MAX = 1e6
ScheduleName = Literal["constant", "cosine", "linear"]

OPTIONAL = {"optional": True}
"""Metadata of a field that is not stored while it has its default, so that data written without it keeps its digest."""


def is_omitted(spec: dataclasses.Field[Any], value: object) -> bool:
    """Whether an optional field has its default and is therefore left out of stored forms."""
    return bool(spec.metadata.get("optional")) and value == spec.default


def stored_form(value: Any) -> Any:
    """Like `dataclasses.asdict`, without optional fields that have their default."""
    if dataclasses.is_dataclass(value):
        pairs = ((spec, getattr(value, spec.name)) for spec in dataclasses.fields(value))
        return {spec.name: stored_form(item) for spec, item in pairs if not is_omitted(spec, item)}
    if isinstance(value, Mapping):
        return {key: stored_form(item) for key, item in value.items()}
    if isinstance(value, tuple | list):
        return type(value)(stored_form(item) for item in value)
    return value


@dataclass(frozen=True, kw_only=True)
class Asset:
    """A file that peers fetch from each other by digest, such as the tokenizer."""

    name: str
    """Path below a peer's `assets` folder."""
    digest: str
    size: int


TOKEN_IDS_MAX = 4096


@dataclass(frozen=True, kw_only=True)
class LoraSpec:
    """Low-rank adapters, which are trained while the pretrained weights stay frozen."""

    rank: int = 16
    alpha: float = 32.0
    """An adapter's output is scaled by `alpha / rank`."""
    dropout: float = 0.0
    target_modules: tuple[str, ...] = ()
    """Module names or their last parts, never patterns. Empty: every linear layer but the output layer."""
    token_ids: tuple[int, ...] = field(default=(), metadata=OPTIONAL)
    """Tokens whose rows of the input and output embeddings are trained too.

    `start` adds those of the chat template that the base never learned, and those beyond the base's embeddings.
    """
    adapter: str | None = field(default=None, metadata=OPTIONAL)
    """A peft adapter whose weights the run begins with: a hub name, or a folder on the founder's machine."""
    adapter_revision: str | None = field(default=None, metadata=OPTIONAL)


@dataclass(frozen=True, kw_only=True)
class ModelSpec:
    """Which model is trained. Exactly one of `config`, `factory`, `pretrained` is set."""

    config: Mapping[str, Any] | None = None
    """Hugging Face config as a dict with `model_type`; built by `AutoModelForCausalLM.from_config`."""
    factory: str | None = None
    """`module:function`, called with `factory_arguments`; returns a `torch.nn.Module`."""
    factory_arguments: Mapping[str, Any] = field(default_factory=dict)
    pretrained: str | None = None
    """A hub name, or a `save_pretrained` folder on the founder's machine. `start` copies its config to `config`."""
    revision: str | None = field(default=None, metadata=OPTIONAL)
    """Branch, tag or commit of a hub model. `start` pins it to a commit."""
    from_scratch: bool = field(default=False, metadata=OPTIONAL)
    """Use the architecture and tokenizer of `pretrained` with random weights."""
    continues_pretraining: bool = field(default=False, metadata=OPTIONAL, repr=False)
    """The run is a later stage of the pretraining of `pretrained`, and fits its fleet as a run from scratch does."""
    lora: LoraSpec | None = field(default=None, metadata=OPTIONAL)
    frozen: tuple[str, ...] | None = field(default=None, metadata=OPTIONAL)
    """Modules that are neither trained nor adapted.

    If unset, `start` lists the parts of a pretrained model that do not process text, such as a vision encoder.
    """
    stored_vocab_size: int | None = field(default=None, metadata=OPTIONAL)
    """The vocabulary size of the pretrained weights, written by `start` if it has added rows for the tokenizer."""
    stored_format: Literal["mxfp4"] | None = field(default=None, metadata=OPTIONAL)
    """How a LoRA base's files pack its experts, written by `start`."""
    architecture: str | None = field(default=None, metadata=OPTIONAL)
    """The transformers class of a script run's pretrained model. If unset, `start` takes it from the config."""
    labels: tuple[str, ...] = field(default=(), metadata=OPTIONAL)
    """The names of the classes, which make a script run's pretrained model a classifier."""

    @property
    def is_pretraining(self) -> bool:
        """Whether the run, or its first stage, begins with the random weights of a language model."""
        has_random_weights = self.from_scratch or not (self.pretrained or self.factory)
        return has_random_weights or self.continues_pretraining

    seed: int = 0
    """The random seed for the initial weights."""


CHAT_REVISION = 1
"""From revision 1, an example shows every part of its conversation, and a greeting's header is not trained on."""
ROW_CONDITION = r"([^<>=!]+)(<=|>=|!=|=|<|>)([^=].*)"
"""A field, a comparison and a value, such as `score>=4`."""


@dataclass(frozen=True, kw_only=True)
class ChatSpec:
    """How conversations become training examples."""

    template: str | None = None
    """`plain`, `chatml` or a Jinja file on the founder's machine.

    The default is the tokenizer's template, or else `plain`.
    """
    train_on: Literal["assistant", "all"] = "assistant"
    packing: bool | None = None
    """Put several examples into one sequence.

    If unset, `start` checks whether the model can keep them from attending to each other.
    """
    revision: int = field(default=0, metadata=OPTIONAL)
    """The version of the rules that turn rows into examples, written by `start`. A run keeps its own."""
    skips_empty_reasoning: bool = field(default=False, metadata=OPTIONAL, repr=False)
    """An answer's empty block of reasoning is not trained. `start` sets it if the template can turn thinking off."""


MessagesForm = Literal[
    "replies", "chatgpt", "chatml", "llama3", "gemma", "zephyr", "llama2", "alpaca", "transcript", "slack", "whatsapp"
]
APP_FORMS = ("slack", "whatsapp")
"""The forms of a chat log that an app has exported."""
DoubtKind = Literal[
    "unread_fields", "chat_as_text", "newest_first", "other_kind", "unknown_tokenizer", "skipped_chats", "cut_answers"
]
LOG_TEMPLATE = "{text}"
"""The template of a chat log's messages, unless the user gives others."""


@dataclass(frozen=True, kw_only=True)
class RowSpec:
    """How the rows of a table become examples (docs/reference/rows.md): by templates, or by naming columns."""

    each: str | None = field(default=None, metadata=OPTIONAL)
    """The path of a nested list whose items are the examples. Those of parallel lists may follow after commas.

    With `answer_if`, it may also be the column that names each row's conversation, or `*` if the file is only one.
    """
    best: str | None = field(default=None, metadata=OPTIONAL)
    """The path of a rating in a list, whose best item then stands for the list."""
    system: str | None = field(default=None, metadata=OPTIONAL)
    prompt: str | None = field(default=None, metadata=OPTIONAL)
    answer: str | None = field(default=None, metadata=OPTIONAL)
    text: str | None = field(default=None, metadata=OPTIONAL)
    """Templates of the three turns, or of plain text."""
    answer_if: str | None = field(default=None, metadata=OPTIONAL)
    """Makes the items of `each` the messages of a chat. Those that meet this condition are the answers."""
    text_field: str | None = field(default=None, metadata=OPTIONAL)
    messages_field: str | None = field(default=None, metadata=OPTIONAL)
    """Empty if the row itself is the conversation."""
    messages_form: MessagesForm | None = field(default=None, metadata=OPTIONAL)
    """The kind of tree or markup of the messages or the prompt, unless they are a list; or a chat log's app."""
    prompt_field: str | None = field(default=None, metadata=OPTIONAL)
    answer_field: str | None = field(default=None, metadata=OPTIONAL)
    first_answer: bool = field(default=False, metadata=OPTIONAL)
    """Of a list of answers, use the first. Otherwise they are joined as lines."""
    answer_calls: bool = field(default=False, metadata=OPTIONAL)
    """An answer may be a list of tool calls."""
    option_fields: tuple[str, ...] = field(default=(), metadata=OPTIONAL)
    """The column that lists the options of a question, or the columns with one option each."""
    first_option: Literal[0, 1] | None = field(default=None, metadata=OPTIONAL)
    """The number of the first option, if the answer is a position."""
    context_fields: tuple[str, ...] = field(default=(), metadata=OPTIONAL)
    history_field: str | None = field(default=None, metadata=OPTIONAL)
    system_field: str | None = field(default=None, metadata=OPTIONAL)
    tools_field: str | None = field(default=None, metadata=OPTIONAL)
    reasoning_field: str | None = field(default=None, metadata=OPTIONAL)
    """Columns that are read where a row has them."""
    untrained_if: tuple[str, ...] = field(default=(), metadata=OPTIONAL)
    """A message that meets one of these conditions is seen, but not trained on."""
    drop_nulls: bool = field(default=False, metadata=OPTIONAL)
    """Remove null fields at every depth, because they only pad a table."""
    end_tokens: tuple[str, ...] = field(default=(), metadata=OPTIONAL)
    """Removed from the end of each message or document, which gets the run's own end token."""
    files: tuple[str, ...] = field(default=(), metadata=OPTIONAL)
    """The files of the source that prefer this description to the others."""
    guessed: bool = field(default=False, metadata=OPTIONAL)
    """Whether the description is a guess. A file that fits none is then guessed anew instead of refused."""

    @property
    def is_chat(self) -> bool:
        return self.text is None and self.text_field is None

    @property
    def is_complete(self) -> bool:
        """Whether it says where the content is. Otherwise it only adds a system turn to a guess."""
        keys = (self.text, self.prompt, self.text_field, self.messages_field, self.prompt_field)
        return any(each is not None for each in keys)


@dataclass(frozen=True, kw_only=True)
class SourceSpec:
    """One source of a mixture. Fields other than `weight` mean what they mean in `DataSpec`."""

    source: str = ""
    weight: float = 1.0
    """The source's share of the sequences, relative to the other weights. 0 leaves it out."""
    serve: bool = False
    text_field: str | None = None
    messages_field: str | None = None
    prompt_field: str | None = None
    answer_field: str | None = None
    encoding: str | None = None
    token_dtype: Literal["uint16", "uint32"] | None = None
    keep_rows: tuple[str, ...] | None = field(default=None, metadata=OPTIONAL)
    ignored_fields: tuple[str, ...] | None = field(default=None, metadata=OPTIONAL)
    exclude: tuple[str, ...] | None = field(default=None, metadata=OPTIONAL, repr=False)
    rows: tuple[RowSpec, ...] = field(default=(), metadata=OPTIONAL)


@dataclass(frozen=True, kw_only=True)
class DataSpec:
    """The source of the training data, and how it is tokenized and divided among learners."""

    source: str = "stdlib"
    """`stdlib` (Python's own source text), or a file, folder, glob or URL."""
    text_field: str = "text"
    """Column or key that holds the text."""
    tokenizer: str = "bytes"
    """`bytes` (256 tokens), a hub name or a folder. In a manifest file it defaults to `model.pretrained`, if set."""
    sequence_length: int = 128
    batch_size: int = 8
    num_shares: int = 8
    """The minimum number of disjoint shares into which the training data is divided."""
    heldout_share: float = 0.05
    """Part of the corpus that is held out, unless it has a validation split."""
    test_source: str | None = field(default=None, metadata=OPTIONAL, repr=False)
    """A local file or folder to measure on instead, in the form of `source`. `start` removes the key."""
    seed: int = 0
    serve: bool = field(default=False, metadata=OPTIONAL)
    """The founder and the mirrors serve the corpus to learners."""
    encoding: str | None = field(default=None, metadata=OPTIONAL)
    """Encoding of the text, CSV and JSON files, if it is not UTF-8."""
    token_dtype: Literal["uint16", "uint32"] | None = field(default=None, metadata=OPTIONAL)
    """Element type of token files without a header."""
    leased_shares: int = field(default=0, metadata=OPTIONAL)
    """The number of shares in an epoch, written by `start`.

    If 0, the run has no data leases: each learner repeatedly reads one of `num_shares` fixed shares.
    """
    messages_field: str | None = field(default=None, metadata=OPTIONAL)
    prompt_field: str | None = field(default=None, metadata=OPTIONAL)
    answer_field: str | None = field(default=None, metadata=OPTIONAL)
    """Columns of instruction data, if they do not have the usual names."""
    keep_rows: tuple[str, ...] | None = field(default=None, metadata=OPTIONAL)
    """Conditions that a row must meet, such as `label=true` or `score>=4`."""
    ignored_fields: tuple[str, ...] | None = field(default=None, metadata=OPTIONAL)
    """Fields that are removed from each row before it is read."""
    exclude: tuple[str, ...] | None = field(default=None, metadata=OPTIONAL, repr=False)
    """Files that are left out, by their paths within the source."""
    rows: tuple[RowSpec, ...] = field(default=(), metadata=OPTIONAL)
    """How the rows of tables are read. A file follows the first description that fits it.

    Without any, `start` guesses. It stores guessed ones in an asset.
    """
    bos: bool | None = field(default=None, metadata=OPTIONAL)
    """Begin each document and sequence of plain text with the BOS token.

    If unset, `start` adds it if the tokenizer does.
    """
    chat: ChatSpec | None = field(default=None, metadata=OPTIONAL)
    """Set in a run with conversations. Its batches have labels and position ids."""
    mix: tuple[SourceSpec, ...] = field(default=(), metadata=OPTIONAL)
    """Weighted sources, in place of `source`."""
    own: Literal["files", "script"] | None = field(default=None, metadata=OPTIONAL)
    """The run has no corpus: each learner reads its own `--data-dir`, or is a script with its own loader."""
    mask_documents: bool = field(default=False, metadata=OPTIONAL, repr=False)
    """The documents in a sequence of plain text do not attend to each other."""
    end_token: int | None = field(default=None, metadata=OPTIONAL, repr=False)
    """The id that ends each document, in place of the tokenizer's. `start` writes it for `mask_documents`."""
    special_tokens: bool = field(default=False, metadata=OPTIONAL, repr=False)
    """A special token's spelling in the data, such as `<|endoftext|>`, is that token and not text."""
    accept: tuple[DoubtKind, ...] = field(default=(), metadata=OPTIONAL, repr=False)
    """The doubts about the data that the owner has accepted. `start` and `join` refuse the others."""

    @property
    def has_masks(self) -> bool:
        """Whether a batch says more than its token ids."""
        return self.chat is not None or self.mask_documents

    @property
    def own_rows(self) -> tuple[RowSpec, ...]:
        """The descriptions that the user wrote in full, and that switch off all guessing."""
        return tuple(each for each in self.rows if each.is_complete and not each.guessed)

    def with_rows(self, rows: Sequence[tuple[RowSpec, ...]]) -> DataSpec:
        """Return the spec with these descriptions, one tuple for each of its parts."""
        if not self.mix:
            return dataclasses.replace(self, rows=rows[0])
        pairs = zip(self.mix, rows, strict=True)
        return dataclasses.replace(self, mix=tuple(dataclasses.replace(each, rows=own) for each, own in pairs))

    def parts(self) -> tuple[DataSpec, ...]:
        """Return a spec for each source of a mixture, or else this spec alone."""
        parts = []
        for each in self.mix:
            own = {key: value for key, value in vars(each).items() if key != "weight" and value is not None}
            parts.append(dataclasses.replace(self, mix=(), chat=None if each.text_field else self.chat, **own))
        return tuple(parts) or (self,)

    def weights(self) -> tuple[float, ...]:
        """Return each part's share of the sequences. They add up to 1."""
        return tuple(each.weight / sum_in_order(other.weight for other in self.mix) for each in self.mix) or (1.0,)


@dataclass(frozen=True, kw_only=True)
class InnerSpec:
    """The learners' optimizer and its schedule."""

    optimizer: Literal["adamw", "muon"] = field(default="adamw", metadata=OPTIONAL)
    """`muon`: Muon with momentum `betas[0]` for hidden linear layers, and AdamW for the other parameters."""
    learning_rate: float = 3e-3
    betas: tuple[float, float] = (0.9, 0.95)
    weight_decay: float = 0.1
    gradient_clip: float = 1.0
    """Global gradient norm; 0 means no clipping."""
    schedule: ScheduleName = "cosine"
    schedule_by: Literal["run", "own"] = "run"
    """The progress that the learning rate follows.

    By default it is the run's progress. With `own`, it is the learner's own tokens divided by the token budget.
    """
    warmup_steps: int = 20
    """Steps over which a learner raises its learning rate after starting without a checkpoint."""
    final_share: float = 0.1
    """The final learning rate as a fraction of the initial one. If a learner takes fewer than about 2,000 steps, 0.5 is
    better (see the decay part of `benchmarks/study`).
    """
    z_loss: float = field(default=0.0, metadata=OPTIONAL, repr=False)
    """Add this multiple of the mean squared log-sum-exp of the logits to the training loss."""
    decay_embeddings: bool = field(default=True, metadata=OPTIONAL, repr=False)
    """Apply `weight_decay` to the embedding tables too."""


@dataclass(frozen=True, kw_only=True)
class SyncSpec:
    """When and how fragments are synchronised."""

    interval_steps: int = 24
    """H: inner steps between merges of a fragment, at the token-weighted median pace."""
    num_fragments: int = 24
    """P: the number of fragments into which the model is divided."""
    overlap_steps: int = 2
    """tau: the number of inner steps that a round's transfers are expected to take while training continues.

    With 0, a round waits for every learner that is expected. Manifest files default to 0, except in lockstep.
    """
    quorum: int = 1
    """K: the number of fresh contributions that a round needs to close."""
    grace: bool = True
    """Wait for contributions beyond the quorum, as long as that delays no learner."""
    grace_gamma: float = 0.5
    """The fraction of a round's spare time that the grace window may use."""
    staleness_max: int = 8
    """S_max: the number of versions by which a late contribution may be out of date."""
    kappa: float = 1.0
    """The fraction of its unmerged work that a learner keeps when it adopts a version. 0 overwrites it, as in the
    paper.
    """
    carry_cap: float = 2.0
    """The limit on the norm of the unmerged work that is kept, as a multiple of the merged deltas' mean norm."""
    late_form: LateForm = "base-relative"
    merge: MergeRule = "rda"
    """How deltas are averaged. `rda` averages direction and norm separately per tensor, `rda-fragment` per fragment."""
    merge_embeddings: EmbeddingRule = "mean"
    """The merge rule for embeddings. Ignored if `merge` is `mean`."""
    token_weights: bool = True
    """Give more weight to learners that trained on more tokens, and in larger steps. Otherwise weights are equal."""
    weigh_absent: bool = True
    """Scale a merge by its participants' fraction of the weight of all learners. Otherwise every merge is a full step,
    and participants are weighted by their training since their last adoption.
    """
    rounds_in_flight_max: int = 8
    lockstep: bool = False
    """Deterministic order for tests and research; the only mode in which `step` may wait."""
    defences: bool = field(default=True, metadata=OPTIONAL)
    """Screen contributions and keep bad ones out of merges. Has no effect in lockstep."""
    split_above: int | None = field(default=None, metadata=OPTIONAL)
    """Split tensors with more elements than this across fragments.

    0 splits none. If unset, `start` chooses a value.
    """
    buffers: tuple[str, ...] | None = field(default=None, metadata=OPTIONAL)
    """The model's buffers to synchronise, by full name or its last parts.

    If unset, `start` finds those that training changes.
    """
    other_buffers_fixed: bool = field(default=False, metadata=OPTIONAL, repr=False)
    """Set by `start` if it took the other buffers for constants. A learner stops if training changes one."""
    places: int = field(default=0, metadata=OPTIONAL, repr=False)
    """The most learners that take part at once. Further ones wait for a place. 0 sets no limit."""


@dataclass(frozen=True, kw_only=True)
class OuterSpec:
    """Nesterov SGD on the merged outer gradient."""

    eta: float = 0.5
    mu: float = 0.5
    gain_max: float = 0.0
    """The limit on momentum's amplification of a step, 1 / (1 - mu * rho). Momentum is lowered to meet it. 0 is no
    limit.
    """


@dataclass(frozen=True, kw_only=True)
class CodecSpec:
    """The encoding of contributions or of updates. The result is always compressed with zstd level 1."""

    name: CodecName = DEFAULT_CODEC
    block: int = 64
    """Elements that share a scale (int8, int4)."""
    density: float = field(default=1 / 16, metadata=OPTIONAL)
    """The fraction of the values that the sparse codec sends."""


@dataclass(frozen=True, kw_only=True)
class StopSpec:
    """The limits of a run. It finishes when it reaches any of them; 0 is no limit."""

    tokens: int = 0
    minutes: float = 0.0
    commits: int = 0


@dataclass(frozen=True, kw_only=True)
class EvalSpec:
    """Held-out loss of Theta, measured by the syncer's evaluator and recorded in the chain."""

    every_seconds: float = 10.0
    """The interval between measurements. 0 measures only at the start and the end."""
    sequences: int = 64
    prompts: tuple[str, ...] = field(default=(), metadata=OPTIONAL, repr=False)
    """The syncer continues or answers these after each measurement, for the dashboard."""
    keep_every: int = field(default=0, metadata=OPTIONAL, repr=False)
    """The servers keep a snapshot at every multiple of this many merged tokens. 0 keeps none."""
    keep_at: int = field(default=0, metadata=OPTIONAL, repr=False)
    """They also keep one once this many tokens are merged, or at once if an amendment names a past count."""
    choices: tuple[str, ...] = field(default=(), metadata=OPTIONAL, repr=False)
    """Files of multiple-choice questions, which are scored as the run trains. `start` makes them assets."""
    questions: int = field(default=1000, metadata=OPTIONAL, repr=False)
    """The most questions that are scored of each file. A larger file gives a fixed random sample."""


@dataclass(frozen=True, kw_only=True)
class ElectionSpec:
    """The settings for electing a new syncer (docs/design/election.md)."""

    lease_seconds: float = 15.0
    """L: how long a syncer may commit without hearing from a majority of the electors."""
    electors: int = 5
    """The target number of electors: 1, 3, 5 or 7. With 1, only the founder is ever the syncer."""
    one_machine: bool = False
    """Allow several electors on one host. They then protect against a process failure, but not a machine failure."""


SCRIPT_SHARES = 256
"""The shares into which the rows of a script's data set are divided."""


@dataclass(frozen=True, kw_only=True)
class AboutSpec:
    """What the owner tells the public, on the run's page and in the model's card."""

    description: str = ""
    owner: str = ""
    link: str = ""
    """The project's own page."""
    data: str = ""
    """What the corpus is, and where it comes from."""
    license: str = ""
    """The model's licence, by the hub's identifier, such as `apache-2.0`."""
    model_url: str = ""
    """Where the finished model will be."""


@dataclass(frozen=True, kw_only=True)
class ScriptSpec:
    """A run whose learners' script brings the data and the objective. Its work is counted in samples, not tokens."""

    maximize: str = ""
    minimize: str = ""
    """The reported metric by which the run is judged, such as `reward`. At most one of the two is set."""
    epochs: float = 0.0
    """The passes of all learners together over the script's data set. With 0, they share the script's own length."""


def _adaptive(section: str) -> Any:
    return field(default=None, metadata=OPTIONAL | {"section": section})


@dataclass(frozen=True, kw_only=True)
class AdaptiveSpec:
    """The settings that the run fits to its learners and links (docs/design/planning.md), with their first values.

    A setting adapts only while the manifest has the same value for it, so one that the owner changes stays fixed.
    """

    batch_size: int | None = _adaptive("data")
    learning_rate: float | None = _adaptive("inner")
    betas: tuple[float, float] | None = _adaptive("inner")
    warmup_steps: int | None = _adaptive("inner")
    interval_steps: int | None = _adaptive("sync")
    merge: MergeRule | None = _adaptive("sync")  # noqa: RUF009
    eta: float | None = _adaptive("outer")
    mu: float | None = _adaptive("outer")
    tokens: int | None = _adaptive("stop")
    """One machine's budget, which a fleet lengthens."""
    codec_up: DenseCodecName | None = _adaptive("")  # noqa: RUF009
    codec_down: DenseCodecName | None = _adaptive("")  # noqa: RUF009
    """The names of the manifest's codecs, which the run replaces by `sparse` while its links are too slow for them."""

    def names(self) -> tuple[str, ...]:
        """Return the settings that have a value."""
        return tuple(each.name for each in dataclasses.fields(self) if getattr(self, each.name) is not None)

    @property
    def is_links_only(self) -> bool:
        """Whether nothing adapts but the interval and the codecs, which then follow the links alone."""
        return {"interval_steps", "codec_up", "codec_down"}.issuperset(self.names())


ADAPTIVE_SECTIONS: dict[str, str] = {
    each.name: each.metadata["section"] for each in dataclasses.fields(AdaptiveSpec) if each.metadata["section"]
}
"""The manifest's section for each setting that can adapt, apart from the codecs."""


@dataclass(frozen=True, kw_only=True)
class RunManifest:
    """The settings that all peers of a run share: the model, the data, the optimizers and the synchronisation.

    Read one from a file with `load_manifest`, or take a running one from `Peer.manifest`. Instances are immutable, and
    the constructor does not validate them. Most fields are sections of the manifest file.

    Example:
        ```python
        manifest = geo_diloco.load_manifest(Path("run.toml"))
        with geo_diloco.found(dataclasses.replace(manifest, name="second try")) as founder:
            print(founder.invite)
        ```
    """

    name: str = "run"
    """The run's display name."""
    about: AboutSpec | None = field(default=None, metadata=OPTIONAL, repr=False)
    """The texts and links for the public page and the model's card."""
    model: ModelSpec = field(default_factory=ModelSpec)
    """The model to train."""
    data: DataSpec = field(default_factory=DataSpec)
    """The training data, its tokenizer and the batch shape."""
    inner: InnerSpec = field(default_factory=InnerSpec)
    """The learners' optimizer and learning rate schedule."""
    sync: SyncSpec = field(default_factory=SyncSpec)
    """When and how the learners' work is merged."""
    outer: OuterSpec = field(default_factory=OuterSpec)
    """The syncer's optimizer, which applies the merged deltas."""
    codec_up: CodecSpec = field(default_factory=CodecSpec)
    """The codec for contributions, which learners send to the syncer."""
    codec_up_choices: tuple[CodecSpec, ...] = ()
    """Alternatives to `codec_up`. Each learner uses the least lossy codec that its link is fast enough for."""
    codec_down: CodecSpec = field(default_factory=CodecSpec)
    """The codec for updates. All peers receive the same bytes, so that their weights stay identical."""
    stop: StopSpec = field(default_factory=StopSpec)
    """When the run finishes."""
    evaluation: EvalSpec = field(default_factory=EvalSpec)
    """How often held-out loss is measured, and on how much data."""
    election: ElectionSpec = field(default_factory=ElectionSpec)
    """How a failed syncer is replaced."""
    admission: Literal["open", "token"] = "token"
    """`token` admits only the holders of an invite. `open` lets anyone who reaches the run read it and train."""
    founder: PeerId = PeerId("")
    """The founder's public key. Written by `start`."""
    nonce: str = ""
    """32 random hex characters that make the run id unique. Written by `start`."""
    wire_version: int = FORMAT_VERSION
    """The version of the stored format (`FORMAT_VERSION`). The field keeps this name for compatibility."""
    assets: tuple[Asset, ...] = field(default=(), metadata=OPTIONAL)
    """The files that peers download when they join, such as the tokenizer. Written by `start`."""
    tls: bool = field(default=False, metadata=OPTIONAL)
    """Written by `start`: peers connect over TLS only."""
    token_key: str = field(default="", metadata=OPTIONAL)
    """The Ed25519 public key derived from the run's first admission token. Written by `start`."""
    adaptive: AdaptiveSpec | None = field(default=None, metadata=OPTIONAL)
    """The settings that follow the number and speed of the learners. Written by `init`."""
    script: ScriptSpec | None = field(default=None, metadata=OPTIONAL)
    """The metric and the length of a run from `init --script`."""
    plans_for_usual_fleet: bool = field(default=False, metadata=OPTIONAL, repr=False)
    """Written by `start` for a run from scratch. A stored one without it keeps its last plan."""

    _stored_bytes = b""  # not a field, so a changed copy does not inherit it

    def stored_as(self, canonical: bytes) -> RunManifest:
        """Keep the run's id when a stored manifest is converted. Scripts do not need this.

        Args:
            canonical: The bytes from which this manifest was converted.

        Returns:
            An equal manifest whose `canonical_bytes` are these.
        """
        manifest = dataclasses.replace(self)
        object.__setattr__(manifest, "_stored_bytes", canonical)
        return manifest

    def canonical_bytes(self) -> bytes:
        """Serialise the manifest in the only form that is hashed or sent.

        Returns:
            UTF-8 JSON with sorted keys and no spaces.
        """
        if self._stored_bytes:
            return self._stored_bytes
        return json.dumps(stored_form(self), sort_keys=True, separators=(",", ":"), ensure_ascii=True).encode()

    def run_id(self) -> RunId:
        """Compute the id of the run that this manifest defines.

        Returns:
            The first 40 hex characters of the SHA-256 of `canonical_bytes`.
        """
        return run_id_from_bytes(self.canonical_bytes())

    def rules(self) -> RunRules:
        """Extract the settings that the protocol core uses. Scripts do not need them.

        Returns:
            The settings without the model and the data source.
        """
        keeps_quality = self.script is None and self.adaptive is not None and self.adaptive.mu is not None
        is_from_scratch = keeps_quality and self.model.is_pretraining
        has_new_plan = not self.founder or self.plans_for_usual_fleet
        return RunRules(
            inner=self.inner,
            sync=self.sync,
            outer=self.outer,
            stop=self.stop,
            evaluation=self.evaluation,
            num_shares=self.data.num_shares,
            leased_shares=self.data.leased_shares,
            tokens_per_step=self.data.sequence_length * self.data.batch_size,
            unlike_data=self.data.own == "files",
            founder=self.founder,
            election=self.election,
            codec_up=self.codec_up,
            codec_up_choices=self.codec_up_choices,
            codec_down=self.codec_down,
            adaptive=self._still_adaptive(),
            keeps_quality=keeps_quality,
            is_from_scratch=is_from_scratch,
            plans_for_usual_fleet=is_from_scratch and has_new_plan and not self.sync.lockstep,
            is_open_ended=is_from_scratch and self.inner.schedule == "constant" and self.stop == StopSpec(),
            data=DataRules(batch_size=self.data.batch_size, weights=tuple(each.weight for each in self.data.mix)),
            script=self.script,
            ends_with_scripts=self.data.own == "script",
        )

    def _still_adaptive(self) -> AdaptiveSpec | None:
        """Return `adaptive` without the settings that the owner has changed, or None if nothing adapts."""
        if self.adaptive is None or self.sync.lockstep:
            return None
        values = {name: getattr(getattr(self, section), name) for name, section in ADAPTIVE_SECTIONS.items()}
        values |= {"codec_up": self.codec_up.name, "codec_down": self.codec_down.name}
        kept = {name: values[name] for name in self.adaptive.names() if values[name] == getattr(self.adaptive, name)}
        return AdaptiveSpec(**kept) if kept else None


@dataclass(frozen=True, kw_only=True)
class DataRules:
    """The settings of the data that the owner can amend."""

    batch_size: int = 0
    weights: tuple[float, ...] = ()
    """The weight of each source. Empty without a mixture."""
    exclude: tuple[str, ...] = ()
    """The files that are left out."""


@dataclass(frozen=True, kw_only=True)
class Cooldown:
    """The end of a run, in which the learning rate falls to zero."""

    cooldown_from: int = 0
    """The `keep_at` of the snapshot from before it; 0 without a cooldown."""
    progress: float | None = None
    """The run's progress when it began."""


@dataclass(frozen=True, kw_only=True)
class RunRules:
    """The manifest's settings that the protocol core uses. They exclude the model and the data source."""

    sync: SyncSpec = field(default_factory=SyncSpec)
    outer: OuterSpec = field(default_factory=OuterSpec)
    stop: StopSpec = field(default_factory=StopSpec)
    evaluation: EvalSpec = field(default_factory=EvalSpec)
    num_shares: int = 8
    leased_shares: int = field(default=0, metadata=OPTIONAL)
    tokens_per_step: int = 0
    """The tokens in one of the manifest's batches. If 0, the tokens that a learner claims are not limited."""
    founder: PeerId = PeerId("")
    """The owner's key, which alone can amend and reform the run."""
    election: ElectionSpec = field(default_factory=ElectionSpec)
    codec_up: CodecSpec = field(default_factory=CodecSpec)
    codec_up_choices: tuple[CodecSpec, ...] = ()
    codec_down: CodecSpec = field(default_factory=CodecSpec)
    unlike_data: bool = field(default=False, metadata=OPTIONAL, repr=False)
    """Learners train on different data, so their deltas need not agree."""
    inner: InnerSpec = field(default=InnerSpec(), metadata=OPTIONAL, repr=False)
    """The inner optimizer's settings. The core only forwards amendments of them to the learners."""
    adaptive: AdaptiveSpec | None = field(default=None, metadata=OPTIONAL, repr=False)
    """The settings that the syncer plans, with the manifest's values. None if all are fixed."""
    keeps_quality: bool = field(default=False, metadata=OPTIONAL, repr=False)
    """The manifest describes one machine's training, whose quality the plan keeps. `adaptive.mu` says so."""
    is_from_scratch: bool = field(default=False, metadata=OPTIONAL, repr=False)
    """That training begins with random weights."""
    plans_for_usual_fleet: bool = field(default=False, metadata=OPTIONAL, repr=False)
    """Its plan is for the learners that usually train, and not for those that are present."""
    is_open_ended: bool = field(default=False, metadata=OPTIONAL, repr=False)
    """Its manifest has a constant rate and no stop rule."""
    data: DataRules = field(default=DataRules(), metadata=OPTIONAL, repr=False)
    cooldown: Cooldown = field(default=Cooldown(), metadata=OPTIONAL, repr=False)
    script: ScriptSpec | None = field(default=None, metadata=OPTIONAL, repr=False)
    ends_with_scripts: bool = field(default=False, metadata=OPTIONAL, repr=False)
    """The learners' scripts bring the data, so the run is over when they are."""
    revision: int = CORE_REVISION
    """Not in the manifest. It differs from `CORE_REVISION` only in the rules that a tape has recorded."""


_NAMES_CODE = frozenset({"auto_map", "trust_remote_code", "attn_implementation", "experts_implementation"})


def names_code(key: str) -> bool:
    """Return whether a Hugging Face config key can refer to remote code, which is never fetched or run."""
    return key in _NAMES_CODE or key.startswith("_")


def keys_naming_code(config: Mapping[str, Any]) -> Iterator[str]:
    """Yield the dotted keys of a config, including nested ones, that can refer to remote code."""
    for key, value in config.items():
        if names_code(key):
            yield key
        elif isinstance(value, Mapping):
            yield from (f"{key}.{inner}" for inner in keys_naming_code(value))


def run_id_from_bytes(canonical: bytes) -> RunId:
    return RunId(hashlib.sha256(canonical).hexdigest()[:40])
