"""`geo-diloco init --script`: the manifest and summary of a run whose script brings the data and the objective."""

from __future__ import annotations

from geo_diloco.cli.options import say
from geo_diloco.config import changed_manifest, manifest_from_toml
from geo_diloco.errors import ConfigError
from geo_diloco.manifest import ModelSpec, RunManifest, ScriptSpec
from geo_diloco.manifest.codecs import typical_bits


def script_manifest(model: dict[str, object], script: dict[str, object]) -> tuple[str, str]:
    """Return the manifest's text and a summary, given the keys of [model] and [script]. Loads no weights."""
    if not model:
        raise ConfigError("--script needs a model; add --model, --from or --factory")
    changes = {"model": model, "data": {"own": "script"}, "script": script}
    asked = changed_manifest(RunManifest(), changes, source="init")

    from geo_diloco.training.planning.manifest_text import script_run_text
    from geo_diloco.training.planning.recipe import script_recipe

    manifest, parameters = script_recipe(asked, lambda text: say(f"note: {text}", err=True))
    text = script_run_text(manifest)
    manifest_from_toml(text, source="init")
    megabytes = parameters * typical_bits(manifest.codec_up.name, manifest.codec_up.density) / 8e6
    lines = [
        *_model_lines(manifest.model, parameters),
        "your script sets the data, the objective, the batch size and the optimizer",
        *_goal_lines(manifest.script or ScriptSpec()),
        f"traffic: about {max(megabytes, 0.1):,.1f} MB each way per learner, at first every "
        f"{manifest.sync.interval_steps} steps",
        "\nAdd these lines to the script, before it trains (see docs/guides/post-training.md):",
        "  import geo_diloco",
        "  geo_diloco.join().attach_trainer(trainer)",
    ]
    return text, "\n".join(lines) + "\n\n"


def _model_lines(spec: ModelSpec, parameters: int) -> list[str]:
    from geo_diloco.training.models.builder import build_skeleton
    from geo_diloco.training.models.lora import lora_config_text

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
