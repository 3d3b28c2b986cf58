"""Describe a planned run, for `init` and `finetune`."""

from __future__ import annotations

from dataclasses import replace

from geo_diloco.cli import fleet_text
from geo_diloco.cli.data_text import LEGEND, example_text, source_lines
from geo_diloco.common.observability import size_text
from geo_diloco.config import PeerConfig
from geo_diloco.manifest import ModelSpec, RunManifest, ScriptSpec
from geo_diloco.manifest.codecs import typical_bits
from geo_diloco.models.builder import build_skeleton, run_layout
from geo_diloco.models.hub import is_public
from geo_diloco.models.lora import lora_config_text
from geo_diloco.models.pretrained import context_length
from geo_diloco.node.resources.estimates import can_spare_disk, disk_bytes, estimate
from geo_diloco.node.resources.fitting import can_keep_masters_on_host, cpu_micro_batch
from geo_diloco.node.resources.training_memory import ModelMemory, Workload
from geo_diloco.numerics.fragments import Layout
from geo_diloco.planning.plan import RunPlan
from geo_diloco.planning.recipes.manifest_text import epochs_text
from geo_diloco.planning.recipes.recipe import Recipe
from geo_diloco.planning.request import RunRequest
from geo_diloco.planning.rules.quality import FACTOR_MAX

EPOCHS_MANY = 10
SMALL_STATE_BYTES = 2 * 10**9
"""A model whose weights and optimizer state are smaller fits any machine with a GPU."""


def init_lines(request: RunRequest, plan: RunPlan) -> list[str]:
    """Say what was chosen, and what each role needs."""
    if request.script:
        return _script_lines(plan.manifest, plan.parameters)
    if plan.servers is None:
        return _factory_lines(plan)
    recipe = plan.servers.recipe
    return [
        *_data_lines(recipe, example_characters=400),
        *_summary_lines(recipe, counts_tokens=request.tokens is not None),
        *fleet_text.evaluation_lines(recipe),
        *fleet_text.estimate_lines(request, plan.servers),
    ]


def finetune_lines(recipe: Recipe, *, has_group: bool) -> list[str]:
    manifest = recipe.manifest
    trained = "LoRA adapters with" if manifest.model.lora else "all"
    lines = [
        *_data_lines(recipe, example_characters=200),
        f"plan: train {trained} {recipe.parameters:,} parameters for {_epochs_text(recipe)}, at a rate of "
        f"{manifest.inner.learning_rate:g}, on {'GPUs' if recipe.on_gpu else 'CPUs'}",
    ]
    if has_group and not recipe.has_own_budget:
        lines.append(f"  to reach the same quality, a group trains up to {FACTOR_MAX:g} times as many, at a lower rate")
    return lines


def _data_lines(recipe: Recipe, *, example_characters: int) -> list[str]:
    lines = [f"an example, {LEGEND}:", example_text(recipe.example, example_characters), ""] if recipe.example else []
    return [*lines, *(source_lines(recipe.manifest, recipe.sources) if recipe.sources else ())]


def _epochs_text(recipe: Recipe) -> str:
    return epochs_text(recipe.manifest.stop.tokens / recipe.corpus_tokens)


def _summary_lines(recipe: Recipe, *, counts_tokens: bool) -> list[str]:
    manifest = recipe.manifest
    budget = f"the run stops after {manifest.stop.tokens:,} tokens"
    if recipe.is_endless:
        budget = f"the run lasts until `finish --cooldown`, and these estimates are for {manifest.stop.tokens:,} tokens"
    elif not recipe.has_own_budget:
        budget += f" (a fleet trains up to {FACTOR_MAX:g} times as many)"
    step = f"{manifest.data.batch_size} x {manifest.data.sequence_length} tokens"
    lines = [
        _model_line(recipe),
        f"corpus: each learner's own; {budget}; edit that to suit"
        if manifest.data.own
        else f"corpus: about {size_text(recipe.corpus_bytes)}; {budget}, {_epochs_text(recipe)}",
    ]
    if counts_tokens and not manifest.data.own and manifest.stop.tokens > EPOCHS_MANY * recipe.corpus_tokens:
        lines.append("warning: over so many epochs, a model mostly memorises its corpus. Add data, or lower --tokens.")
    if _is_served(manifest):
        lines.append("  with serve = true, whoever may join can download it; without, learners need --data-dir")
    devices = "GPUs" if recipe.on_gpu else "CPUs (--device cuda sizes it for GPUs)"
    where = f"on each of a learner's {recipe.gpus} GPU(s)" if recipe.gpus else f"for learners on {devices}"
    return [*lines, f"step: {step}, {where}", *_context_lines(recipe), *_needs_lines(recipe)]


def _context_lines(recipe: Recipe) -> list[str]:
    length = recipe.manifest.data.sequence_length
    allowed = context_length(recipe.manifest.model) or 0
    if recipe.is_fine_tune or not recipe.on_gpu:
        return []
    remedy = f"; --sequence-length raises that, up to {allowed:,}" if length < allowed else ""
    return [f"  the model learns a context of {length:,} tokens{remedy}"]


def _is_served(manifest: RunManifest) -> bool:
    return any(part.serve for part in manifest.data.parts())


def _model_line(recipe: Recipe) -> str:
    text = f"model: {recipe.parameters:,} parameters"
    if not recipe.manifest.model.lora:
        return f"{text}; each learner downloads up to {size_text(4 * recipe.parameters)} to join"
    origin = "hub" if is_public(recipe.manifest.model) else "run"
    return f"{text} in LoRA adapters; each peer downloads the base ({size_text(recipe.base_bytes)}) from the {origin}"


def _needs_lines(recipe: Recipe) -> list[str]:
    manifest = recipe.manifest
    layout = run_layout(manifest)
    config = PeerConfig(micro_batch=cpu_micro_batch(manifest.data.sequence_length))
    founder = estimate(manifest, layout, "syncer", config)
    learner = estimate(manifest, layout, "learner", config)
    in_place = sum(each.files.train_bytes for each in recipe.sources if each.files.is_token_shards)
    founder_disk = (
        founder.disk_bytes + recipe.base_bytes + (recipe.corpus_bytes - in_place if _is_served(manifest) else 0)
    )
    learner_memory = learner.memory_bytes - (learner.device_bytes if recipe.on_gpu else 0)
    learner_disk = learner.disk_bytes + recipe.base_bytes
    needs = (
        f"needs: the founder {size_text(founder.memory_bytes)} of memory and {size_text(founder_disk)} of disk, a "
        f"learner {size_text(learner_memory)} and {size_text(learner_disk)}, plus the data cache"
    )
    if recipe.on_gpu:
        lines = [needs, f"  {_gpu_summary(manifest, layout, recipe.gpus or 1)}"]
        return lines if (recipe.gpus or 1) > 1 else lines + _small_machine_lines(manifest, layout, learner_memory)
    memory = ModelMemory(manifest, layout)
    if not memory.has_large_base or manifest.script is not None:
        return [needs]
    streamed = Workload(rows=manifest.data.batch_size, micro_batch=1, checkpointing=True, streamed=True)
    least = learner.memory_bytes - learner.device_bytes + memory.training_bytes(streamed)
    return [needs, f"  a learner with less memory streams the base, and then needs {size_text(least)}"]


def _small_machine_lines(manifest: RunManifest, layout: Layout, learner_memory: int) -> list[str]:
    """Say how far `join` can go down, unless any machine with a GPU has room for the model."""
    memory = ModelMemory(manifest, layout)
    if not can_keep_masters_on_host(manifest) or memory.trained_state_bytes < SMALL_STATE_BYTES:
        return []
    least = Workload(rows=1, micro_batch=1, is_half=True, checkpointing=True, on_cpu=False, host_masters=True)
    card = size_text(memory.training_bytes(least))
    main = size_text(learner_memory + memory.host_masters_bytes())
    lines = [f"  a slower one with its master weights in main memory needs {card} on its GPU and {main} of memory"]
    if can_spare_disk(manifest):
        disk = size_text(disk_bytes(manifest, layout, "learner", PeerConfig(), checkpoints=1))
        lines.append(f"  one that keeps a single checkpoint needs {disk} of disk")
    return lines


def _gpu_summary(manifest: RunManifest, layout: Layout, ranks: int) -> str:
    memory, rows = ModelMemory(manifest, layout), manifest.data.batch_size
    whole = Workload(rows=rows, micro_batch=rows, is_half=True, on_cpu=False, ranks=ranks, is_sharded=ranks > 1)
    least = replace(whole, micro_batch=1, checkpointing=True)
    most, needed = memory.training_bytes(whole), memory.training_bytes(least)
    if ranks > 1:
        return f"with `--parallel fsdp`, each of its GPUs needs {size_text(min(needed, most))}"
    text = f"on its GPU, a learner needs {size_text(min(needed, most))}, and uses up to {size_text(most)}"
    if manifest.model.lora:
        quantized = replace(least, quantized=True)
        text += f"; with the base in 4 bits, {size_text(memory.training_bytes(quantized))} are enough"
        if memory.has_large_base and manifest.script is None:
            text += f", or {size_text(memory.training_bytes(replace(quantized, streamed=True)))} if it is streamed"
    return text


def _factory_lines(plan: RunPlan) -> list[str]:
    lines = [f"model: {plan.parameters:,} parameters, trained by your own script"]
    if not plan.measures_itself:
        lines.append("the run has no held-out loss, unless you give the model a method heldout_metrics()")
    return [*lines, "if the model reads text, set data.tokenizer in the manifest, so that the export includes it"]


def _script_lines(manifest: RunManifest, parameters: int) -> list[str]:
    megabytes = parameters * typical_bits(manifest.codec_up.name, manifest.codec_up.density) / 8e6
    return [
        *_script_model_lines(manifest.model, parameters),
        "your script sets the data, the objective, the batch size and the optimizer",
        *_goal_lines(manifest.script or ScriptSpec()),
        f"traffic: about {max(megabytes, 0.1):,.1f} MB each way per learner, at first every "
        f"{manifest.sync.interval_steps} steps",
        "\nAdd these lines to the script, before it trains (see docs/guides/post-training.md):",
        "  import geo_diloco",
        "  geo_diloco.join().attach_trainer(trainer)",
    ]


def _script_model_lines(spec: ModelSpec, parameters: int) -> list[str]:
    lines = [f"model: {spec.architecture or spec.factory}, {parameters:,} trained parameters"]
    if spec.labels:
        lines.append(f"labels, numbered from 0: {', '.join(spec.labels)}")
    elif (spec.architecture or "").endswith(("ForMaskedLM", "ForPreTraining")):
        lines.append("to train it as a classifier, repeat with --force --labels NAME,NAME")
    if spec.lora is not None:
        lines.append(f"adapters: use peer.build_model(), or {lora_config_text(spec.lora, build_skeleton(spec))}")
    return lines


def _goal_lines(script: ScriptSpec) -> list[str]:
    metric = "none; with --maximize NAME or --minimize NAME, a metric that the script logs judges the run"
    if name := script.maximize or script.minimize:
        metric = f"{name}, as the learners report it; {'higher' if script.maximize else 'lower'} is better"
    length = "as many samples as the script would train alone"
    if script.epochs:
        length = f"{script.epochs:g} epoch{'s' * (script.epochs != 1)} of the script's data set"
    return [f"metric: {metric}", f"length: {length}, shared by all learners"]
