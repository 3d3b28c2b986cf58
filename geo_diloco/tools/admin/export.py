"""Export a run's merged model from an invite or from any peer's folder."""

from __future__ import annotations

import asyncio
import json
import math
import os
import re
import shutil
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import astuple, replace
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from torch import nn

from geo_diloco import system
from geo_diloco.common.description import Description
from geo_diloco.common.observability import EventLog, compared_sizes, stderr_log
from geo_diloco.config import checked_contacts
from geo_diloco.config.manifest_toml import publishable_toml
from geo_diloco.data.tokenizer_files import open_tokenizer
from geo_diloco.errors import (
    BlobError,
    ConfigError,
    DigestMismatch,
    DirectoryError,
    FrameError,
    InviteError,
    RunDirError,
)
from geo_diloco.manifest import RunManifest
from geo_diloco.models.buffers import unsynchronised_statistics
from geo_diloco.models.builder import build_model, initial_trainable, run_layout, shared_skeleton
from geo_diloco.models.card import add_report, model_card
from geo_diloco.models.export import DTYPES, staged_folder, write_model
from geo_diloco.models.lora import scale_adapters_
from geo_diloco.models.merging import plan_merge
from geo_diloco.models.script_settings import needs_full_model
from geo_diloco.monitoring.outlook import sequences_amended_at, setback_lines
from geo_diloco.monitoring.problems import REMEDIES, unchanged_problem
from geo_diloco.monitoring.report import report_of
from geo_diloco.node.folder.evaluators import read_evaluators
from geo_diloco.node.folder.finished import (
    ended_status,
    folders_of,
    last_status,
    newest_folders,
    recorded_run_end,
    saved_history,
)
from geo_diloco.node.folder.prompting import read_prompting
from geo_diloco.node.folder.registry import known_folders, record_export
from geo_diloco.node.folder.rundir import RunDir, read_manifest, serving_folder
from geo_diloco.node.machine.memory import available_memory, is_on_ram_disk
from geo_diloco.node.resources.preflight import checked_layout
from geo_diloco.node.resources.weights import parameters_in_files
from geo_diloco.node.startup.consent import is_trusted
from geo_diloco.protocol.access import is_run_open
from geo_diloco.protocol.chain.series import CurveRow
from geo_diloco.protocol.metrics import selected_metric, signed
from geo_diloco.runtime.storage.archive import best_snapshot, lowest_loss
from geo_diloco.runtime.storage.assets import file_ref
from geo_diloco.runtime.storage.description import read_description
from geo_diloco.runtime.storage.disk import atomic_write
from geo_diloco.runtime.storage.policy import PolicyStore
from geo_diloco.runtime.wire.invite import Invite
from geo_diloco.runtime.wire.invite_source import invite_text, is_indirect
from geo_diloco.runtime.wire.status import RunStatus
from geo_diloco.tools.admin.download import download, model_assets
from geo_diloco.tools.admin.export_credit import add_credit
from geo_diloco.tools.admin.status import is_under_way
from geo_diloco.tools.admin.stopped import folder_archive, stopped_status
from geo_diloco.tools.admin.weights import StoredWeights, from_archive, stored_weights

READ_ATTEMPTS = 3
"""How often to try reading the weights, because a running peer may delete them during a read."""
_TRAIN_FURTHER = "train further with `geo-diloco extend FOUNDER_DIR --set tokens=TOTAL`"
_INITIAL_WEIGHTS = "export the founder's folder with --snapshot 0 to get the initial weights"


class ExportChoices(NamedTuple):
    """Arguments of `export`."""

    dtype: str
    snapshot: str | int | None = None
    merge: bool = False
    show_rows: bool = False
    adapter_scale: float = 1.0


def export(
    run_dir: Path | str | Invite,
    to: Path,
    *,
    dtype: str = "float32",
    contacts: Sequence[str] = (),
    snapshot: str | int | None = None,
    merge: bool = False,
    show_rows: bool = False,
    adapter_scale: float = 1.0,
) -> Path:
    """Write a run's merged model as a folder that `from_pretrained` loads.

    The exported commit, and whether it is the final one, are printed to stderr and saved in `geo_diloco.json`.

    Args:
        run_dir: The run's invite, or the folder of any peer. The folder is only read, so its peer may be running.
        to: The output folder, which must be new or empty.
        dtype: The type of the saved weights: `"float32"`, `"bfloat16"` or `"float16"`.
        contacts: Addresses of peers, as `HOST:PORT`, to try if no bootstrap answers.
        snapshot: `"best"` or a number from `list_snapshots`, to export that snapshot instead of the newest model.
            Requires the folder of a founder or standby.
        merge: For a LoRA run, whether to export the base model with the adapter merged in, instead of the adapter.
        show_rows: Whether the model card may show held-out rows of a private run, or of a corpus that is not served.
        adapter_scale: For a LoRA run, a factor between 0 and 1 for what the adapter adds to the base.

    Returns:
        The output folder.

    Raises:
        ConfigError: An argument is invalid, or `to` is not empty or not writable.
        InviteError: The invite can't be read.
        RunDirError: The folder holds no intact model, or the run has finished without training it.
        DirectoryError: No syncer of the invite's run was found.
        TransferError: The download failed repeatedly.
        ResourceError: This machine has too little memory or disk space.
        LayoutError: The installed libraries build a different model from the one that was trained.
    """
    if dtype not in DTYPES:
        raise ConfigError(f"--dtype {dtype}: use one of {', '.join(DTYPES)}")
    choices = ExportChoices(dtype, snapshot, merge, show_rows, adapter_scale)
    write_export(_parse_source(run_dir), Path(to), choices, checked_contacts(contacts), stderr_log(None, level="info"))
    return Path(to)


def write_export(
    source: Path | Invite,
    to: Path,
    choices: ExportChoices,
    contacts: Sequence[str],
    log: EventLog,
    *,
    is_kept: bool = True,
    with_results: bool = True,
) -> StoredWeights:
    """Do the work of `export`, whose arguments have been checked. A temporary copy does not count as an export.

    Without `with_results`, the model is marked as unmeasured until `add_results` is called.
    """
    dtype, snapshot, merge, show_rows, adapter_scale = choices
    with staged_folder(to) as draft, ExitStack() as stack:
        scratch = RunDir(draft.with_name("download"))
        load = partial(_load, merge=merge, make_room=partial(_use_files_if_needed, stack, draft.parent, log))
        model, weights = _load_newest(_candidates(source, snapshot, contacts, scratch, log, merge=merge), load)
        manifest = read_manifest(weights.folder)
        if not model_assets(manifest):
            _add_local_files(manifest, weights.folder, draft, log)
        if warning := unsynchronised_statistics(model, manifest):
            log.note("buffers", warning, level="warning")
        metadata = _metadata(weights, manifest)
        if is_kept and snapshot is None:
            _check_trained(weights, metadata)
        if not with_results:
            metadata = _without_measurements(metadata) | {"unmeasured": True}
        if adapter_scale != 1:
            metadata = _scale_adapter(model, manifest, adapter_scale, metadata)
        description = read_description(weights.folder.root)
        merge = _report_description(description, manifest, log, merge=merge)
        assets = weights.folder.assets
        write_model(model, manifest, draft, assets=assets, dtype=dtype, facts=metadata, merge=merge, script=description)
        if with_results and adapter_scale == 1:
            _add_report(draft, weights, manifest, log, show_rows=show_rows)
        add_credit(draft, weights.folder, manifest, log)
        is_open = is_run_open(manifest, PolicyStore(manifest, weights.folder.root).current)
        (draft / "manifest.toml").write_text(publishable_toml(manifest, is_open=is_open), "utf-8")
        if with_results and snapshot is None:
            _report_better_snapshot(weights, metadata, manifest, log)
    if is_kept and (weights.folder is not scratch or known_folders()):  # for `remove`
        record_export(manifest.run_id(), weights.commit)
    if not with_results:
        return weights
    if snapshot is None:
        _report(weights, manifest, log, is_downloaded=weights.folder is scratch)
    else:
        remark = ", which is its final model" if weights.is_final else ""
        log.note("export", f"exported snapshot {weights.commit} of run {manifest.run_id()[:12]}{remark}")
    _report_caveats(weights, metadata, log)
    return weights


def add_results(root: Path, to: Path, log: EventLog) -> None:
    """Rewrite the card and the facts in `to`, which has the newest weights of the run in `root`. Raises OSError."""
    weights = newest_weights(root)
    manifest = read_manifest(weights.folder)
    facts = _without_measurements(json.loads((to / "geo_diloco.json").read_bytes())) | _metadata(weights, manifest)
    if facts.get("heldout_commit") != weights.commit:  # an earlier loss says nothing of weights that have diverged
        facts = _without_measurements(facts) | {"unmeasured": True}
    base = shared_skeleton(replace(manifest.model, lora=None))
    (to / "README.md").write_text(model_card(manifest, to, base, facts), "utf-8")
    _add_report(to, weights, manifest, log, show_rows=False)
    add_credit(to, weights.folder, manifest, log)
    atomic_write(to / "geo_diloco.json", (json.dumps(facts, indent=2, sort_keys=True) + "\n").encode())
    shutil.copymode(to / "README.md", to / "geo_diloco.json")
    _report(weights, manifest, log, is_downloaded=False)
    _report_caveats(weights, facts, log)


def newest_weights(root: Path) -> StoredWeights:
    """Raises RunDirError."""
    return max(_weights_in_folder(root), key=_rank)


@contextmanager
def final_model(folder: RunDir) -> Iterator[nn.Module]:
    """Load the trained weights with which the run in this folder has finished. Raises RunDirError."""
    final = [each for each in stored_weights(folder) if each.is_final]
    if not final:
        raise RunDirError(
            f"{folder.root} lacks the run's last updates, and so the finished model",
            remedy=f"fetch them with `geo-diloco start {system.quote(str(folder.root))}` while a standby is running",
        )
    with ExitStack() as stack:
        make_room = partial(_use_files_if_needed, stack, folder.root, stderr_log(None, level="warning"))
        model, _ = _load_newest(lambda: final, partial(_load, merge=False, make_room=make_room))
        yield model


def _candidates(
    source: Path | Invite,
    snapshot: str | int | None,
    contacts: Sequence[str],
    scratch: RunDir,
    log: EventLog,
    *,
    merge: bool,
) -> Callable[[], list[StoredWeights]]:
    """Return a function that lists the weights to choose from. A live run's folder changes between calls."""
    if isinstance(source, Invite):
        if snapshot is not None:
            raise ConfigError("--snapshot reads a local folder; give that of a founder or standby, not an invite")
        downloaded = _weights_for_invite(source, contacts, scratch, log, merge=merge)
        return lambda: downloaded
    if snapshot is not None:
        return lambda: [_snapshot_weights(serving_folder(source), snapshot)]
    return lambda: _weights_in_folder(source)


def _metadata(weights: StoredWeights, manifest: RunManifest) -> dict[str, Any]:
    metadata = {"commit": weights.commit, "final": weights.is_final, **_results(weights, manifest)}
    if weights.unmerged:
        metadata |= {"unmerged_fragments": list(weights.unmerged), "fragments": len(weights.digests)}
    return metadata | read_prompting(manifest, weights.folder.assets).facts()


def _check_trained(weights: StoredWeights, facts: dict[str, Any]) -> None:
    """Refuse the result of a finished run if it is only the initial model."""
    if not weights.is_final or len(weights.unmerged) < len(weights.digests):
        return
    if facts.get("weights_unchanged"):
        problem = "the run has finished, and the learners' work changed none of its initial weights"
        raise RunDirError(f"{problem}. {REMEDIES['weights_unchanged']}", remedy=_INITIAL_WEIGHTS)
    raise RunDirError("the run has finished without any merged work", remedy=f"{_TRAIN_FURTHER}, or {_INITIAL_WEIGHTS}")


def _scale_adapter(model: Any, manifest: RunManifest, scale: float, metadata: dict[str, Any]) -> dict[str, Any]:
    """Return the metadata without the measurements, which are those of the adapter at its full strength."""
    if manifest.model.lora is None:
        raise ConfigError("--adapter-scale needs a LoRA run, and this one trained all weights; leave it out")
    if not 0 < scale < 1:
        raise ConfigError(f"--adapter-scale {scale:g} is out of range; give a number above 0 and at most 1")
    scale_adapters_(model, scale)
    return _without_measurements(metadata) | {"adapter_scale": scale}


def _without_measurements(metadata: dict[str, Any]) -> dict[str, Any]:
    keys = ("heldout_loss", "heldout_commit", "heldout_measured_by", "metrics", "reported_metrics", "unmeasured")
    return {key: value for key, value in metadata.items() if key not in keys}


def _add_report(draft: Path, weights: StoredWeights, manifest: RunManifest, log: EventLog, *, show_rows: bool) -> None:
    """Add the report to the card if these are the weights that it judges, and warn if it advises a change."""
    status = _status_of(weights.folder, manifest)
    if not weights.is_final or status.samples is None:
        return
    is_open = is_run_open(manifest, PolicyStore(manifest, weights.folder.root).current)
    is_public = is_open and all(part.serve for part in manifest.data.parts())
    samples = status.samples if is_public or show_rows else status.samples.without_rows()
    samples = samples.without_member_names().model_copy(update={"best_snapshot": None})
    report = report_of(status.model_copy(update={"samples": samples}))
    if report is None:
        return
    examples = [astuple(each)[:4] for each in report.examples]
    add_report(draft, report.summary, report.facts, examples, report.measured_by)
    if report.advice:
        log.note("report", f"{report.summary} {report.advice}", level="warning")


def _report_better_snapshot(
    weights: StoredWeights, facts: dict[str, Any], manifest: RunManifest, log: EventLog
) -> None:
    metric = selected_metric(manifest.script)
    own = facts.get("reported_metrics", {}).get(metric) if metric else facts.get("heldout_loss")
    best = _best_snapshot(weights.folder, manifest)
    if own is None or best is None:
        return
    commit, cost = best
    is_better = round(cost, 4) < round(signed(manifest.script, own), 4)
    samples = _status_of(weights.folder, manifest).samples if is_better else None
    answers_worse = samples is not None and samples.has_fewer_right(commit)
    if is_better and not answers_worse and 0 < commit < weights.commit:
        figures = f"{metric or 'held-out loss'} is {signed(manifest.script, cost):.4f}, and this model's {own:.4f}"
        log.note("snapshots", f"snapshot {commit} was better: its {figures}; to get it, export with --snapshot best")


def _best_snapshot(folder: RunDir, manifest: RunManifest) -> tuple[int, float] | None:
    """Return the commit and the cost of the best snapshot. A learner's folder knows it only from the report."""
    archived = best_snapshot(folder_archive(serving_folder(folder.root)).records())
    if archived is not None and archived.loss is not None:
        return archived.commit, archived.loss
    samples = _status_of(folder, manifest).samples
    return None if samples is None else samples.best_snapshot


def _report_description(description: Description, manifest: RunManifest, log: EventLog, *, merge: bool) -> bool:
    """Say what a script run's description means for its export, and return whether that is a merged model."""
    if manifest.model.architecture is not None and not description:
        text = (
            "this peer knows nothing that a script has set in the config or tokenizer, so those are the base's; to "
            "keep the script's, export a learner's folder instead"
        )
        log.note("description", text)
    if merge or not needs_full_model(description, manifest.model):
        return merge
    log.note("description", "an adapter can't hold what the script has set, so this is the merged model")
    return True


def _report_caveats(weights: StoredWeights, facts: dict[str, Any], log: EventLog) -> None:
    if learners := facts.get("heldout_measured_by"):
        names = ", ".join(peer[:8] for peer in learners)
        log.note("evaluation", f"held-out loss {facts['heldout_loss']:.4f}, as learners reported it ({names})")
    for line in facts.get("setbacks", ()):
        log.note("setbacks", line)
    if facts.get("weights_unchanged"):
        text = "the learners' last work changed no weight"
        if len(weights.unmerged) == len(weights.digests):
            text = "these are the initial weights: the learners' work changed none"
        log.note("weights_unchanged", f"{text}. {REMEDIES['weights_unchanged']}", level="warning")
    elif weights.unmerged:
        log.note("unmerged", _unmerged_text(weights), level="warning")


def _results(weights: StoredWeights, manifest: RunManifest) -> dict[str, Any]:
    """Return the tokens, losses and metrics of this model, as far as the folder knows them."""
    last = last_status(weights.folder)
    status = _status_of(weights.folder, manifest)
    rows = [row for row in _curve(status) if row.commits <= weights.commit]
    tokens = {row.commits: row.tokens for row in rows} | {status.commits: status.tokens_total}
    found = _token_facts(weights.tokens or tokens.get(weights.commit), weights.tokens_discarded)
    if weights.is_final and 0 < status.training_s < math.inf:
        found["training_seconds"] = round(status.training_s)
    if weights.is_final and (setbacks := setback_lines(status.setbacks)):
        found["setbacks"] = setbacks
    if unchanged_problem(status) and status.commits in (None, weights.commit) and weights.heldout_loss is None:
        found["weights_unchanged"] = True
    if manifest.script is not None:
        reported = {selected_metric(manifest.script): value for seq, _, _, value in rows if seq >= weights.rollback}
        for each in (last, status):
            if each.commits == weights.commit:
                reported |= each.reported_values
        if weights.heldout_loss is not None:
            reported[selected_metric(manifest.script)] = signed(manifest.script, weights.heldout_loss)
        return found | {"reported_metrics": reported}
    losses = [(commit, loss) for seq, commit, _, loss in rows if seq >= weights.rollback]
    if weights.heldout_loss is not None:
        losses.append((weights.commit, weights.heldout_loss))
    if rows and rows[0].commits == 0:
        has_other_sequences = rows[0].seq < sequences_amended_at(status) <= rows[-1].seq
        if not has_other_sequences:
            found["first_heldout_loss"] = rows[0].loss
        if losses:
            found["heldout_commit"], found["heldout_loss"] = losses[-1]
    if losses and (learners := read_evaluators(weights.folder).get(losses[-1][1])):
        found["heldout_commit"], found["heldout_loss"] = losses[-1]
        found["heldout_measured_by"] = learners
    if scores := dict(saved_history(weights.folder).scores):
        return found | ({"metrics": scores[weights.commit]} if weights.commit in scores else {})
    return found | ({"metrics": last.metrics} if weights.is_final and _has_metrics_of(last, weights.commit) else {})


def _token_facts(merged: int | None, discarded: int | None) -> dict[str, Any]:
    """Count the tokens in the weights. If it is unknown how many a rollback discarded, the count is an upper limit."""
    if not merged:
        return {}
    if discarded is None:
        return {"tokens": merged, "tokens_include_discarded": True}
    return {"tokens": merged - discarded}


def _unmerged_text(weights: StoredWeights) -> str:
    total = len(weights.digests)
    problem = f"{len(weights.unmerged)} of {total} fragments hold no merged work, so part of this model is untrained"
    if len(weights.unmerged) == total:
        problem = "these are the initial weights: they hold no merged work"
    if weights.is_final:
        return f"{problem}; {_TRAIN_FURTHER}"
    return f"{problem}; export a later commit, once the learners' work is merged"


def _has_metrics_of(status: RunStatus, commit: int) -> bool:
    """Whether the status has metrics of this commit. A former syncer keeps those of its last measurement."""
    is_syncer = status.served_by is None or status.served_by.peer == status.peer
    return is_syncer and bool(status.metrics and status.curve) and status.curve[-1].commits == commit


def _parse_source(source: Path | str | Invite) -> Path | Invite:
    if isinstance(source, Invite):
        return source
    if os.path.isdir(source):
        return Path(source)
    if re.match(r"\s*gd\d+-", str(source)) or is_indirect(str(source)):
        try:
            text = invite_text(source)
        except InviteError as exc:
            if os.path.isfile(source):
                raise RunDirError(f"{source} is not a folder, and {exc}") from exc
            raise
        return Invite.parse(text)
    raise RunDirError(
        f"{str(source)[:200]} is not a folder; give a peer's run directory, or the run's invite (gd1-...)"
    )


class FinalModel(NamedTuple):
    weights: StoredWeights
    cost: float | None
    is_best: bool
    """Whether it is trained, and was measured to be no worse than any of the archive's snapshots."""


def unarchived_final(folder: RunDir) -> FinalModel | None:
    """Return the model of a finished run, unless the folder's archive has it with its loss.

    A standby's archive does not follow the syncer's measurements, and a full disk keeps weights out of any archive.
    """
    with suppress(RunDirError, OSError):  # snapshots stay usable beside a damaged chain
        final = next((each for each in stored_weights(folder) if each.is_final), None)
        records = folder_archive(folder).records()
        if final is None or any(each.commit == final.commit and each.loss is not None for each in records):
            return None
        manifest = read_manifest(folder)
        status = _status_of(folder, manifest)
        first_seq = max(final.rollback, sequences_amended_at(status))
        first_commit = final.commit if manifest.script is None else 0  # a script's values are estimates throughout
        rows = [row for row in _curve(status) if row.seq >= first_seq and row.commits >= first_commit]
        cost = signed(manifest.script, rows[-1].loss) if rows else None
        best = lowest_loss(records)
        is_untrained = any(each.commit == 0 and each.digests == tuple(final.digests) for each in records)
        if cost is None or best is None or best.loss is None or is_untrained:
            return FinalModel(final, cost, is_best=False)
        is_comparable = bool(best.sequences) or not sequences_amended_at(status)
        return FinalModel(final, cost, is_best=cost <= best.loss or not is_comparable)
    return None


def _snapshot_weights(folder: RunDir, name: str | int) -> StoredWeights:
    """Return a snapshot, of which the final model counts as one."""
    final = unarchived_final(folder)
    wanted = str(name).strip().lower()
    if final is not None and (wanted == str(final.weights.commit) or (wanted == "best" and final.is_best)):
        return final.weights
    return from_archive(folder, name)


def _status_of(folder: RunDir, manifest: RunManifest) -> RunStatus:
    return ended_status(manifest.run_id(), [folder]) or stopped_status(folder) or last_status(folder)


def _curve(status: RunStatus) -> Sequence[CurveRow]:
    return status.curve or (status.reported.curve if status.reported else [])


def weights_of(source: str, scratch: RunDir, log: EventLog) -> StoredWeights:
    """Return the newest weights of a run's folder or invite. A download, with any base, goes to `scratch`."""
    return max(_candidates(_parse_source(source), None, (), scratch, log, merge=True)(), key=_rank)


def _weights_in_folder(root: Path) -> list[StoredWeights]:
    read_manifest(RunDir(root))  # raises if this is no run folder
    found, standby = stored_weights(RunDir(root)), serving_folder(root)
    if standby.root != root:
        with suppress(RunDirError):
            found += stored_weights(standby)
    if not found:
        raise RunDirError(f"{root} holds no weights; export from the run's invite or another peer's folder")
    return found


def _local_weights(invite: Invite) -> list[StoredWeights]:
    found: list[StoredWeights] = []
    for folder in newest_folders(folders_of(invite.run)):
        with suppress(RunDirError):
            if read_manifest(folder).run_id() == invite.run:
                found += stored_weights(folder)
    return found


def _weights_for_invite(
    invite: Invite, contacts: Sequence[str], scratch: RunDir, log: EventLog, *, merge: bool
) -> list[StoredWeights]:
    local = _local_weights(invite) if any(map(recorded_run_end, folders_of(invite.run))) else []
    if any(each.is_final for each in local) and not is_under_way(invite, contacts):  # it may have been extended
        return local
    try:
        return [asyncio.run(download(invite, contacts, scratch, log, merge=merge))]
    except DirectoryError as error:
        local = local or _local_weights(invite)
        if any(each.run_is_finished for each in local):
            return local
        if not local:
            raise
        best = max(local, key=_rank)
        raise DirectoryError(
            f"{error}, such as {system.quote(str(best.folder.root))} (commit {best.commit})"
        ) from error


def _rank(weights: StoredWeights) -> tuple[bool, int, bool, int]:
    return weights.is_final, weights.commit, weights.read is not None, -len(weights.updates)


def _load_newest(
    find: Callable[[], list[StoredWeights]], load: Callable[[StoredWeights], nn.Module]
) -> tuple[nn.Module, StoredWeights]:
    """Load the newest intact weights that `find` returns. Only the last attempt falls back to an older commit."""
    problems = []
    for attempt in range(1, READ_ATTEMPTS + 1):
        ranked = sorted(find(), key=_rank, reverse=True)
        for weights in ranked:
            if weights.commit == ranked[0].commit or (attempt == READ_ATTEMPTS and weights.commit > 0):
                try:
                    return load(weights), weights
                except (BlobError, DigestMismatch, FrameError, OSError) as error:
                    problems.append(f"{weights.folder.root}: {error}")
    raise RunDirError(f"{problems[0]}; export from the run's invite or another peer's folder")


def _use_files_if_needed(stack: ExitStack, folder: Path, log: EventLog, manifest: RunManifest) -> None:
    """Keep parameters in scratch files until `stack` closes, if the model does not fit in memory."""
    if manifest.model.config is None or manifest.model.lora is not None:
        return
    sizes = run_layout(manifest).num_elements
    needed, free = 4 * sum(sizes) + 16 * max(sizes), available_memory()
    if needed > free and not is_on_ram_disk(folder):
        need, available = compared_sizes(needed, free)
        text = (
            f"the model needs about {need} of memory, and {available} are available, so it is kept in temporary files"
        )
        log.note("memory", text)
        stack.enter_context(parameters_in_files(folder))


def _load(weights: StoredWeights, *, merge: bool, make_room: Callable[[RunManifest], None]) -> nn.Module:
    folder, manifest = weights.folder, read_manifest(weights.folder)
    merge = merge or needs_full_model(read_description(folder.root), manifest.model)
    for asset in model_assets(manifest, with_base=merge):
        if file_ref(folder.assets / asset.name).digest != asset.digest:
            raise BlobError(f"assets/{asset.name} is damaged")
    make_room(manifest)
    model = None if manifest.model.lora is None else initial_trainable(manifest.model, assets=folder.assets)
    if model is None or (merge and plan_merge(model, manifest, folder.assets) is None):
        if manifest.model.lora is not None:  # the base must then be loaded whole, in float32
            checked_layout(manifest, compact=False)
        with_weights = weights.read is None or _may_read(manifest.model.pretrained, manifest, folder)
        model = build_model(manifest.model, with_weights=with_weights, assets=folder.assets)
    weights.load_into(model)
    return model


def _may_read(path: str | None, manifest: RunManifest, folder: RunDir) -> bool:
    """Return whether to read a local folder that the manifest names.

    That requires a trusted manifest, and a run that does not distribute the model's files as assets.
    """
    if path is None or model_assets(manifest):
        return False
    return is_trusted(manifest.run_id(), folder) and os.path.isdir(os.path.expanduser(path))


def _add_local_files(manifest: RunManifest, folder: RunDir, draft: Path, log: EventLog) -> None:
    """Add the tokenizer of a run without assets, and warn of what this machine lacks."""
    tokenizer, pretrained, missing = manifest.data.tokenizer, manifest.model.pretrained, []
    if tokenizer != "bytes" and _may_read(tokenizer, manifest, folder):
        open_tokenizer(tokenizer).save_pretrained(str(draft))
    elif tokenizer != "bytes":
        missing.append(f"the tokenizer {tokenizer!r}")
    if pretrained is not None and not _may_read(pretrained, manifest, folder):
        missing.append(f"the generation config and any buffers of {pretrained!r}")
    for what in missing:
        log.note("export", f"the export lacks {what}; export on the founder's machine to include it", level="warning")


def _report(weights: StoredWeights, manifest: RunManifest, log: EventLog, *, is_downloaded: bool) -> None:
    which = f"commit {weights.commit} of run {manifest.run_id()[:12]}"
    if weights.is_final:
        log.note("export", f"{which} is the final model")
    elif is_downloaded:
        log.note("export", f"{which} is not the final model: the run has not finished")
    else:
        why = "has no record of the run's end, and the run may have gone on under another peer"
        if not weights.is_complete:
            why = "lacks the updates of later commits"
        remedy = "the invite, or the folder of the peer that served last, may give a newer model"
        log.note("export", f"{which} is not the final model: {weights.folder.root} {why}; {remedy}", level="warning")
