"""Choose starting settings for a model and a corpus, and write them as a short manifest.

These are rules of thumb, not tuned values.
"""

from __future__ import annotations

import math
import os
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from statistics import fmean
from typing import Literal
from urllib.parse import unquote

from geo_diloco.common.model_names import is_hub_name
from geo_diloco.data.chat.sizing import choose_length
from geo_diloco.data.chat.template import BUILT_IN
from geo_diloco.data.index import BYTES_PER_TOKEN, FileList
from geo_diloco.data.mixture import epoch_size, leading
from geo_diloco.data.sources import is_remote
from geo_diloco.data.sources.advice import Alternative, DataAdvice, DataRefusal, Doubt
from geo_diloco.data.sources.fields import NoTextError
from geo_diloco.data.stdlib import STDLIB_BYTES
from geo_diloco.errors import DataError
from geo_diloco.learner.evaluation.cost import CPU_FLOPS, GPU_FLOPS, SLOW_S, forward_seconds
from geo_diloco.learner.schedule import MERGES_MIN, STEPS_MIN
from geo_diloco.learner.state.muon import hidden_matrices
from geo_diloco.manifest import (
    ADAPTIVE_SECTIONS,
    AdaptiveSpec,
    ChatSpec,
    CodecSpec,
    DataSpec,
    EvalSpec,
    InnerSpec,
    ModelSpec,
    OuterSpec,
    PeerId,
    RunManifest,
    ScheduleName,
    StopSpec,
    SyncSpec,
)
from geo_diloco.manifest.codec_defaults import SPARSE_DOWN, SPARSE_UP, fallbacks, with_codec_defaults
from geo_diloco.manifest.codecs import typical_bits
from geo_diloco.models.builder import base_layout, build_model, build_skeleton, run_layout, shared_skeleton
from geo_diloco.models.corpus import list_files
from geo_diloco.models.experts import check_balance
from geo_diloco.models.pretrained import context_length, resolve_manifest
from geo_diloco.numerics.fragments import named_trainable
from geo_diloco.planning.recipes.earlier_data import with_earlier_reading
from geo_diloco.planning.recipes.inspection import Inspection, SampledSource, Segments, epoch_tokens, inspect
from geo_diloco.planning.recipes.manifest_text import MUON_RATE_FACTOR, manifest_text
from geo_diloco.planning.recipes.scored_rows import has_scored_answers, with_more_held_out, with_more_measured
from geo_diloco.planning.rules.fine_tunes import adapter_rate, rank_factor
from geo_diloco.planning.rules.kinds import kind_of
from geo_diloco.planning.rules.schedule import OVERHEAD_MAX, ROUND_OVERHEAD_S, Job
from geo_diloco.planning.rules.sharing import STEPS_ENOUGH, TOKENS_PER_PARAMETER, manifest_plan, total_steps
from geo_diloco.protocol.plan import FleetPlan
from geo_diloco.protocol.syncer.delegation import PERIOD_FACTOR

SMALL_PARAMETERS = 10_000_000
MUON_PARAMETERS_MAX = 1_000_000
"""The largest model that CPUs train from scratch with Muon, whose cost grows with the width. GPUs use it for all."""
BASE_RATE_MAX = {"adamw": 2e-3, "muon": 5e-3}
DECAY_PER_STEP_MAX = 4e-4
"""The largest product of Muon's rate and the weight decay. Only the high rates of small models reach it."""
SHORT_RUN_STEPS = 1000
SHORT_RUN_RATE_FACTOR = 5 / 3
"""With Muon, a run of fewer steps starts at a higher rate, which makes up for its decay to zero."""
FRAGMENT_PARAMETERS = 1_000_000
"""A model gets one fragment for this many trained parameters, because every round has a fixed cost for each learner."""
SMALL_FRAGMENTS_MAX = 12
"""A small model gets up to this many if its steps are slow enough."""
SITE_GPU_FLOPS = 3.5e14
"""What is assumed of a site's GPU, such as an H100. `GPU_FLOPS` is that of a card at home."""
NODE_GPUS = 8
"""The GPUs that are assumed in each node of a larger site."""
SITE_STEP_TOKENS = 65_536
"""Sharing Muon does not shrink a GPU's step below this. Half the step doubles a site's traffic, for any model."""
HELD_OUT_TOKENS = 1_000_000
"""No source of text holds out more. A measurement reads a few dozen sequences."""
GPU_STEP_TOKENS = 8192
MUON_SHARE = 0.1
"""A GPU step with Muon has enough tokens that the optimizer adds at most this share to the passes' operations."""
MUON_ITERATIONS = 5
HELDOUT_SEQUENCES_MIN = 2
TRAINING_PASSES = 3
"""Training on a token takes about as long as this many forward passes."""
PERIOD_S_MIN = 15
MEASUREMENTS_WANTED = 16
"""In one GPU's time for a short fine-tune, so that eight together still see a few."""
STEP_SECONDS_MIN = 0.05
CHAT_EXAMPLES_SEEN = 30_000
"""A chat run takes one to three epochs, aiming at this many examples."""
CHAT_RATE_PARAMETERS = 125e6
CHAT_RATE_MAX = 2e-3
"""A full fine-tune on chats gets a higher rate below that size, up to this one (`benchmarks.study.chat_rate`)."""
CHAT_LENGTH_MAX = {True: 4096, False: 1024}
"""The longest sequence length that is chosen for chats: on GPUs, and on CPUs."""
LENGTH_MIN = 16
USEFUL_LENGTH_MIN = 64
TEXT_LENGTH_MIN = 256
TEXT_SEQUENCES_MIN = 8
"""Sequences of plain text fall below that length only if the corpus would otherwise give fewer of them."""
TEXT_EPOCHS_MAX = 3
"""A fine-tune on little text takes fewer than `STEPS_MIN` steps rather than more passes than this."""
SCRIPT_SAMPLES = 256
"""The assumed number of samples in one step of a user's script. The syncer also accepts much larger steps."""
SCRIPT_INTERVAL = 32
SCRIPT_OUTER = OuterSpec(eta=1.0, mu=0.0)
"""The settings with which a run from `init --script` begins."""
PLAIN_OUTER = OuterSpec(eta=1.0, mu=0.0)
"""With these, one learner's run is plain training, and a learning rate means what it does in other trainers."""


@dataclass(frozen=True, kw_only=True)
class RecipeOptions:
    """The settings that the user has fixed. The other settings are chosen to suit them."""

    epochs: float | None = None
    tokens: int | None = None
    learning_rate: float | None = None
    sequence_length: int | None = None
    has_weights: bool = False
    """The weights of a mixture were given. Otherwise they follow the sources' sizes."""
    own_data: bool = False
    """Each learner brings its data. A source is then only a sample to choose the settings by."""
    learners: int = 1
    """The number of learners that share the token budget."""
    gpus: int | None = None
    """The GPUs of a learner that is a site."""
    schedule: ScheduleName | None = None
    earlier: RunManifest | None = None
    """The settings of the run whose model this one begins with."""

    @property
    def fixes_budget(self) -> bool:
        return self.epochs is not None or self.tokens is not None


@dataclass(frozen=True, kw_only=True)
class Recipe:
    """A resolved manifest and the sizes that it was chosen for."""

    manifest: RunManifest
    parameters: int
    corpus_bytes: int
    corpus_tokens: int
    """The number of tokens in one epoch."""
    on_gpu: bool
    sources: Sequence[SampledSource] = ()
    example: Segments = field(default_factory=list)
    learners: int = 1
    gpus: int | None = None
    has_own_rate: bool = False
    has_own_budget: bool = False
    """Whether the user chose the learning rate, and the budget."""
    is_endless: bool = False
    """Whether the run lasts until `finish`. The manifest's budget then serves only the estimates."""
    earlier: RunManifest | None = None
    """The stage whose settings it has taken over."""

    @property
    def is_fine_tune(self) -> bool:
        return not self.manifest.model.is_pretraining

    def adaptive_manifest(self) -> RunManifest:
        """Return the manifest with what adapts: H and the codecs to the links, and `_fleet_settings`."""
        manifest = self.manifest
        sections = {name: getattr(manifest, ADAPTIVE_SECTIONS[name]) for name in self._fleet_settings()}
        values = {name: getattr(section, name) for name, section in sections.items()}
        return replace(manifest, adaptive=replace(_link_settings(manifest), **values))

    def _fleet_settings(self) -> set[str]:
        """Name the settings that the run fits to its learners."""
        names = set(ADAPTIVE_SECTIONS)
        if self.manifest.inner.optimizer == "muon":  # it needs its momentum at any number of learners
            names.remove("betas")
        if self.has_own_budget or self.is_endless:
            names.remove("tokens")
        if self.has_own_rate:
            names.remove("learning_rate")
        if self.earlier is not None:
            names &= {"tokens", *(self.earlier.adaptive or AdaptiveSpec()).names()}
        return names

    @property
    def step_tokens(self) -> int:
        """The tokens in a full step of one learner, with all its ranks."""
        return self.manifest.rules().tokens_per_step * (self.gpus or 1)

    @property
    def steps_per_learner(self) -> int:
        return self.manifest.stop.tokens // (self.step_tokens * self.learners)

    @property
    def base_bytes(self) -> int:
        """Estimate the size of a LoRA run's base model files, from the dtype in its config."""
        model = self.manifest.model
        is_half = (model.config or {}).get("dtype") in ("float16", "bfloat16")
        return (2 if is_half else 4) * sum(base_layout(model).num_elements) if model.lora else 0

    def step_operations(self) -> int:
        """Assume 6 operations per token and trained parameter, and 4 per frozen one. Add attention and Muon."""
        model = self.manifest.model
        frozen = sum(base_layout(model).num_elements) if model.lora else 0
        config = model.config or {}
        widths = config.get("num_hidden_layers", 0) * config.get("hidden_size", 0)
        attention = 6 * widths * self.manifest.data.sequence_length
        operations = (6 * self.parameters + 4 * frozen + attention) * self.manifest.rules().tokens_per_step
        if self.manifest.inner.optimizer == "muon":
            operations += muon_operations(model) // _muon_ranks(self.gpus or 1)
        return int(operations)

    @property
    def assumed_device(self) -> tuple[str, float]:
        """What a learner is taken to train on, and its operations per second."""
        if self.gpus:
            return "an H100", SITE_GPU_FLOPS
        return ("an RTX 3090", GPU_FLOPS) if self.on_gpu else ("a CPU", CPU_FLOPS)

    def guess_step_seconds(self) -> float:
        return _rounded(max(STEP_SECONDS_MIN, self.step_operations() / self.assumed_device[1]), 2)

    def guess_seconds(self, learners: int, step_seconds: float) -> float:
        """Estimate how long equal learners take to train the budget."""
        return total_steps(self.manifest.rules()) * step_seconds / (learners * (self.gpus or 1))

    @property
    def smallest_step(self) -> int:
        """The tokens of one example if sequences are packed, and else those of one sequence. Ranks take full steps."""
        if (self.gpus or 1) > 1:
            return self.step_tokens
        data = self.manifest.data
        lengths = [len(example) for source in self.sources for example in source.survey.examples]
        is_packed = data.chat is not None and data.chat.packing and lengths
        return min(data.sequence_length, round(fmean(lengths))) if is_packed else data.sequence_length

    def job(self, learners: int, step_seconds: float) -> tuple[Job, FleetPlan]:
        """Return what equal learners ask of the links, and their plan. Its `step_samples` are a step's tokens."""
        rules = self.adaptive_manifest().rules()
        speeds = {PeerId(str(number)): 1.0 for number in range(learners)}
        kind = kind_of(rules)
        plan = kind.fitted(speeds, manifest_plan(rules), is_sticky=False)
        plan = replace(plan, step_samples=max(self.smallest_step, plan.step_samples or rules.tokens_per_step))
        job = kind.job(
            plan,
            learners=learners,
            num_elements=self.parameters,
            step_s=step_seconds * plan.step_samples / self.step_tokens,
            step_tokens=plan.step_samples,
        )
        return job, plan

    def mbit(self, codec: CodecSpec, step_seconds: float) -> float:
        """Estimate one learner's traffic in the direction that uses `codec`, in Mbit/s."""
        bits = self.parameters * typical_bits(codec.name, codec.density)
        return bits / (self.manifest.sync.interval_steps * step_seconds) / 1e6

    def longest_interval(self, limit: int) -> int:
        """Return the longest interval up to `limit` that leaves enough merges, or the current one if it is longer."""
        return max(self.manifest.sync.interval_steps, min(limit, self.steps_per_learner // MERGES_MIN))

    def with_interval(self, steps: int) -> Recipe:
        return replace(self, manifest=replace(self.manifest, sync=replace(self.manifest.sync, interval_steps=steps)))

    def with_more_fragments(self, sweep_s: float) -> Recipe:
        """Give a run from scratch as many fragments as its learners have time for, if it merges every `sweep_s`.

        A smaller fragment's merge comes back sooner, so the learners train less without it.
        """
        sync = self.manifest.sync
        affordable = min(SMALL_FRAGMENTS_MAX, int(OVERHEAD_MAX * sweep_s / ROUND_OVERHEAD_S))
        if self.is_fine_tune or self.earlier is not None or affordable <= sync.num_fragments:
            return self
        tensors = len(named_trainable(build_skeleton(self.manifest.model)))
        sync = replace(sync, num_fragments=max(sync.num_fragments, min(affordable, tensors)))
        return replace(self, manifest=replace(self.manifest, sync=sync))

    def with_sparse_codecs(self) -> Recipe:
        sparse = replace(self.manifest, codec_up=SPARSE_UP, codec_down=SPARSE_DOWN)
        return replace(self, manifest=with_codec_defaults(self.manifest, sparse, ()))


def make_recipe(
    model: ModelSpec,
    data: DataSpec,
    *,
    on_gpu: bool,
    note: Callable[[str], None],
    wishes: RecipeOptions | None = None,
    advice: DataAdvice | None = None,
) -> Recipe:
    """Read the model's config and sample the corpus. Loads no weights. Raises ModelError or DataError.

    `data.chat` is dropped if the corpus holds no instruction data. Doubts about the data are added to `advice`.
    """
    wishes = wishes or RecipeOptions()
    recipe = _corpus_recipe(model, data, wishes, advice or DataAdvice(), on_gpu=on_gpu, note=note)
    recipe = replace(recipe, learners=wishes.learners, has_own_rate=wishes.learning_rate is not None)
    recipe = replace(recipe, has_own_budget=wishes.fixes_budget, gpus=wishes.gpus)
    is_endless = recipe.manifest.inner.schedule == "constant" and not wishes.fixes_budget
    recipe = replace(recipe, is_endless=is_endless, earlier=_stage_before(recipe.manifest, wishes))
    return _without_corpus(recipe, data) if wishes.own_data else recipe


def _corpus_recipe(
    model: ModelSpec,
    data: DataSpec,
    wishes: RecipeOptions,
    advice: DataAdvice,
    *,
    on_gpu: bool,
    note: Callable[[str], None],
) -> Recipe:
    if model.pretrained is not None:
        name = model.pretrained if is_hub_name(model.pretrained) else _absolute(model.pretrained)
        model, data = replace(model, pretrained=name), replace(data, tokenizer=name)
    elif data.chat == ChatSpec():  # without a tokenizer, a text column is better than a refusal
        data = replace(data, chat=None)
    data = replace(_with_absolute_paths(data), sequence_length=wishes.sequence_length or data.sequence_length)
    if wishes.earlier is not None:
        data = with_earlier_reading(data, wishes.earlier.data)
    manifest = resolve_manifest(RunManifest(model=model, data=data), note)
    parameters = sum(run_layout(manifest).num_elements)
    total = parameters + (sum(base_layout(manifest.model).num_elements) if model.lora else 0)
    if model.factory is None and (warning := check_balance(manifest, shared_skeleton(manifest.model))):
        note(warning)
    if data.source == "stdlib" and not data.mix:
        tokens = STDLIB_BYTES // (1 if manifest.data.tokenizer == "bytes" else BYTES_PER_TOKEN)
        manifest = choose_settings(manifest, total, tokens, on_gpu=on_gpu, wishes=wishes, trained=parameters)
        return Recipe(
            manifest=manifest, parameters=parameters, corpus_bytes=STDLIB_BYTES, corpus_tokens=tokens, on_gpu=on_gpu
        )
    manifest, files = list_sources(manifest, note, advice)
    for each in files:
        if not (wishes.own_data or is_remote(each.root)):
            each.check_indexable()
    longest = wishes.sequence_length or min(CHAT_LENGTH_MAX[on_gpu], context_length(manifest.model) or 1 << 20)
    with inspect(manifest, note, files=files, length=longest) as inspected:
        is_scored = has_scored_answers(inspected, longest)
        found = with_more_held_out(inspected) if is_scored else inspected
        found = found if wishes.own_data else _with_less_held_out(found)
        fitted_data, tokens, wishes = _fit_data(found, longest, wishes, on_gpu=on_gpu)
        shown = max(found.sources, key=lambda source: source.files.is_chat)
        may_shorten = wishes.sequence_length is None
        while True:
            manifest = choose_settings(fitted_data, total, tokens, on_gpu=on_gpu, wishes=wishes, trained=parameters)
            examples = found.examples(shown, 1, manifest)
            if examples or not may_shorten or manifest.data.sequence_length <= LENGTH_MIN:
                break
            wishes = replace(wishes, sequence_length=manifest.data.sequence_length // 2)
    if is_scored:
        manifest = with_more_measured(manifest, found, total, on_gpu=on_gpu)
    length = manifest.data.sequence_length
    for sampled in found.sources:
        advice.doubts += sampled.survey.doubts(sampled.name, length, context_length(manifest.model))
    advice.doubts += [_spelled_separator(each) for each in found.sources if each.survey.separator]
    if may_shorten and length < USEFUL_LENGTH_MIN:
        problem = f"{shown.name}: {tokens:,} tokens allow only sequences of {length}, which teach little; add text"
        advice.doubts.append(Doubt(problem, [], needs_answer=False))
    accepted = tuple(sorted({each.kind for each in advice.doubts if each.kind}))  # or else the plan is not used
    return Recipe(
        manifest=replace(manifest, data=replace(manifest.data, accept=accepted)),
        parameters=parameters,
        corpus_bytes=sum(each.train_bytes for each in files),
        corpus_tokens=tokens,
        on_gpu=on_gpu,
        sources=found.sources,
        example=examples[0] if examples else [],
    )


def _with_less_held_out(found: Inspection) -> Inspection:
    """Lower the held-out share of a large corpus of text, as far as its smallest source allows."""
    data = found.manifest.data
    sizes = [each.survey.tokens for each in found.sources if not each.files.heldout]
    share = _rounded(HELD_OUT_TOKENS / max(1, min(sizes, default=0)), 1)
    if data.chat is not None or share >= data.heldout_share:
        return found
    sources = [
        each if each.files.heldout else replace(each, survey=replace(each.survey, training_share=1 - share))
        for each in found.sources
    ]
    return replace(found, manifest=replace(found.manifest, data=replace(data, heldout_share=share)), sources=sources)


def _spelled_separator(source: SampledSource) -> Doubt:
    problem = f"{source.name}: {source.survey.separator} seems to separate documents, but would be trained as text"
    return Doubt(problem, [Alternative("read it as the end token", {"special_tokens": True})])


def _without_corpus(recipe: Recipe, asked: DataSpec) -> Recipe:
    """Remove the sample corpus from the recipe of a run whose learners bring their own data.

    If the run has a tokenizer, it gets chat settings, so that each learner's data may be conversations or text.
    """
    data = recipe.manifest.data
    chat = None if data.tokenizer == "bytes" else data.chat or asked.chat or ChatSpec()
    rows = tuple(dict.fromkeys(replace(each, files=()) for part in data.parts() for each in part.rows))
    own = replace(data, source="stdlib", serve=False, test_source=None, mix=(), chat=chat, own="files", rows=rows)
    return replace(recipe, manifest=replace(recipe.manifest, data=own), sources=(), corpus_bytes=0)


def factory_recipe(factory: str, learning_rate: float | None) -> tuple[RunManifest, int, bool]:
    """Build the model once. Return a manifest for scripts, its parameters, and whether the model can measure itself."""
    spec = ModelSpec(factory=factory)
    model = build_model(spec)
    trained = named_trainable(model)
    manifest = RunManifest(
        name=factory.partition(":")[2][:80],
        model=spec,
        data=DataSpec(own="script", batch_size=SCRIPT_SAMPLES // DataSpec.sequence_length),
        inner=InnerSpec(learning_rate=learning_rate or 1e-3, schedule="constant"),
        sync=SyncSpec(num_fragments=min(4, len(trained)), overlap_steps=0),
        stop=StopSpec(minutes=60.0),
    )
    manifest = replace(manifest, adaptive=_link_settings(manifest))
    measures = any(callable(getattr(model, name, None)) for name in ("heldout_loss", "heldout_metrics"))
    return manifest, sum(each.numel() for each in trained.values()), measures


def script_recipe(asked: RunManifest, note: Callable[[str], None]) -> tuple[RunManifest, int]:
    """Return the resolved manifest of a run with `[script]`, and the number of its trained parameters."""
    if (name := asked.model.pretrained) is not None:
        name = name if is_hub_name(name) else _absolute(name)
        asked = replace(asked, model=replace(asked.model, pretrained=name), data=replace(asked.data, tokenizer=name))
    manifest = resolve_manifest(asked, note)
    trained = named_trainable(build_skeleton(manifest.model))
    parameters = sum(each.numel() for each in trained.values())
    fragments = min(len(trained), SyncSpec.num_fragments, max(4, math.ceil(parameters / FRAGMENT_PARAMETERS)))
    manifest = replace(
        manifest,
        sync=SyncSpec(interval_steps=SCRIPT_INTERVAL, num_fragments=fragments, merge="mean", overlap_steps=0),
        outer=SCRIPT_OUTER,
        codec_up_choices=fallbacks(manifest.codec_up),
        adaptive=AdaptiveSpec(
            betas=manifest.inner.betas, interval_steps=SCRIPT_INTERVAL, eta=SCRIPT_OUTER.eta, mu=SCRIPT_OUTER.mu
        ),
    )
    return manifest, parameters


def _link_settings(manifest: RunManifest) -> AdaptiveSpec:
    """Let the interval and the dense codecs follow the links."""
    up = manifest.codec_up.name
    down = manifest.codec_down.name
    return AdaptiveSpec(
        interval_steps=manifest.sync.interval_steps,
        codec_up=None if up == "sparse" else up,
        codec_down=None if down == "sparse" else down,
    )


def _with_absolute_paths(data: DataSpec) -> DataSpec:
    """Make local sources absolute, and have the run serve them to learners."""
    if data.chat and data.chat.template not in (None, *BUILT_IN):
        data = replace(data, chat=replace(data.chat, template=_absolute(data.chat.template or "")))
    if data.test_source is not None and not is_remote(data.test_source):
        data = replace(data, test_source=_absolute(data.test_source))
    if data.source != "stdlib" and not is_remote(data.source):
        return replace(data, source=_absolute(data.source), serve=True)
    mix = (
        each if is_remote(each.source) else replace(each, source=_absolute(each.source), serve=True)
        for each in data.mix
    )
    return replace(data, mix=tuple(mix))


def list_sources(
    manifest: RunManifest, note: Callable[[str], None], advice: DataAdvice
) -> tuple[RunManifest, list[FileList]]:
    """List the files of each source. In a mixture, column names apply to the sources that have those columns.

    The manifest that is returned describes their rows.
    """
    data, files, missing = manifest.data, [], []
    for place, part in enumerate(data.parts()):
        try:
            files.append(list_files(part.source, part, manifest, note, advice=advice))
        except DataError as error:
            if not (data.mix and isinstance(error.__cause__, NoTextError)):
                raise
            missing.append(error)
            plain = replace(
                data.mix[place],
                text_field=None,
                messages_field=None,
                prompt_field=None,
                answer_field=None,
                keep_rows=None,
                rows=(),
            )
            data = replace(data, mix=(*data.mix[:place], plain, *data.mix[place + 1 :]))
            files.append(list_files(part.source, data.parts()[place], manifest, note, advice=advice))
    if len(missing) == len(files):
        raise missing[0]
    is_described = any(each.rows for each in data.parts())
    data = data.with_rows([each.descriptions() for each in files])
    if is_described and not any(each.rows for each in data.parts()):
        as_text = Alternative("read it as plain text", {"text": None})
        problem = f"{files[0].name}: has no rows to describe"
        raise DataRefusal(problem, remedy="name a table, or leave out the description", alternatives=[as_text])
    if not any(each.is_chat for each in files):
        if data.chat and (data.chat.template or data.chat.train_on != "assistant"):
            as_text = Alternative("train on it as text", {"chat_template": None, "train_on": None})
            problem = "--chat-template and --train-on need instruction data, and this is text"
            raise DataRefusal(problem, remedy="leave them out", alternatives=[as_text])
        data = replace(data, chat=None)
    return replace(manifest, data=data), files


def _fit_data(
    found: Inspection, longest: int, wishes: RecipeOptions, *, on_gpu: bool
) -> tuple[RunManifest, int, RecipeOptions]:
    """Set a mixture's weights, and a chat run's sequence length and epochs. Also return the tokens of an epoch."""
    data, surveys = found.manifest.data, [each.survey for each in found.sources]
    for source in found.sources:
        source.survey.check_usable(source.name, longest)
    sizes = [max(1, each.tokens * each.training_share) for each in surveys]
    lengths = [len(example) for each in surveys for example in each.examples]
    if data.chat is not None and lengths:
        epochs = wishes.epochs
        if epochs is None:
            lead = surveys[leading(data) if wishes.has_weights else sizes.index(max(sizes))]
            epochs = round(min(3.0, max(1.0, CHAT_EXAMPLES_SEEN / max(1, lead.rows)))) if lead.examples else 1
        least = min(1024 if on_gpu else 256, round(epochs * sum(sizes) / STEPS_MIN))
        packing = bool(data.chat.packing)
        length = wishes.sequence_length or choose_length(lengths, least=least, most=longest, packing=packing)
        data, wishes = replace(data, sequence_length=length), replace(wishes, epochs=epochs, sequence_length=length)
        sizes = [each.sequences(data) for each in found.sources]
    if not wishes.has_weights:
        weights = [max(1e-6, _rounded(size / sum(sizes), 3)) for size in sizes]
        data = replace(data, mix=tuple(replace(each, weight=w) for each, w in zip(data.mix, weights, strict=False)))
    tokens = epoch_tokens(data, found.sources) if data.chat else epoch_size(data, sizes)
    return replace(found.manifest, data=data), tokens, wishes


def choose_settings(
    base: RunManifest,
    parameters: int,
    corpus_tokens: int,
    *,
    on_gpu: bool,
    wishes: RecipeOptions | None = None,
    trained: int | None = None,
) -> RunManifest:
    """Set step size, learning rate, synchronisation, stop rule and evaluation of a resolved manifest.

    `trained` is the number of trained parameters, if some of `parameters` are frozen.
    """
    wishes = wishes or RecipeOptions()
    earlier = _stage_before(base, wishes)
    if earlier is not None:
        base = replace(base, model=replace(base.model, continues_pretraining=earlier.model.is_pretraining))
    manifest = _new_settings(base, parameters, corpus_tokens, on_gpu=on_gpu, wishes=wishes, trained=trained)
    if earlier is not None:
        manifest = _with_settings_of(earlier, manifest, wishes)
    if wishes.schedule is None:
        return manifest
    return replace(manifest, inner=replace(manifest.inner, schedule=wishes.schedule))


def _stage_before(manifest: RunManifest, wishes: RecipeOptions) -> RunManifest | None:
    """Return the earlier run if its settings suit this one, because both train all weights on plain text."""
    earlier = wishes.earlier
    if earlier is None or manifest.model.lora or manifest.model.from_scratch or manifest.data.chat:
        return None
    has_chats = earlier.data.chat is not None and not earlier.data.own
    return None if earlier.model.lora or earlier.script or has_chats else earlier


def _with_settings_of(earlier: RunManifest, manifest: RunManifest, wishes: RecipeOptions) -> RunManifest:
    """Take over how the earlier stage trained. Another length of sequences keeps the tokens of a step."""
    length = wishes.sequence_length or earlier.data.sequence_length
    batch = max(1, earlier.data.batch_size * earlier.data.sequence_length // length)
    return replace(
        manifest,
        data=replace(manifest.data, sequence_length=length, batch_size=batch),
        inner=replace(earlier.inner, learning_rate=wishes.learning_rate or earlier.inner.learning_rate),
        sync=earlier.sync,
        outer=earlier.outer,
        election=earlier.election,
        evaluation=replace(earlier.evaluation, keep_at=0, choices=()),
    )


def _new_settings(
    base: RunManifest, parameters: int, corpus_tokens: int, *, on_gpu: bool, wishes: RecipeOptions, trained: int | None
) -> RunManifest:
    continues = not base.model.is_pretraining
    is_small = parameters < SMALL_PARAMETERS
    length, step_tokens = (1024, GPU_STEP_TOKENS) if on_gpu else (128, 1024) if is_small else (256, 512)
    budget = _token_budget(parameters, corpus_tokens, step_tokens, wishes, continues=continues)
    use_muon = not continues and (on_gpu or parameters <= MUON_PARAMETERS_MAX)
    if use_muon and on_gpu:
        step_tokens = _muon_step_tokens(base.model, parameters, budget // wishes.learners, wishes.gpus or 1)
    while length > LENGTH_MIN and _is_too_long(length, corpus_tokens, base.data.heldout_share):
        length //= 2
    length = wishes.sequence_length or min(length, context_length(base.model) or length)
    batch = max(1, min(step_tokens, budget // STEPS_MIN) // length)
    allowed = max(MERGES_MIN, TEXT_EPOCHS_MAX * corpus_tokens // (batch * length))
    steps_min = min(STEPS_MIN, allowed) if continues else STEPS_MIN
    steps = max(1 if wishes.fixes_budget else steps_min, round(budget / (batch * length)))
    optimizer: Literal["muon", "adamw"] = "muon" if use_muon else "adamw"
    rate = min(BASE_RATE_MAX[optimizer], 6e-4 * (125e6 / parameters) ** (1 / 3))
    if continues:
        rate = _fine_tuning_rate(rate, parameters, batch * length, is_chat=base.data.chat is not None)
    if use_muon:
        decays_soon = steps < SHORT_RUN_STEPS and wishes.schedule != "constant"
        rate *= MUON_RATE_FACTOR * (SHORT_RUN_RATE_FACTOR if decays_soon else 1)
    lora = base.model.lora
    if lora:
        rate = adapter_rate(steps, parameters) * rank_factor(lora)
    rate = wishes.learning_rate or _rounded(rate, 2 if lora or use_muon else 1)
    decay = min(base.inner.weight_decay, _rounded(DECAY_PER_STEP_MAX / rate, 2) if use_muon else math.inf)
    tokens = wishes.tokens or int(_rounded(steps * batch * length, 3 if wishes.fixes_budget else 2))
    decays_to_zero = use_muon or lora is not None
    interval = max(1, min(96 if on_gpu else 24, steps // MERGES_MIN))
    fragments = 4 if is_small else min(interval, max(4, math.ceil((trained or parameters) / FRAGMENT_PARAMETERS)))
    return replace(
        base,
        data=replace(base.data, sequence_length=length, batch_size=batch),
        inner=replace(
            base.inner,
            optimizer=optimizer,
            learning_rate=rate,
            weight_decay=decay,
            warmup_steps=min(steps // 10, 100 if on_gpu else 5 if continues else 20),
            schedule="linear" if decays_to_zero else base.inner.schedule,
            final_share=0.0 if decays_to_zero else 0.5 if steps < 2000 else 0.1,
        ),
        sync=replace(
            base.sync,
            interval_steps=interval,
            num_fragments=min(base.sync.num_fragments, fragments),
            overlap_steps=0,
        ),
        outer=PLAIN_OUTER,
        codec_up_choices=fallbacks(base.codec_up),
        stop=replace(base.stop, tokens=tokens),
        evaluation=_choose_evaluation(base, parameters, length, budget if continues else None, on_gpu=on_gpu),
    )


def _fine_tuning_rate(base_rate: float, parameters: int, step_tokens: int, *, is_chat: bool) -> float:
    """Lower the rate for small steps, whose noise undoes pretraining. A small model needs more to learn chats."""
    rate = min(1e-4, base_rate / 6)
    if is_chat:
        rate *= max(1.0, CHAT_RATE_PARAMETERS / parameters) ** (2 / 3)
    return float(min(CHAT_RATE_MAX, rate * (step_tokens / 8192) ** 0.5))


def _is_too_long(length: int, corpus_tokens: int, heldout_share: float) -> bool:
    """Return whether a corpus is too small for sequences of this length. Only long ones yield to the held-out part."""
    if length > TEXT_LENGTH_MIN:
        return 4 * length > corpus_tokens * heldout_share
    return TEXT_SEQUENCES_MIN * length > corpus_tokens


def muon_operations(model: ModelSpec) -> int:
    """Count the operations of one Muon step. Each iteration takes two products with a matrix and squares its Gram."""
    if model.config is None:
        return 0
    shapes = [sorted(matrix.shape) for matrix in hidden_matrices(build_skeleton(model))]
    return MUON_ITERATIONS * sum(4 * short**2 * long + 2 * short**3 for short, long in shapes)


def _muon_step_tokens(model: ModelSpec, parameters: int, learner_tokens: int, gpus: int) -> int:
    """Double a GPU's step until Muon's share is small, as long as a learner still takes enough steps."""
    alone = muon_operations(model) / (MUON_SHARE * 6 * parameters)
    wanted = min(alone, max(SITE_STEP_TOKENS, alone / _muon_ranks(gpus)))
    tokens = GPU_STEP_TOKENS
    while tokens < wanted and 2 * tokens * STEPS_ENOUGH <= learner_tokens // gpus:
        tokens *= 2
    return tokens


def _muon_ranks(gpus: int) -> int:
    """Return how many of a site's GPUs divide Muon's work. Under FSDP, each copy of the model has a node or more."""
    return min(gpus, NODE_GPUS)


def _choose_evaluation(
    base: RunManifest, parameters: int, length: int, run_tokens: int | None, *, on_gpu: bool
) -> EvalSpec:
    """Size a measurement so that a machine like the learners' makes it within `SLOW_S`.

    `run_tokens` is the budget of a fine-tune, which a group of GPUs may finish within a minute.
    """
    is_small = parameters < SMALL_PARAMETERS
    is_chat = base.data.chat is not None
    wanted = 64 if is_small else 16 if on_gpu or is_chat or parameters < 50_000_000 else 4
    sequence_s = forward_seconds(parameters, length, on_gpu=on_gpu)
    sequences = max(HELDOUT_SEQUENCES_MIN, min(wanted, int(SLOW_S / sequence_s)))
    minutes = max(1, min(round(parameters / 150e6), math.ceil(PERIOD_FACTOR * sequences * sequence_s / 60)))
    seconds = 10.0 if is_small else 60.0 * minutes
    if on_gpu and run_tokens is not None:
        run_s = TRAINING_PASSES * forward_seconds(parameters, run_tokens, on_gpu=True)
        seconds = min(seconds, float(max(PERIOD_S_MIN, round(run_s / MEASUREMENTS_WANTED))))
    return replace(base.evaluation, every_seconds=seconds, sequences=sequences)


def _token_budget(
    parameters: int, corpus_tokens: int, step_tokens: int, wishes: RecipeOptions, *, continues: bool
) -> int:
    """Return the tokens of all learners together. With own data, each is assumed to have as much as the sample."""
    corpus_tokens *= wishes.learners if wishes.own_data else 1
    if wishes.tokens is not None:
        return wishes.tokens
    if wishes.epochs is not None:
        return round(wishes.epochs * corpus_tokens)
    alone = TOKENS_PER_PARAMETER * parameters
    fleet = wishes.learners * min(alone, STEPS_ENOUGH * step_tokens)
    return min(corpus_tokens * (1 if continues else 4), max(alone, fleet))


def to_toml(recipe: Recipe, manifest: RunManifest | None = None) -> str:
    """Return the commented text of the recipe's manifest, or of one that was derived from it."""
    heading = f"Starting values for {recipe.parameters:,} parameters, trained on {'GPUs' if recipe.on_gpu else 'CPUs'}."
    return manifest_text(manifest or recipe.adaptive_manifest(), heading, recipe.corpus_tokens)


def _absolute(path: str) -> str:
    if path.startswith("file://"):
        path = unquote(path.removeprefix("file://"))
    return os.path.abspath(os.path.expanduser(path))


def _rounded(value: float, digits: int) -> float:
    return float(f"{value:.{digits}g}")
