"""`geo-diloco init`: writes a commented run manifest to start from."""

from __future__ import annotations

import shlex
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Literal

import typer

from geo_diloco.cli.options import answer, say
from geo_diloco.errors import ConfigError, DataError

if TYPE_CHECKING:
    from geo_diloco.training.recipe import Recipe

_FORMAT_KEYS = ("text_field", "encoding", "token_dtype")


def init(
    path: Annotated[Path, typer.Argument(help="File to write.")] = Path("run.toml"),
    force: Annotated[bool, typer.Option("--force", help="Overwrite the file if it exists.")] = False,
    model: Annotated[str | None, typer.Option(help="Hub name or save_pretrained folder of a language model.")] = None,
    data: Annotated[
        str | None, typer.Option(help="File, folder, glob or URL of the corpus. A local one is served to learners.")
    ] = None,
    from_scratch: Annotated[bool, typer.Option("--from-scratch", help="Start --model from random weights.")] = False,
    revision: Annotated[str | None, typer.Option(help="Branch, tag or commit of a hub model. [default: main]")] = None,
    device: Annotated[
        Literal["cpu", "cuda"] | None,
        typer.Option(help="Learners' device, which sets the tokens per step. [default: cuda if available here]"),
    ] = None,
    text_field: Annotated[str | None, typer.Option(help="Column or key of --data that holds the text.")] = None,
    encoding: Annotated[str | None, typer.Option(help="Encoding of --data, if it is not Unicode.")] = None,
    token_dtype: Annotated[
        Literal["uint16", "uint32"] | None, typer.Option(help="Element type of token files without a header.")
    ] = None,
    lora: Annotated[bool, typer.Option("--lora", help="Freeze --model and train LoRA adapters.")] = False,
    uplink: Annotated[
        str | None, typer.Option(help="A typical learner's upload rate, such as 5mbit. Chooses codec and interval.")
    ] = None,
    step_seconds: Annotated[
        float | None, typer.Option(help="Time of one inner step, for --uplink. [default: guessed from the model]")
    ] = None,
) -> None:
    """Write a run manifest: the model, data and settings of a run.

    With --model, --data or --uplink, choose settings to suit them and print the resources each role needs. Otherwise
    write a commented template that trains 0.2 million parameters on Python's source code for ten minutes.
    """
    from geo_diloco.config import manifest_template
    from geo_diloco.runtime.storage.disk import atomic_write

    if path.is_dir():
        raise ConfigError(f"{path}: is a folder; name a file in it, such as {path / 'run.toml'}")
    if path.exists() and not force:
        raise ConfigError(f"{path}: already exists; choose another name, or replace it with --force")
    if path.exists() and not path.is_file():
        raise ConfigError(f"{path}: is not a regular file; choose another name")
    model_keys = _given(
        "--model", pretrained=model, from_scratch=from_scratch or None, revision=revision, lora={} if lora else None
    )
    data_keys = _given("--data", source=data, text_field=text_field, encoding=encoding, token_dtype=token_dtype)
    text, summary = manifest_template(), ""
    mbit = _uplink_mbit(uplink, step_seconds)
    if model_keys or data_keys or device or mbit:
        text, summary = _fitted_manifest(model_keys, data_keys, device, mbit, step_seconds)
    try:
        atomic_write(path, text.encode())
    except OSError as exc:
        raise ConfigError(f"{path}: {exc.strerror or exc}; choose a file that you can write") from exc
    answer(f"{summary}wrote {path}; edit it, then start the run: geo-diloco start {shlex.quote(str(path))}")


def _given(flag: str, **values: object) -> dict[str, object]:
    """Return the values that were given. The first is `flag`'s, which the others need."""
    given = {key: value for key, value in values.items() if value is not None}
    if given and next(iter(values)) not in given:
        raise ConfigError(f"{_flag(next(iter(given)))} has no meaning without {flag}; add {flag}")
    return given


def _uplink_mbit(uplink: str | None, step_seconds: float | None) -> float | None:
    from geo_diloco.config.quantities import bytes_per_s

    _given("--uplink", uplink=uplink, step_seconds=step_seconds)
    if step_seconds is not None and not 0.001 <= step_seconds <= 3600:
        raise ConfigError(f"--step-seconds {step_seconds:g}: give a number from 0.001 to 3600")
    try:
        return None if uplink is None else 8 * bytes_per_s(uplink) / 1e6
    except ValueError as error:
        raise ConfigError(f"--uplink: {error}") from error


def _flag(key: str) -> str:
    return "--" + key.replace("_", "-")


def _fitted_manifest(
    model: dict[str, object],
    data: dict[str, object],
    device: str | None,
    mbit: float | None,
    step_seconds: float | None,
) -> tuple[str, str]:
    """Return the manifest's text and its summary."""
    from geo_diloco.config import changed_manifest, manifest_from_toml
    from geo_diloco.manifest import RunManifest
    from geo_diloco.node.host.hardware import pick_device
    from geo_diloco.training.presets import demo_model_config
    from geo_diloco.training.recipe import fit_uplink, make_recipe, to_toml

    changes = {"model": model or {"config": demo_model_config()}, "data": data}
    asked = changed_manifest(RunManifest(), changes, source="init")
    on_gpu = (device or pick_device("auto").type) == "cuda"
    try:
        recipe = make_recipe(asked.model, asked.data, on_gpu=on_gpu, note=lambda text: say(f"note: {text}", err=True))
    except DataError as error:
        hints = "".join(f" ({_flag(key)} sets data.{key})" for key in _FORMAT_KEYS if key in str(error))
        raise DataError(f"{error}{hints}") from error
    link = ""
    if mbit:
        seconds = step_seconds or recipe.guess_step_seconds()
        recipe = fit_uplink(recipe, mbit, seconds)
        link = _link_summary(recipe, mbit, seconds, is_guess=not step_seconds)
    text = to_toml(recipe)
    manifest_from_toml(text, source="init")
    return text, _summary(recipe) + link


def _link_summary(recipe: Recipe, mbit: float, step_seconds: float, *, is_guess: bool) -> str:
    manifest = recipe.manifest
    up, down = (recipe.mbit(codec, step_seconds) for codec in (manifest.codec_up, manifest.codec_down))
    origin = " (a guess; set --step-seconds)" if is_guess else ""
    text = (
        f"uplink: {manifest.codec_up.name} codec, merged every {manifest.sync.interval_steps} steps. With steps of "
        f"{step_seconds:g} s{origin},\na learner needs {up:,.2f} Mbit/s up and {down:,.2f} down.\n"
    )
    if up > mbit:
        text += (
            f"warning: that exceeds {mbit:g} Mbit/s, so learners will lower their density or skip rounds.\n"
            "Raise data.batch_size, or train fewer parameters (--lora).\n"
        )
    return text + "\n"


def _summary(recipe: Recipe) -> str:
    from geo_diloco.node.host.resources import estimate
    from geo_diloco.training.models.builder import run_layout

    manifest, layout = recipe.manifest, run_layout(recipe.manifest)
    syncer, learner, follower = (estimate(manifest, layout, role) for role in ("syncer", "learner", "follower"))
    state = 4 * recipe.parameters
    base = recipe.base_bytes
    files = base + (recipe.corpus_bytes if manifest.data.serve else 0)
    up, rate = (f"{recipe.mbit(codec, 1.0):,.2f} Mbit/s" for codec in (manifest.codec_up, manifest.codec_down))
    rows = (
        ("founder", syncer, files, "-", f"{rate} up and {up} down for each learner"),
        ("standby", syncer, files, _size(2 * state + files), f"{rate} down; up for each learner that it mirrors to"),
        ("learner", learner, base, _size(state + base), f"{up} up and {rate} down"),
        ("follower", follower, base, _size(state + base), f"{rate} down"),
    )
    step = f"{manifest.data.batch_size} x {manifest.data.sequence_length} tokens"
    lines = [
        f"model: {recipe.parameters:,} parameters" + (" in LoRA adapters" if manifest.model.lora else ""),
        f"corpus: about {_size(recipe.corpus_bytes)}; the run stops after {manifest.stop.tokens:,} tokens",
        f"step: {step}, for learners on " + ("GPUs" if recipe.on_gpu else "CPUs (--device cuda sizes it for GPUs)"),
        f"\n{'estimates':<10}{'memory':>9}{'disk':>10}{'to join':>10}  bandwidth at one step a second",
        *(
            f"{role:<10}{_size(needs.memory_bytes):>9}{_size(needs.disk_bytes + extra):>10}{download:>10}  {bandwidth}"
            for role, needs, extra, download, bandwidth in rows
        ),
        f"\nWith a GPU, {_size(learner.device_bytes)} of a learner's memory are on it. The data cache is extra.",
    ]
    if manifest.model.lora:
        origin = "hub" if manifest.model.revision else "run"
        lines.append(f"The sizes include the base model ({_size(base)}), which each peer downloads from the {origin}.")
    if manifest.data.serve:
        lines.append(
            "serve = true: learners download the corpus from the run, and so can anyone who can reach it.\n"
            "Remove that line to keep the corpus on this machine; learners then need --data-dir."
        )
    return "\n".join(lines) + "\n\n"


def _size(count: float) -> str:
    unit, name = (1e9, "GB") if count >= 1e9 else (1e6, "MB") if count >= 1e6 else (1e3, "kB")
    return f"{count / unit:,.1f} {name}"
