"""Choose starting settings for a model and a corpus, and write them as a short manifest.

These are rules of thumb, not tuned values.
"""

from __future__ import annotations

import json
import math
import os
from collections.abc import Callable
from dataclasses import dataclass, replace
from urllib.parse import unquote

from geo_diloco.codec_defaults import SPARSE_DOWN, SPARSE_UP, fallbacks, with_codec_defaults
from geo_diloco.codecs import typical_bits
from geo_diloco.manifest import CodecSpec, DataSpec, LoraSpec, ModelSpec, RunManifest
from geo_diloco.training.data.index import BYTES_PER_TOKEN
from geo_diloco.training.data.sources import Location, discover, is_remote
from geo_diloco.training.data.stdlib import STDLIB_BYTES
from geo_diloco.training.models.builder import base_layout, run_layout, vocabulary_of
from geo_diloco.training.models.hub import is_hub_name
from geo_diloco.training.models.pretrained import context_length, resolve_manifest

TOKENS_PER_PARAMETER = 20
LORA_RATE_FACTOR = 10
MUON_RATE_FACTOR = 3
MUON_PARAMETERS_MAX = 1_000_000
"""Muon's gain is measured only for a small model from scratch, and its cost on a CPU grows with the width."""
STEPS_MIN = 100
"""A small corpus gets smaller steps, and then more passes, so that a run has this many."""
MERGES_MIN = 12
INTERVAL_MAX = 500
UPLINK_SHARE = 0.5
"""Plan for this share of an uplink, because both its rate and the step time are uncertain."""
CPU_FLOPS = 1e11
GPU_FLOPS = 3e13
STEP_SECONDS_MIN = 0.05


@dataclass(frozen=True, kw_only=True)
class Recipe:
    """A resolved manifest and the sizes that it was chosen for."""

    manifest: RunManifest
    parameters: int
    corpus_bytes: int
    corpus_tokens: int
    on_gpu: bool

    @property
    def base_bytes(self) -> int:
        """Estimate the size of a LoRA run's base model files, from the dtype in its config."""
        model = self.manifest.model
        is_half = (model.config or {}).get("dtype") in ("float16", "bfloat16")
        return (2 if is_half else 4) * sum(base_layout(model).num_elements) if model.lora else 0

    def guess_step_seconds(self) -> float:
        """Assume 6 operations per token and trained parameter, and 4 per frozen one."""
        model = self.manifest.model
        frozen = sum(base_layout(model).num_elements) if model.lora else 0
        operations = (6 * self.parameters + 4 * frozen) * self.manifest.rules().tokens_per_step
        return _rounded(max(STEP_SECONDS_MIN, operations / (GPU_FLOPS if self.on_gpu else CPU_FLOPS)), 2)

    def mbit(self, codec: CodecSpec, step_seconds: float) -> float:
        """Estimate one learner's traffic in the direction that uses `codec`, in Mbit/s."""
        bits = self.parameters * typical_bits(codec.name, codec.density)
        return bits / (self.manifest.sync.interval_steps * step_seconds) / 1e6


def make_recipe(model: ModelSpec, data: DataSpec, *, on_gpu: bool, note: Callable[[str], None]) -> Recipe:
    """Read the model's config and list the corpus. Loads no weights. Raises ModelError or DataError."""
    if model.pretrained is not None:
        name = model.pretrained if is_hub_name(model.pretrained) else _absolute(model.pretrained)
        model, data = replace(model, pretrained=name), replace(data, tokenizer=name)
    if data.source != "stdlib" and not is_remote(data.source):
        data = replace(data, source=_absolute(data.source), serve=True)
    manifest = resolve_manifest(RunManifest(model=model, data=data), note)
    size = STDLIB_BYTES
    if data.source != "stdlib":
        corpus = discover(Location(data.source), manifest.data, vocabulary=vocabulary_of(manifest.model))
        for line in corpus.notes:
            note(line)
        size = sum(file.weight for file in corpus.train)
    tokens = max(1, size // (1 if manifest.data.tokenizer == "bytes" else BYTES_PER_TOKEN))
    parameters = sum(run_layout(manifest).num_elements)
    frozen = sum(base_layout(manifest.model).num_elements) if model.lora else 0
    manifest = choose_settings(manifest, parameters + frozen, tokens, on_gpu=on_gpu)
    return Recipe(manifest=manifest, parameters=parameters, corpus_bytes=size, corpus_tokens=tokens, on_gpu=on_gpu)


def choose_settings(base: RunManifest, parameters: int, corpus_tokens: int, *, on_gpu: bool) -> RunManifest:
    """Set step size, learning rate, synchronisation, stop rule and evaluation of a resolved manifest."""
    continues = base.model.pretrained is not None and not base.model.from_scratch
    is_small = parameters < 10_000_000
    budget = min(corpus_tokens * (1 if continues else 4), TOKENS_PER_PARAMETER * parameters)
    length, step_tokens = (1024, 8192) if on_gpu else (128, 1024) if is_small else (256, 512)
    while length > 16 and 4 * length > corpus_tokens * base.data.heldout_share:
        length //= 2
    length = min(length, context_length(base.model) or length)
    batch = max(1, min(step_tokens, budget // STEPS_MIN) // length)
    steps = max(STEPS_MIN, budget // (batch * length))
    rate = min(2e-3, 6e-4 * (125e6 / parameters) ** (1 / 3))
    if continues:
        rate = min(1e-4, rate / 6) * (batch * length / 8192) ** 0.5  # noisy small steps undo pretraining
    if base.model.lora is not None:
        rate *= LORA_RATE_FACTOR
    use_muon = not continues and parameters <= MUON_PARAMETERS_MAX
    if use_muon:
        rate *= MUON_RATE_FACTOR
    interval = min(96 if on_gpu else 24, steps // MERGES_MIN)
    return replace(
        base,
        data=replace(base.data, sequence_length=length, batch_size=batch),
        inner=replace(
            base.inner,
            optimizer="muon" if use_muon else "adamw",
            learning_rate=_rounded(rate, 1),
            warmup_steps=min(steps // 10, 100 if on_gpu else 5 if continues else 20),
            final_share=0.5 if steps < 2000 else 0.1,
        ),
        sync=replace(
            base.sync,
            interval_steps=interval,
            num_fragments=min(base.sync.num_fragments, 4 if is_small else interval),
        ),
        codec_up_choices=fallbacks(base.codec_up),
        stop=replace(base.stop, tokens=int(_rounded(steps * batch * length, 2))),
        evaluation=replace(
            base.evaluation,
            every_seconds=10.0 if is_small else 60.0 * max(1, round(parameters / 150e6)),
            sequences=64 if is_small else 16 if on_gpu or parameters < 50_000_000 else 4,
        ),
    )


def fit_uplink(recipe: Recipe, mbit: float, step_seconds: float) -> Recipe:
    """Reduce traffic until it fits an uplink: by the sparse codec first, then by a longer interval.

    The interval is bounded, so the result may still need more. Learners then lower their own density.
    """
    budget = UPLINK_SHARE * mbit
    if recipe.mbit(recipe.manifest.codec_up, step_seconds) <= budget:
        return recipe
    manifest = recipe.manifest
    manifest = with_codec_defaults(manifest, replace(manifest, codec_up=SPARSE_UP, codec_down=SPARSE_DOWN), ())
    interval = manifest.sync.interval_steps
    needed = math.ceil(interval * recipe.mbit(manifest.codec_up, step_seconds) / budget)
    steps = manifest.stop.tokens // manifest.rules().tokens_per_step
    interval = max(interval, min(needed, INTERVAL_MAX, steps // MERGES_MIN))
    return replace(recipe, manifest=replace(manifest, sync=replace(manifest.sync, interval_steps=interval)))


def to_toml(recipe: Recipe) -> str:
    """Return the manifest's text, with comments."""
    m = recipe.manifest
    name = "".join(filter(str.isprintable, os.path.basename(m.model.pretrained or ""))).strip()[:80]
    passes = f"about {m.stop.tokens / recipe.corpus_tokens:.2g} epoch(s)"
    lines = [
        f"# Starting values for {recipe.parameters:,} parameters, trained on {'GPUs' if recipe.on_gpu else 'CPUs'}.",
        "# `geo-diloco init` without options writes a manifest with the other settings.",
        _line("name", name or "run"),
        *_model_lines(m.model),
        "\n[data]",
        _line("source", m.data.source),
        _line("serve", m.data.serve or None, "learners, and anyone else who can read the run, can download it"),
        _line("text_field", None if m.data.text_field == DataSpec.text_field else m.data.text_field),
        _line("encoding", m.data.encoding),
        _line("token_dtype", m.data.token_dtype),
        _line("tokenizer", None if m.data.tokenizer == m.model.pretrained else m.data.tokenizer),
        _line("sequence_length", m.data.sequence_length),
        _line("batch_size", m.data.batch_size, "per learner and step; `join --micro-batch` splits it to save memory"),
        "\n[inner]",
        _line("optimizer", m.inner.optimizer, f'"muon" takes about {MUON_RATE_FACTOR} times the rate of "adamw"'),
        _line("learning_rate", m.inner.learning_rate, "with cosine decay"),
        _line("warmup_steps", m.inner.warmup_steps),
        _line("final_share", m.inner.final_share, "last learning rate, as a share of the peak"),
        "\n[sync]",
        _line("interval_steps", m.sync.interval_steps, "steps between merges of a fragment; raise it for slow links"),
        _line("num_fragments", m.sync.num_fragments),
        *_codec_lines(m),
        "\n[stop]",
        _line("tokens", m.stop.tokens, f"{passes}; `minutes` and `commits` can also end a run"),
        "\n[evaluation]",
        _line("every_seconds", m.evaluation.every_seconds, "the syncer measures held-out loss"),
        _line("sequences", m.evaluation.sequences),
    ]
    return "\n".join(filter(None, lines)) + "\n"


def _codec_lines(manifest: RunManifest) -> list[str]:
    if manifest.codec_up.name != "sparse":
        choices = [f'    {{ name = "sparse", density = {each.density} }},' for each in manifest.codec_up_choices]
        return ["\n[codec]", "up_choices = [  # for learners whose uplink can't keep up", *choices, "]"]
    return [
        "\n[codec.up]",
        _line("name", "sparse", f"also sets outer.eta to {manifest.outer.eta}, and the merge rule of embeddings"),
        _line("density", manifest.codec_up.density, "share of the values sent; learners on slower links lower it"),
        "\n[codec.down]",
        _line("name", "sparse"),
        _line("density", manifest.codec_down.density),
    ]


def _model_lines(model: ModelSpec) -> list[str]:
    if model.pretrained is None:
        return ["\n[model.config]", *(_line(key, value) for key, value in (model.config or {}).items())]
    return [
        "\n[model]",
        _line("pretrained", model.pretrained),
        _line("revision", model.revision),
        _line("from_scratch", model.from_scratch or None, "random weights"),
        *(_lora_lines(model.lora) if model.lora else ()),
    ]


def _lora_lines(lora: LoraSpec) -> list[str]:
    return [
        "\n[model.lora]",
        _line("rank", lora.rank, "traffic grows in proportion"),
        _line("alpha", lora.alpha, "adapters are scaled by alpha / rank"),
        _line("dropout", lora.dropout),
        _line("target_modules", lora.target_modules, 'such as ["q_proj", "v_proj"]; empty: all linear layers'),
    ]


def _line(key: str, value: object, comment: str = "") -> str:
    """Return a TOML line for a scalar, or nothing for None."""
    if value is None:
        return ""
    text = f"{key} = " + (f"{value:_}" if key == "tokens" else json.dumps(value, ensure_ascii=False))
    return f"{text:<24}  # {comment}" if comment else text


def _absolute(path: str) -> str:
    if path.startswith("file://"):
        path = unquote(path.removeprefix("file://"))
    return os.path.abspath(os.path.expanduser(path))


def _rounded(value: float, digits: int) -> float:
    return float(f"{value:.{digits}g}")
