"""`geo-diloco init`: writes a commented run manifest to start from."""

from __future__ import annotations

import json
import math
import re
import sys
import tempfile
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal

import typer

from geo_diloco.cli import options
from geo_diloco.cli.data_text import LEGEND, example_text, source_lines
from geo_diloco.cli.init_advice import InitCommand, advised
from geo_diloco.cli.init_data import data_keys
from geo_diloco.cli.monitor.notices import keep_talking
from geo_diloco.cli.options import check_number, given_with, option_flag, say
from geo_diloco.cli.runs import locate
from geo_diloco.errors import ConfigError
from geo_diloco.system import quote, rename

if TYPE_CHECKING:
    from geo_diloco.manifest import RunManifest
    from geo_diloco.numerics.fragments import Layout
    from geo_diloco.training.data.sources.advice import DataAdvice
    from geo_diloco.training.planning.recipe import Recipe

_LEARNERS_MAX = 10_000

DataFlag = Annotated[
    list[str] | None,
    typer.Option(help="File, folder, glob or URL of chats or text, or `example`. Repeat it to mix sources."),
]
DeviceFlag = Annotated[
    Literal["cpu", "cuda"] | None,
    typer.Option(help="Learners' device, which sets the tokens per step. Any GPU is cuda. [default: ask]"),
]
TokenDtypeFlag = Annotated[
    Literal["uint16", "uint32"] | None, typer.Option(help="Element type of token files without a header.")
]
UplinkFlag = Annotated[
    str | None, typer.Option(help="A typical learner's upload rate, such as 5mbit. Chooses codec and interval.")
]
StepSecondsFlag = Annotated[
    float | None, typer.Option(help="Time of one inner step, for the flags above. [default: guessed from the model]")
]
LearnersFlag = Annotated[
    int | None, typer.Option(help="Expected number of learners. Chooses codec, interval, token budget and servers.")
]
SyncerLinkFlag = Annotated[
    str | None, typer.Option(metavar="RATE", help="Rate of the founder's and each standby's link, such as 1gbit.")
]
WeightFlag = Annotated[list[float] | None, typer.Option(help="Weight of each --data, in order. [default: by size]")]
TrainOnFlag = Annotated[Literal["assistant", "all"] | None, typer.Option(help="Loss mask. [default: assistant]")]
FromRunFlag = Annotated[
    str | None, typer.Option("--from", metavar="RUN", help="Begin with another run's model, in place of --model.")
]
FactoryFlag = Annotated[
    str | None, typer.Option(metavar="MODULE:FUNCTION", help="A function that builds your own model.")
]
KeepRowsFlag = Annotated[
    list[str] | None,
    typer.Option(metavar="CONDITION", help="Train only on rows that meet this, such as label=true or 'score>=4'."),
]
IgnoreFieldFlag = Annotated[
    list[str] | None, typer.Option(metavar="NAME", help="Read the rows as if they lacked this field. Repeatable.")
]
PromptFlag = Annotated[
    str | None, typer.Option(metavar="TEMPLATE", help=r"The user's turn, such as '{context}\n\n{question}'.")
]
AnswerFlag = Annotated[
    str | None, typer.Option(metavar="TEMPLATE", help="The answer to train on, such as '{answers.0.text}'.")
]
SystemFlag = Annotated[str | None, typer.Option("--system", metavar="TEMPLATE", help="The system turn.")]
TextFlag = Annotated[
    str | None, typer.Option(metavar="TEMPLATE", help="Plain text, in place of --prompt and --answer.")
]
EachFlag = Annotated[
    str | None, typer.Option(metavar="PATH", help="One example for each item of a list, such as data.paragraphs.qas.")
]
BestFlag = Annotated[
    str | None, typer.Option(metavar="PATH", help="Use a list's best item by this rating: answers.score or min:a.rank.")
]
AnswerIfFlag = Annotated[
    str | None, typer.Option(metavar="CONDITION", help="Read --each as a chat log with these answers, e.g. author=Ada.")
]
TestDataFlag = Annotated[
    str | None, typer.Option(metavar="FILE", help="Rows to measure the model on. [default: 5% of --data]")
]
PrivateFlag = Annotated[bool, typer.Option("--private", help="Only peers with an invite can read or train the run.")]
OwnDataFlag = Annotated[
    bool, typer.Option("--own-data", help="Each learner trains on its own files. --data is then only a sample.")
]
ScriptFlag = Annotated[
    bool, typer.Option("--script", help="Your Trainer, TRL or Lightning script brings the data and the objective.")
]
MaximizeFlag = Annotated[str | None, typer.Option(metavar="NAME", help="Logged metric that should rise, e.g. reward.")]
MinimizeFlag = Annotated[str | None, typer.Option(metavar="NAME", help="Logged metric that should fall.")]
LabelsFlag = Annotated[str | None, typer.Option(metavar="A,B", help="Make --model a classifier with these classes.")]


@dataclass(frozen=True, kw_only=True)
class _FleetFlags:
    """What the user said about the learners and the links. Rates are in Mbit/s."""

    learners: int | None
    link_mbit: float | None
    uplink_mbit: float | None
    step_seconds: float | None

    @property
    def is_given(self) -> bool:
        return bool(self.learners or self.link_mbit or self.uplink_mbit)


def init(
    path: Annotated[Path, typer.Argument(help="File to write.")] = Path("run.toml"),
    force: Annotated[bool, typer.Option("--force", help="Overwrite the file if it exists.")] = False,
    model: Annotated[str | None, typer.Option(help="Hub name or folder of a language model or LoRA adapter.")] = None,
    data: DataFlag = None,
    from_scratch: Annotated[bool, typer.Option("--from-scratch", help="Start --model from random weights.")] = False,
    revision: Annotated[str | None, typer.Option(help="Branch, tag or commit of a hub model. [default: main]")] = None,
    device: DeviceFlag = None,
    text_field: Annotated[str | None, typer.Option(help="Column or key of --data that holds the text.")] = None,
    encoding: Annotated[str | None, typer.Option(help="Encoding of --data, if it is not Unicode.")] = None,
    token_dtype: TokenDtypeFlag = None,
    lora: Annotated[bool, typer.Option("--lora", help="Freeze --model and train LoRA adapters.")] = False,
    learners: LearnersFlag = None,
    syncer_link: SyncerLinkFlag = None,
    uplink: UplinkFlag = None,
    step_seconds: StepSecondsFlag = None,
    weight: WeightFlag = None,
    epochs: Annotated[float | None, typer.Option(help="Exact passes over the data, by all learners together.")] = None,
    learning_rate: Annotated[float | None, typer.Option(help="Peak learning rate. [default: from the model]")] = None,
    sequence_length: Annotated[int | None, typer.Option(help="Tokens per sequence. [default: from the data]")] = None,
    messages_field: Annotated[str | None, typer.Option(help="Column that holds a list of messages.")] = None,
    prompt_field: Annotated[str | None, typer.Option(help="Column that holds the prompt.")] = None,
    answer_field: Annotated[str | None, typer.Option(help="Column that holds the answer.")] = None,
    chat_template: Annotated[str | None, typer.Option(help="plain, chatml or a file. [default: the model's]")] = None,
    train_on: TrainOnFlag = None,
    from_run: FromRunFlag = None,
    factory: FactoryFlag = None,
    own_data: OwnDataFlag = False,
    keep_rows: KeepRowsFlag = None,
    ignore_field: IgnoreFieldFlag = None,
    private: PrivateFlag = False,
    script: ScriptFlag = False,
    maximize: MaximizeFlag = None,
    minimize: MinimizeFlag = None,
    labels: LabelsFlag = None,
    each: EachFlag = None,
    best: BestFlag = None,
    answer_if: AnswerIfFlag = None,
    system: SystemFlag = None,
    prompt: PromptFlag = None,
    answer: AnswerFlag = None,
    text: TextFlag = None,
    test_data: TestDataFlag = None,
) -> None:
    """Write a run manifest: the model, data and settings of a run.

    With --model, --data, --learners or a link's rate, choose settings to suit them and print what each role needs.
    Otherwise write a commented template that trains 0.2 million parameters on Python's source code for ten minutes.
    """
    command = InitCommand(init, locals())
    _check_path(path, force=force)
    if sum(map(bool, (model, from_run, factory))) > 1:
        raise ConfigError("--model, --from and --factory each name the model; give one of them")
    goal = _script_keys(script, maximize, minimize, labels)
    _refuse_with_script(command)
    private = private or bool(from_run and _is_private_run(from_run))
    model = str(_model_of_run(from_run, path)) if from_run else model
    model_keys = _model_keys(model, revision, labels, from_scratch=from_scratch, lora=lora)
    data_keys(command.options)  # refuses flags that do not go together
    wishes = _checked_overrides(epochs=epochs, learning_rate=learning_rate, sequence_length=sequence_length)
    fleet = _fleet_flags(learners, syncer_link, uplink, step_seconds)
    if script:
        written, summary = _script_manifest({"factory": factory} if factory else model_keys, goal | wishes)
    elif factory:
        written, summary = _factory_manifest(factory, wishes, others=bool(data or own_data or fleet.is_given or device))
    else:
        wishes |= {key: True for key, value in (("has_weights", weight), ("own_data", own_data)) if value}
        written, summary = _corpus_manifest(model_keys, command, wishes, device, fleet, private=private)
    _write_manifest(path, _with_distinct_name(written), private=private)
    options.answer(summary + _next_steps(path, script=script))


def _next_steps(path: Path, *, script: bool) -> str:
    advice = "start the run" if script else "edit it if you like, then start the run"
    return (
        f"wrote {path}; {advice} for learners on this machine:\n"
        f"  geo-diloco start {quote(str(path))}\n"
        "For other machines, add --relay ADDRESS, or --host 0.0.0.0 --announce HOST if they can reach this one."
    )


def _script_keys(script: bool, maximize: str | None, minimize: str | None, labels: str | None) -> dict[str, object]:
    given_with("--script", script=script or None, maximize=maximize, minimize=minimize, labels=labels)
    if maximize is not None and minimize is not None:
        raise ConfigError("--maximize and --minimize each name the run's metric; give one of them")
    if "" in (maximize, minimize):
        raise ConfigError("the metric's name is empty; give one that the script logs, such as reward")
    return {"maximize": maximize or "", "minimize": minimize or ""}


def _refuse_with_script(command: InitCommand) -> None:
    if not command.options["script"]:
        return
    training = ("data", "own_data", "from_scratch", "learning_rate", "device", "sequence_length")
    for key in (*training, "learners", "syncer_link", "uplink", "step_seconds"):
        if command.options[key]:
            raise ConfigError(
                f"{option_flag(key)} does not apply with --script, which leaves training to you; leave it out"
            )


def _model_keys(
    model: str | None, revision: str | None, labels: str | None, *, from_scratch: bool, lora: bool
) -> dict[str, object]:
    return given_with(
        "--model",
        pretrained=model,
        from_scratch=from_scratch or None,
        revision=revision,
        lora={} if lora else None,
        labels=None if labels is None else [label.strip() for label in labels.split(",")],
    )


def _script_manifest(model: dict[str, object], script: dict[str, object]) -> tuple[str, str]:
    from geo_diloco.cli.init_script import script_manifest

    with keep_talking("reading the model"):
        return script_manifest(model, script)


def _corpus_manifest(
    model: dict[str, object],
    command: InitCommand,
    wishes: dict[str, Any],
    device: str | None,
    fleet: _FleetFlags,
    *,
    private: bool,
) -> tuple[str, str]:
    """Return a fitted manifest and its summary, or the template if there is nothing to fit it to."""
    from geo_diloco.config import manifest_template

    if not (model or command.options["data"] or wishes or device or fleet.is_given):
        return manifest_template(), ""
    on_gpu = device == "cuda" if device else _ask_for_gpus()
    return _fitted_manifest(model, command, wishes | {"learners": fleet.learners or 1}, on_gpu, fleet, private=private)


def _with_distinct_name(text: str) -> str:
    from geo_diloco.tools.admin.runs import distinct_name

    def numbered(line: re.Match[str]) -> str:
        return f'name = "{distinct_name(line[1])}"'

    return re.sub(r'(?m)^name = "([^"\\]*)"$', numbered, text, count=1)


def _write_manifest(path: Path, text: str, *, private: bool) -> None:
    from geo_diloco.runtime.storage.disk import atomic_write

    if private:
        from geo_diloco.training.planning.manifest_text import with_private_admission

        text = with_private_admission(text)
    try:
        atomic_write(path, text.encode())
    except OSError as exc:
        raise ConfigError(f"{path}: {exc.strerror or exc}; choose a file that you can write") from exc


def _check_path(path: Path, *, force: bool) -> None:
    if path.is_dir():
        raise ConfigError(f"{path}: is a folder; name a file in it, such as {path / 'run.toml'}")
    if path.exists() and not force:
        raise ConfigError(f"{path}: already exists; choose another name, or replace it with --force")
    if path.exists() and not path.is_file():
        raise ConfigError(f"{path}: is not a regular file; choose another name")


def _checked_overrides(**values: float | None) -> dict[str, Any]:
    limits = {"epochs": (1e-6, 10_000), "learning_rate": (1e-9, 10), "sequence_length": (2, 1 << 20)}
    given = {key: value for key, value in values.items() if value is not None}
    for key, value in given.items():
        if not limits[key][0] <= value <= limits[key][1]:
            raise ConfigError(
                f"{option_flag(key)} {value:g}: give a number from {limits[key][0]:g} to {limits[key][1]:,}"
            )
    return given


def _fleet_flags(learners: int | None, link: str | None, uplink: str | None, step_seconds: float | None) -> _FleetFlags:
    if learners is not None:
        check_number("--learners", learners, 1, _LEARNERS_MAX)
    link_mbit, uplink_mbit = _mbit("--syncer-link", link), _mbit("--uplink", uplink)
    fleet = _FleetFlags(learners=learners, link_mbit=link_mbit, uplink_mbit=uplink_mbit, step_seconds=step_seconds)
    if step_seconds is not None and not fleet.is_given:
        raise ConfigError(
            "--step-seconds has no meaning without --uplink, --learners or --syncer-link; add one of them"
        )
    if step_seconds is not None and not 0.001 <= step_seconds <= 3600:
        raise ConfigError(f"--step-seconds {step_seconds:g}: give a number from 0.001 to 3600")
    return fleet


def _mbit(flag: str, rate: str | None) -> float | None:
    from geo_diloco.config.quantities import bytes_per_s

    try:
        return None if rate is None else 8 * bytes_per_s(rate) / 1e6
    except ValueError as error:
        raise ConfigError(f"{flag}: {error}") from error


def _fitted_manifest(
    model: dict[str, object],
    command: InitCommand,
    wishes: dict[str, Any],
    on_gpu: bool,
    fleet: _FleetFlags,
    *,
    private: bool,
) -> tuple[str, str]:
    """Choose settings that suit the model and data, and return the manifest's text and a summary for the user."""
    from geo_diloco.cli.fleet_text import assumed_links, evaluation_lines, time_lines, traffic_lines

    recipe, text, links = _choose_recipe(model, command, wishes, on_gpu, fleet)
    seconds = fleet.step_seconds
    assumed = assumed_links(fleet.link_mbit, fleet.uplink_mbit)
    lines = [
        *_summary_lines(recipe, private=private),
        *evaluation_lines(recipe),
        *time_lines(recipe, seconds, assumed),
        *traffic_lines(recipe, seconds, assumed),
    ]
    return text, "\n".join(lines) + f"\n\n{links}"


def private_planner(command: InitCommand) -> Callable[[bool], tuple[Recipe, RunManifest]]:
    """Check the flags of a run with a model and a corpus. Raises ConfigError.

    The result takes whether the learners have GPUs, and returns the recipe and the manifest of a private run.
    """
    given = command.options
    model = _model_keys(given["model"], given["revision"], None, from_scratch=given["from_scratch"], lora=given["lora"])
    data_keys(given)
    wishes = _checked_overrides(**{key: given[key] for key in ("epochs", "learning_rate", "sequence_length")})
    fleet = _fleet_flags(given["learners"], given["syncer_link"], given["uplink"], given["step_seconds"])
    wishes |= {"learners": fleet.learners or 1, "has_weights": bool(given["weight"])}

    def plan(on_gpu: bool) -> tuple[Recipe, RunManifest]:
        from geo_diloco.config import manifest_from_toml

        recipe, text, _ = _choose_recipe(model, command, wishes, on_gpu, fleet)
        manifest = manifest_from_toml(_with_distinct_name(text), source="finetune")
        return recipe, replace(manifest, admission="token")

    return plan


def _choose_recipe(
    model: dict[str, object], command: InitCommand, wishes: dict[str, Any], on_gpu: bool, fleet: _FleetFlags
) -> tuple[Recipe, str, str]:
    """Return the recipe, its manifest's text, and a description of how it fits the fleet."""
    from geo_diloco.config import changed_manifest, manifest_from_toml
    from geo_diloco.manifest import RunManifest
    from geo_diloco.training.planning.presets import demo_model_config
    from geo_diloco.training.planning.recipe import RecipeOptions, make_recipe, to_toml

    def plan(chosen: Mapping[str, Any], note: Callable[[str], None], advice: DataAdvice) -> Recipe:
        changes = {"model": model or {"config": demo_model_config()}, "data": data_keys(chosen)}
        asked = changed_manifest(RunManifest(), changes, source="init")
        fixed = RecipeOptions(**wishes | {"sequence_length": chosen["sequence_length"]})
        with keep_talking("reading the model and the data"):
            return make_recipe(asked.model, asked.data, on_gpu=on_gpu, note=note, wishes=fixed, advice=advice)

    recipe = advised(command, plan, can_ask=_has_terminal())
    recipe, links = _fit_fleet(recipe, fleet) if fleet.is_given else (recipe, "")
    text = to_toml(recipe)
    manifest_from_toml(text, source="init")
    return recipe, text, links


def _fit_fleet(recipe: Recipe, fleet: _FleetFlags) -> tuple[Recipe, str]:
    """Fit the codecs and the interval to the learners' uplinks and then to the servers, and describe the result."""
    from geo_diloco.cli.fleet_text import capacity_lines, fleet_lines
    from geo_diloco.training.models.builder import run_layout
    from geo_diloco.training.planning.capacity import ServerPlan, fit_servers
    from geo_diloco.training.planning.recipe import fit_uplink

    seconds = fleet.step_seconds or recipe.guess_step_seconds()
    if fleet.uplink_mbit:
        recipe = fit_uplink(recipe, fleet.uplink_mbit, seconds)
    layout, lines = run_layout(recipe.manifest), []
    start = ServerPlan(recipe=recipe, layout=layout, step_seconds=seconds, link_mbit=fleet.link_mbit or math.inf)
    if fleet.learners and start.is_brief:
        lines = ["servers: the founder alone is enough for a run this short."]
    elif fleet.learners:
        plan = fit_servers(start)
        recipe, lines = plan.recipe, fleet_lines(plan, start)
    elif fleet.link_mbit:
        lines = capacity_lines(start)
    return recipe, "\n".join([_link_summary(recipe, fleet, seconds), *lines]) + "\n\n"


def _is_private_run(run: str) -> bool:
    """Return whether an earlier run is private, and say so: a public run would hand its model to anyone."""
    from geo_diloco.node.folder.rundir import RunDir, read_manifest

    folder = RunDir(Path(locate(run, takes_invite=False, newest=True)))
    is_private = read_manifest(folder).admission == "token"
    if is_private:
        say("note: the earlier run is private, so this one is too", err=True)
    return is_private


def _model_of_run(run: str, manifest: Path) -> Path:
    """Export an earlier run's model to a folder beside the new manifest, and return that folder.

    A LoRA adapter is merged into the base weights.
    """
    from geo_diloco.node import export
    from geo_diloco.node.folder.rundir import RunDir, read_manifest

    folder = Path(locate(run, takes_invite=False, newest=True))
    earlier = read_manifest(RunDir(folder))
    if earlier.model.factory is not None:
        raise ConfigError(
            f"--from {run}: that run's model is built by a factory function, which --from does not support; export the "
            "model, and load its weights in a new factory"
        )
    to = manifest.with_name(f"{manifest.stem}-from-{earlier.run_id()[:8]}")
    merge = earlier.model.lora is not None
    with keep_talking("exporting the earlier run's model"):
        if not (to / "geo_diloco.json").is_file():
            return export(folder, to, merge=merge)
        # An earlier `init` left that export. It may be out of date, but another manifest may still name it.
        with tempfile.TemporaryDirectory(prefix=".export-", dir=to.parent) as scratch:
            fresh = export(folder, Path(scratch, "model"), merge=merge)
            if _exported_commit(fresh) != _exported_commit(to):
                to = to.with_name(f"{to.name}-{_exported_commit(fresh)}")
            if not to.exists():
                rename(fresh, to)
    return to


def _exported_commit(export: Path) -> object:
    return json.loads((export / "geo_diloco.json").read_bytes()).get("commit")


def _factory_manifest(factory: str, wishes: dict[str, Any], *, others: bool) -> tuple[str, str]:
    """`others` says that flags for the data, the device or the fleet were given."""
    if others or wishes.keys() - {"learning_rate"}:
        raise ConfigError(
            "--factory: your script has the data and device; of the other flags, only --learning-rate applies"
        )
    from geo_diloco.training.planning.manifest_text import script_manifest_text
    from geo_diloco.training.planning.recipe import factory_recipe

    with keep_talking("building the model"):
        manifest, parameters, measures = factory_recipe(factory, wishes.get("learning_rate"))
    hint = (
        "" if measures else "give the model a method heldout_metrics() or heldout_loss(), and the run will report it\n"
    )
    hint += "if the model reads text, set data.tokenizer in the manifest, so that the export includes it\n"
    return script_manifest_text(manifest), f"model: {parameters:,} parameters, trained by your own script\n{hint}\n"


def _has_terminal() -> bool:
    return sys.stdin is not None and sys.stdin.isatty() and sys.stderr.isatty()


def _ask_for_gpus() -> bool:
    """Ask whether the learners have GPUs. Without a terminal, assume that they are like this machine."""
    if _has_terminal():
        return typer.confirm("Will the learners train on GPUs?", default=True, err=True)
    from geo_diloco.node.machine.hardware import pick_device

    if not (has_gpu := pick_device("auto").type not in ("cpu", "mps")):
        say("note: steps are sized for CPUs; if the learners have GPUs, repeat with --force --device cuda", err=True)
    return has_gpu


def _link_summary(recipe: Recipe, fleet: _FleetFlags, step_seconds: float) -> str:
    manifest, mbit = recipe.manifest, fleet.uplink_mbit
    up, down = (recipe.mbit(codec, step_seconds) for codec in (manifest.codec_up, manifest.codec_down))
    origin = "" if fleet.step_seconds else " (a guess; set --step-seconds)"
    text = (
        f"{'uplink' if mbit else 'traffic'}: {manifest.codec_up.name} codec, merged every "
        f"{manifest.sync.interval_steps} steps. With steps of {step_seconds:g} s{origin},\n"
        f"a learner needs {up:,.2f} Mbit/s up and {down:,.2f} down."
    )
    if mbit and up > mbit:
        text += (
            f"\nwarning: that exceeds {mbit:g} Mbit/s, so learners will lower their density or skip rounds.\n"
            "Raise data.batch_size, or train fewer parameters (--lora)."
        )
    return text


def _summary_lines(recipe: Recipe, *, private: bool) -> list[str]:
    from geo_diloco.training.planning.manifest_text import epochs_text
    from geo_diloco.tuning.quality import FACTOR_MAX

    manifest = recipe.manifest
    budget = f"the run stops after {manifest.stop.tokens:,} tokens"
    if recipe.is_fine_tune and not recipe.has_own_budget:
        budget += f" (a fleet trains up to {FACTOR_MAX:g} times as many)"
    epochs = epochs_text(manifest.stop.tokens / recipe.corpus_tokens)
    step = f"{manifest.data.batch_size} x {manifest.data.sequence_length} tokens"
    lines = [
        *([f"an example, {LEGEND}:", example_text(recipe.example, 400), ""] if recipe.example else ()),
        *(source_lines(manifest, recipe.sources) if recipe.sources else ()),
        _model_line(recipe),
        f"corpus: each learner's own; {budget}; edit that to suit"
        if manifest.data.own
        else f"corpus: about {_size(recipe.corpus_bytes)}; {budget}, {epochs}",
    ]
    if _is_served(manifest):
        others = "anyone with an invite" if private else "anyone who reaches the run (see --private)"
        lines.append(f"  with serve = true, {others} can download it; without, learners need --data-dir")
    devices = "GPUs" if recipe.on_gpu else "CPUs (--device cuda sizes it for GPUs)"
    return [*lines, f"step: {step}, for learners on {devices}", *_needs_lines(recipe)]


def _is_served(manifest: RunManifest) -> bool:
    return any(part.serve for part in manifest.data.parts())


def _model_line(recipe: Recipe) -> str:
    from geo_diloco.training.models.hub import is_public

    text = f"model: {recipe.parameters:,} parameters"
    if not recipe.manifest.model.lora:
        return f"{text}; each learner downloads up to {_size(4 * recipe.parameters)} to join"
    origin = "hub" if is_public(recipe.manifest.model) else "run"
    return f"{text} in LoRA adapters; each peer downloads the base ({_size(recipe.base_bytes)}) from the {origin}"


def _needs_lines(recipe: Recipe) -> list[str]:
    from geo_diloco.config import PeerConfig
    from geo_diloco.node.resources.estimates import estimate
    from geo_diloco.node.resources.fitting import cpu_micro_batch
    from geo_diloco.node.resources.training_memory import ModelMemory, Workload
    from geo_diloco.training.models.builder import run_layout

    manifest = recipe.manifest
    layout = run_layout(manifest)
    config = PeerConfig(micro_batch=cpu_micro_batch(manifest.data.sequence_length))
    founder = estimate(manifest, layout, "syncer", config)
    learner = estimate(manifest, layout, "learner", config)
    founder_disk = founder.disk_bytes + recipe.base_bytes + (recipe.corpus_bytes if _is_served(manifest) else 0)
    learner_memory = learner.memory_bytes - (learner.device_bytes if recipe.on_gpu else 0)
    needs = (
        f"needs: the founder {_size(founder.memory_bytes)} of memory and {_size(founder_disk)} of disk, a learner "
        f"{_size(learner_memory)} and {_size(learner.disk_bytes + recipe.base_bytes)}, plus the data cache"
    )
    if recipe.on_gpu:
        return [needs, f"  {_gpu_summary(manifest, layout)}"]
    memory = ModelMemory(manifest, layout)
    if not memory.has_large_base or manifest.script is not None:
        return [needs]
    streamed = Workload(rows=manifest.data.batch_size, micro_batch=1, checkpointing=True, streamed=True)
    least = learner.memory_bytes - learner.device_bytes + memory.training_bytes(streamed)
    return [needs, f"  a learner with less memory streams the base, and then needs {_size(least)}"]


def _gpu_summary(manifest: RunManifest, layout: Layout) -> str:
    from geo_diloco.node.resources.training_memory import ModelMemory, Workload

    memory, rows = ModelMemory(manifest, layout), manifest.data.batch_size
    whole = Workload(rows=rows, micro_batch=rows, is_half=True, on_cpu=False)
    least = replace(whole, micro_batch=1, checkpointing=True)
    most, needed = memory.training_bytes(whole), memory.training_bytes(least)
    text = f"on its GPU, a learner needs {_size(min(needed, most))}, and uses up to {_size(most)}"
    if manifest.model.lora:
        quantized = replace(least, quantized=True)
        text += f"; with the base in 4 bits, {_size(memory.training_bytes(quantized))} are enough"
        if memory.has_large_base and manifest.script is None:
            text += f", or {_size(memory.training_bytes(replace(quantized, streamed=True)))} if it is streamed"
    return text


def _size(count: float) -> str:
    unit, name = (1e9, "GB") if count >= 1e9 else (1e6, "MB") if count >= 1e6 else (1e3, "kB")
    return f"{count / unit:,.1f} {name}"
