"""Read the settings of the run that a new one begins from, and compare the two."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Sequence
from dataclasses import asdict, replace
from typing import Any

from geo_diloco.data.multiple_choice import question_assets
from geo_diloco.errors import RunDirError
from geo_diloco.manifest import DataSpec, RunManifest
from geo_diloco.node.corpus_index import all_origins
from geo_diloco.node.folder.finished import whole_ledger
from geo_diloco.node.folder.rundir import RunDir, read_manifest
from geo_diloco.planning.request import RunRequest
from geo_diloco.protocol.amendments import Amended, rules_at
from geo_diloco.protocol.learner.uplink import codec_text
from geo_diloco.protocol.messages import Amendment, Entry
from geo_diloco.runtime.storage.chain import read_log, winning_chain

_COMPARED_SECTIONS = ("inner", "sync", "outer", "stop", "evaluation")
_CHOSEN_AT_START = ("sync.split_above", "sync.buffers")
"""The settings that `start` derives from the model, if the manifest has none."""


def amended_manifest(folder: RunDir, note: Callable[[str], None], *, keeps_data: bool) -> RunManifest:
    """Return a run's manifest with the owner's amendments, and without the plan for its fleet.

    `evaluation.choices` names the run's own copies of its questions.

    If the next stage `keeps_data`, raises RunDirError for a folder that does not know which files were excluded.
    """
    manifest = read_manifest(folder)
    run = manifest.run_id()
    choices = tuple(str((folder.assets / each).absolute()) for each in question_assets(manifest).values())
    manifest = replace(manifest, evaluation=replace(manifest.evaluation, choices=choices)) if choices else manifest
    chain = winning_chain(read_log(folder.chain)) if folder.chain.exists() else []
    ledger = whole_ledger(run, folder, chain) if chain else None
    if ledger is None:
        problem = f"{folder.root} does not have the earlier run's amendments"
        if keeps_data and _has_sources(manifest.data):
            remedy = "give --from the folder of its founder or a standby, or name the corpus with --data"
            raise RunDirError(f"{problem}, which may exclude files of its corpus", remedy=remedy)
        note(f"{problem}; a founder's or a standby's folder does")
        return manifest
    rules = rules_at(manifest.rules(), _owners_choices(ledger.amended, [entry for _, entry in chain]))
    sections = {name: getattr(rules, name) for name in (*_COMPARED_SECTIONS, "adaptive", "codec_up", "codec_down")}
    data = _with_exclusions(manifest, folder, rules.data.exclude)
    mix = tuple(replace(each, weight=weight) for each, weight in zip(data.mix, rules.data.weights, strict=True))
    return replace(manifest, data=replace(data, batch_size=rules.data.batch_size, mix=mix), **sections)


def _owners_choices(amended: tuple[Amended, ...], entries: Sequence[Entry]) -> tuple[Amended, ...]:
    """Drop the rate with which a cooldown stops the plan from adapting, unless the owner had chosen a rate."""
    orders = (each.changes for each in entries if isinstance(each, Amendment))
    if any(each.learning_rate and not each.cooldown_from for each in orders):
        return amended
    return tuple(
        replace(each, changes=replace(each.changes, learning_rate=None)) if each.changes.cooldown_from else each
        for each in amended
    )


def _with_exclusions(manifest: RunManifest, folder: RunDir, names: Sequence[str]) -> DataSpec:
    """Add the files that amendments have excluded to the `exclude` of their sources."""
    data = manifest.data
    if not names:
        return data
    paths = []
    for part, source in zip(data.parts(), all_origins(manifest, folder.assets), strict=True):
        amended = [file.path for file in source.files.train if source.name_of(file) in names]
        paths.append((*(part.exclude or ()), *amended) or None)
    if not data.mix:
        return replace(data, exclude=paths[0])
    return replace(data, mix=tuple(replace(each, exclude=own) for each, own in zip(data.mix, paths, strict=True)))


def _has_sources(data: DataSpec) -> bool:
    return not data.own and (bool(data.mix) or data.source != "stdlib")


def names_data(request: RunRequest) -> bool:
    return bool(request.data or request.own_data or request.script)


def with_earlier_data(request: RunRequest, earlier: RunManifest) -> RunRequest:
    """Give a request that names no data the sources of the earlier run."""
    data = earlier.data
    if names_data(request) or not _has_sources(data):
        return request
    weights = request.weight or [each.weight for each in data.mix] or None
    sources = [each.source for each in data.parts()]
    return replace(request, data=sources, weight=weights, token_dtype=request.token_dtype or data.token_dtype)


def differences(earlier: RunManifest, later: RunManifest) -> Iterator[str]:
    """Yield a line for each setting of the training that is not the same."""
    before = _settings(earlier)
    for name, value in _settings(later).items():
        is_open = value is None and name in _CHOSEN_AT_START
        if value != before[name] and not is_open:
            yield f"{name}: {_shown(before[name])} -> {_shown(value)}"


def _settings(manifest: RunManifest) -> dict[str, Any]:
    data = manifest.data
    settings = {
        "model.lora.rank": manifest.model.lora and manifest.model.lora.rank,
        "data.sources": [each.source for each in data.parts()],
        "data.weights": [each.weight for each in data.mix] or None,
        "data.sequence_length": data.sequence_length,
        "data.batch_size": data.batch_size,
        "codec.up": codec_text(manifest.codec_up),
        "codec.down": codec_text(manifest.codec_down),
    }
    for section in _COMPARED_SECTIONS:
        settings |= {f"{section}.{name}": value for name, value in asdict(getattr(manifest, section)).items()}
    return settings


def _shown(value: object) -> str:
    return "none" if value is None else json.dumps(value, ensure_ascii=False)
