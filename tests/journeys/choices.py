"""The table of choices. To test a feature, add a value to `TABLE`; `cases.py` then pairs it with all other values."""

import math
from collections.abc import Callable
from dataclasses import dataclass, field, fields, replace

from tests.journeys import events, task


@dataclass(frozen=True, eq=False)
class Choice:
    name: str
    cost: float = field(default=0, kw_only=True)
    """Roughly the processor seconds that it adds to a journey. A costly value is used only where a pair needs it."""
    step_ms: int = field(default=0, kw_only=True)
    """The least duration of a step, for a value whose subject is time."""


@dataclass(frozen=True, eq=False)
class Model(Choice):
    family: str
    dtype: str
    template: str
    """`trained` and `untrained` come with the model. `chatml` is asked of `init`, and `plain` is its default."""
    config: dict = field(default_factory=dict)
    epoch_factor: float = 1
    """Scales the budget, so that each model learns most of the task within a journey."""
    pretraining_rate: float = 0.006
    has_vision: bool = False
    """Whether the text model is published inside a multimodal one, as `tests.support.families` describes it."""

    @property
    def has_experts(self):
        return "num_experts_per_tok" in self.config

    @property
    def must_learn_tokens(self):
        return self.template in ("untrained", "chatml")


@dataclass(frozen=True, eq=False)
class Training(Choice):
    learning_rate: float
    has_adapter: bool = True
    continues_adapter: bool = False
    is_from_scratch: bool = False
    """Such a run plans its own rate, since that is Muon's."""
    has_defaults: bool = False
    """Whether the run plans its own rate, budget and sequences. `learning_rate` is then only the plain loop's."""
    epoch_factor: float = 1
    """Scales the budget. A continued adapter must first unlearn other facts, and until then its answers may ramble."""
    model_factor_max: float = math.inf
    """Limits the model's `epoch_factor`. Full fine-tuning learns the task sooner than an adapter, and then overfits."""
    init_flags: tuple = ()
    join_flags: tuple = ()


@dataclass(frozen=True, eq=False)
class Data(Choice):
    suffix: str
    write: Callable
    is_chat: bool = True
    stays_on_site: bool = False
    is_copied: bool = False
    """Whether every other member, from the first on, has a copy."""
    is_script: bool = False
    """Whether the learners run `script.py`, which has the rows, instead of `join`."""
    init_flags: tuple = ()


@dataclass(frozen=True, eq=False)
class Machine(Choice):
    """How the first learner runs. The others have default flags, and the last of them streams a LoRA base."""

    join_flags: tuple = ()
    ranks: int = 1
    streams: bool = False
    has_gpu: bool = False
    """This one applies to all learners."""


@dataclass(frozen=True, eq=False)
class Fleet(Choice):
    size: int
    epochs: float
    """More learners need more, because a busy host merges their work only a few times."""


@dataclass(frozen=True, eq=False)
class Network(Choice):
    init_flags: tuple = ()
    join_flags: tuple = ()
    has_relay: bool = False
    is_group: bool = False
    uses_finetune: bool = False
    """Whether one `finetune` command does it all. The learners after the first are then members of a group."""


@dataclass(frozen=True, eq=False)
class Midway(Choice):
    happen: Callable
    """Called with the `Run` once its learners are ready. It cannot end until the call returns."""
    needs_standby: bool = False
    """In a group, the run then finishes without its owner, who collects the model."""


@dataclass(frozen=True, eq=False)
class Output(Choice):
    """A LoRA run is exported both as an adapter and merged."""

    source: Callable
    snapshot: str | None = None
    to_gguf: bool = False


DEFAULT_EPOCHS = 3
"""One machine's, for the plain loop."""
_EXPERTS = {"num_experts": 4, "num_experts_per_tok": 2, "moe_intermediate_size": 32}
_SLIDING = {"sliding_window": 16, "query_pre_attn_scalar": 16, "layer_types": ["sliding_attention", "full_attention"]}
_GEMMA_3 = {"num_hidden_layers": 6, "layer_types": ["sliding_attention"] * 5 + ["full_attention"]}
_QWEN_3_5 = {"num_hidden_layers": 4, "layer_types": ["linear_attention"] * 3 + ["full_attention"]}
"""llama.cpp assumes the published order of these families' layers."""
_LLAMA_3 = {"rope_type": "llama3", "rope_theta": 5e5, "factor": 8.0, "original_max_position_embeddings": 32}
_LLAMA_3 |= {"low_freq_factor": 1.0, "high_freq_factor": 4.0}
_GPT_OSS = {"num_local_experts": 4, "num_experts_per_tok": 2, "sliding_window": 16, "max_position_embeddings": 131072}
_FRUGAL = ("--dtype", "bfloat16", "--max-memory", "4GB", "--micro-batch", 2, "--activation-checkpointing")
TABLE = {
    "midway": [
        Midway("learner_killed", events.kill_learner, cost=1),
        Midway("founder_killed", events.kill_founder),
        Midway("takeover", events.take_over, needs_standby=True, cost=8),
        Midway("rollback", events.roll_back),
        Midway("extend", events.finish_and_extend, cost=4),
    ],
    "model": [
        Model("llama_bf16", "llama", "bfloat16", "trained", {"tie_word_embeddings": True}),
        Model("gemma3_base", "gemma3_text", "bfloat16", "chatml", _SLIDING),
        Model("qwen3_base_fp16", "qwen3", "float16", "untrained", {"tie_word_embeddings": False}),
        Model("gpt2_fp32", "gpt2", "float32", "plain", {"embd_pdrop": 0.0, "resid_pdrop": 0.02}, epoch_factor=2),
        Model("moe_bf16", "qwen3_moe", "bfloat16", "trained", _EXPERTS, epoch_factor=1.25),
    ],
    "machine": [
        Machine("default"),
        Machine("frugal", _FRUGAL, cost=3),
        Machine("ddp", ("--parallel", "ddp"), ranks=2, cost=4),
        Machine("fsdp", ("--parallel", "fsdp"), ranks=2, cost=4),
    ],
    "training": [
        Training("full", 0.002, has_adapter=False, model_factor_max=1.5),
        Training("lora", 0.005, init_flags=("--lora",)),
        Training("qlora", 0.005, init_flags=("--lora",), join_flags=("--quantize-base",), cost=2),
        Training("continued", 0.005, continues_adapter=True, epoch_factor=1.5),
        Training("scratch", 0.002, has_adapter=False, is_from_scratch=True, init_flags=("--from-scratch",)),
    ],
    "data": [
        Data("messages", "jsonl", task.write_messages),
        Data("csv", "csv", task.write_columns),
        Data("text", "jsonl", task.write_text, is_chat=False),
        Data("own_parquet", "parquet", task.write_table, stays_on_site=True),
        Data("described", "json", task.write_nested, init_flags=task.NESTED_FLAGS),
    ],
    "network": [
        Network("open", init_flags=("--public",)),
        Network("private"),
        Network("relay", init_flags=("--private",), has_relay=True),
        Network("thin", join_flags=("--max-up", "192kbit"), step_ms=80),
        Network("group", is_group=True, cost=3),
    ],
    "output": [
        Output("syncer_folder", lambda run: run.root / run.syncer),
        Output("learner_folder", lambda run: run.root / run.learners[-1]),
        Output("invite", lambda run: run.learner_invite),
        Output("best", lambda run: run.root / run.syncer, snapshot="best"),
    ],
    "fleet": [Fleet("1", 1, epochs=2), Fleet("3", 3, epochs=3, cost=9)],
}
"""The largest dimensions come first, which gives the fewest journeys."""

UNPAIRED = [
    Midway("calm", events.nothing),
    Midway("restart_and_takeover", events.restart_and_take_over, needs_standby=True),
    # Wide enough to learn the task at the default rate.
    Model("llama_wide", "llama", "bfloat16", "trained", {"hidden_size": 192, "intermediate_size": 256}),
    Model("llama3", "llama", "bfloat16", "trained", {"rope_parameters": _LLAMA_3}),
    Model("qwen3_5", "qwen3_5", "bfloat16", "untrained", _QWEN_3_5, has_vision=True),
    Model("gemma3", "gemma3", "bfloat16", "trained", _SLIDING | _GEMMA_3, has_vision=True),
    Model("gemma4", "gemma4", "bfloat16", "trained", {"final_logit_softcapping": 30.0}, has_vision=True),
    Model("mistral3", "mistral3", "bfloat16", "trained", has_vision=True),
    Model("gpt_oss", "gpt_oss", "bfloat16", "trained", _GPT_OSS, epoch_factor=4),
    Machine("gpu", has_gpu=True),
    Machine("streaming", streams=True),
    Machine("compiled", ("--compile",)),
    Machine("compiled_fsdp", ("--compile", "--parallel", "fsdp"), ranks=2),
    Output("gguf", lambda run: run.root / run.syncer, to_gguf=True),
    Network("thinnest", join_flags=("--max-up", "64kbit"), step_ms=80),
    Network(
        "volunteers",
        init_flags=("--public",),
        join_flags=("--volunteer", "--max-up", "64kbit", "--max-down", "320kbit"),
        step_ms=500,
    ),
    Network("finetune", is_group=True, uses_finetune=True),
    Network("internet", is_group=True, uses_finetune=True),
    Fleet("2", 2, epochs=3),
    Fleet("8", 8, epochs=6),
    Training("defaults", 0.0015, has_defaults=True, init_flags=("--lora",)),
    Midway("founder_asleep", events.suspend_founder, step_ms=80),
    Midway("site_crashed", events.crash_site),
    Midway("steered", events.steer),
    Midway("come_and_go", events.come_and_go),
    Data("copied", "jsonl", task.write_text, is_chat=False, is_copied=True),
    Data("log", "csv", task.write_log, init_flags=task.LOG_FLAGS),
    Data("script", "jsonl", task.write_messages, is_script=True),
]
"""Values that only named journeys use, because their pairs would add little or cost too much."""

UNPACED = "calm-llama_bf16-default-scratch-text-open-syncer_folder-8"
"""Its eight learners never wait for merges, which are therefore late on a busy host. That has exposed real faults."""

PINNED = [
    # The README's fine-tune, on a base model.
    "calm-gemma3_base-default-lora-csv-relay-syncer_folder-3",
    # The stop token must outlast a run that has no chats.
    "founder_killed-gemma3_base-frugal-continued-text-private-invite-1",
    "learner_killed-llama_bf16-default-lora-messages-private-best-8",
    UNPACED,
    "steered-llama_bf16-default-scratch-text-relay-syncer_folder-8",
    "come_and_go-llama_bf16-default-scratch-text-volunteers-syncer_folder-3",
    # Sites that keep their data. After the takeover, the first serves its copy to the member that has none.
    "takeover-llama_bf16-fsdp-scratch-copied-group-syncer_folder-3",
    "site_crashed-llama_bf16-fsdp-scratch-copied-group-syncer_folder-8",
    "site_crashed-llama_bf16-default-lora-own_parquet-group-syncer_folder-2",
    # A standby must go on with the budget that the founder has lengthened.
    "takeover-llama_wide-default-defaults-messages-open-syncer_folder-3",
    "calm-llama_bf16-default-full-messages-thinnest-syncer_folder-1",
    # Script runs. What the script sets must survive each event, and reach each kind of export.
    "takeover-llama_bf16-default-lora-script-relay-syncer_folder-3",
    "extend-moe_bf16-default-full-script-private-invite-1",
    "founder_killed-llama_bf16-default-full-script-open-best-3",
    "learner_killed-llama_bf16-default-continued-script-thin-learner_folder-1",
]
"""Journeys that every seed has."""

POPULAR = [
    "restart_and_takeover-qwen3_5-streaming-lora-log-relay-gguf-3",
    "calm-qwen3_5-default-full-messages-open-gguf-1",
    "calm-qwen3_5-streaming-continued-csv-open-invite-1",
    "calm-llama3-streaming-qlora-messages-open-gguf-1",
    "calm-gemma3-streaming-lora-csv-private-gguf-1",
    "founder_killed-gemma4-streaming-lora-messages-open-syncer_folder-1",
    "calm-mistral3-streaming-qlora-messages-open-gguf-1",
    "learner_killed-gpt_oss-streaming-lora-messages-open-gguf-1",
    "calm-moe_bf16-streaming-lora-messages-open-gguf-1",
]
"""Journeys of the families in the manual's table, in the layouts that they have on the hub."""

FINETUNED = [
    "founder_killed-qwen3_base_fp16-frugal-lora-csv-finetune-syncer_folder-1",
    "calm-llama_bf16-gpu-continued-text-finetune-syncer_folder-1",
    "takeover-gpt2_fp32-default-full-described-internet-syncer_folder-3",
    "founder_asleep-llama_bf16-gpu-lora-log-finetune-syncer_folder-2",
    "calm-llama_wide-default-defaults-messages-finetune-syncer_folder-8",
]
"""Journeys of `finetune`, alone and with a group."""

COMPILED = [
    "learner_killed-llama_bf16-compiled-lora-messages-open-syncer_folder-3",
    "calm-gemma3_base-compiled_fsdp-scratch-text-open-syncer_folder-2",
]
"""Journeys of the fast path, with Inductor's kernels for the CPU."""

PAIRED = [
    "learner_killed-llama_bf16-ddp-lora-own_parquet-private-invite-3",
    "learner_killed-gemma3_base-default-full-described-group-syncer_folder-2",
    "learner_killed-gemma3_base-default-scratch-own_parquet-open-syncer_folder-1",
    "learner_killed-qwen3_base_fp16-ddp-full-text-open-learner_folder-2",
    "learner_killed-gpt2_fp32-fsdp-scratch-csv-private-learner_folder-2",
    "learner_killed-moe_bf16-frugal-qlora-own_parquet-relay-invite-3",
    "founder_killed-llama_bf16-fsdp-lora-own_parquet-open-learner_folder-1",
    "founder_killed-qwen3_base_fp16-default-qlora-csv-thin-best-1",
    "founder_killed-qwen3_base_fp16-ddp-continued-described-relay-best-1",
    "founder_killed-qwen3_base_fp16-default-scratch-messages-private-invite-2",
    "founder_killed-gpt2_fp32-frugal-full-messages-relay-best-3",
    "founder_killed-moe_bf16-default-scratch-text-group-syncer_folder-1",
    "takeover-gemma3_base-fsdp-scratch-text-relay-best-3",
    "takeover-qwen3_base_fp16-frugal-full-own_parquet-thin-syncer_folder-3",
    "takeover-gpt2_fp32-ddp-qlora-described-group-syncer_folder-1",
    "takeover-moe_bf16-default-continued-csv-private-learner_folder-1",
    "rollback-llama_bf16-frugal-scratch-described-open-learner_folder-3",
    "rollback-gemma3_base-default-qlora-messages-private-best-1",
    "rollback-qwen3_base_fp16-fsdp-continued-messages-group-syncer_folder-3",
    "rollback-gpt2_fp32-default-lora-text-thin-invite-1",
    "rollback-moe_bf16-ddp-full-csv-relay-best-2",
    "extend-llama_bf16-frugal-lora-csv-group-best-1",
    "extend-llama_bf16-default-qlora-text-relay-learner_folder-1",
    "extend-gemma3_base-ddp-scratch-messages-thin-learner_folder-1",
    "extend-qwen3_base_fp16-default-lora-described-private-syncer_folder-2",
    "extend-gpt2_fp32-default-continued-own_parquet-open-invite-1",
    "extend-moe_bf16-fsdp-full-described-thin-invite-3",
]
"""Few and cheap journeys for the pairs that `PINNED` and `POPULAR` lack. `cases.py` adds others for a new value."""

REFUSED = {
    "calm-llama_bf16-fsdp-qlora-messages-open-syncer_folder-1": ({"fsdp", "qlora"}, "GD-103"),
}
"""For each combination that is not supported: a journey that tries it, its values, and the code of the refusal."""

IMPOSSIBLE = [
    # A run on the sites' own data has no loss of its own, and so no best snapshot.
    {"own_parquet", "rollback"},
    {"own_parquet", "best"},
    # An invite exports from the syncer, and a standby that trains leaves as soon as it has completed the run.
    {"takeover", "invite"},
    # Members delete a finished run, and its owner's command ends with it.
    {"group", "learner_folder"},
    {"group", "invite"},
    # An owner that was away has no snapshots of that time.
    {"group", "takeover", "best"},
]
"""Values that no journey has together."""


@dataclass(frozen=True)
class Journey:
    midway: Midway
    model: Model
    machine: Machine
    training: Training
    data: Data
    network: Network
    output: Output
    fleet: Fleet

    @classmethod
    def named(cls, text):
        """Return the journey whose `str` is `text`."""
        values = {each.name: each for column in (*TABLE.values(), UNPAIRED) for each in column}
        return cls(**{key: values[name] for key, name in zip(TABLE, text.split("-"), strict=True)})

    def with_test_data(self, folder, pairs):
        """Write these rows into `folder`, and return the journey that holds them out."""
        path = folder / f"test-rows.{self.data.suffix}"
        self.data.write(path, pairs)
        return replace(self, data=replace(self.data, init_flags=(*self.data.init_flags, "--test-data", path)))

    def __str__(self):
        return "-".join(self.names)

    @property
    def names(self):
        return [getattr(self, each.name).name for each in fields(self)]

    @property
    def epochs(self):
        if self.training.has_defaults:
            return DEFAULT_EPOCHS
        model_factor = min(self.model.epoch_factor, self.training.model_factor_max)
        return self.fleet.epochs * model_factor * self.training.epoch_factor

    @property
    def step_ms(self):
        return max(self.midway.step_ms, self.network.step_ms)

    @property
    def is_paced(self):
        """Whether the learners wait for merges. No link would be too thin for a learner that waits for it."""
        return not self.network.step_ms and str(self) != UNPACED

    @property
    def adapts_router(self):
        """Whether the journey needs lower rates. At the others' rates, its loss spikes."""
        return self.model.has_experts and self.training.has_adapter

    @property
    def learning_rate(self):
        return 0.003 if self.adapts_router else self.training.learning_rate

    @property
    def refusal(self):
        """The code with which `init`, `start` or `join` must refuse this journey, or None."""
        return next((code for names, code in REFUSED.values() if names <= set(self.names)), None)
