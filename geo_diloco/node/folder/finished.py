"""Read the status of a finished run from local folders, since no peer may be left to ask."""

from __future__ import annotations

import json
import shlex
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import asdict
from pathlib import Path

from geo_diloco.common.observability import EventLog
from geo_diloco.common.wording import text_of
from geo_diloco.errors import RunDirError
from geo_diloco.manifest import Digest, RunId, ScriptSpec, Seq, run_id_from_bytes
from geo_diloco.node.folder.corpus_summary import read_summary
from geo_diloco.node.folder.credit import folder_credit
from geo_diloco.node.folder.evaluators import newest_evaluators
from geo_diloco.node.folder.founding import default_roots
from geo_diloco.node.folder.registry import known_folders
from geo_diloco.node.folder.rundir import STANDBY_FOLDER, RunDir, export_command, read_manifest
from geo_diloco.node.folder.samples import read_samples
from geo_diloco.protocol.amendments import rules_at
from geo_diloco.protocol.chain.base import ledger_from
from geo_diloco.protocol.chain.ledger import SERIES_MAX, Ledger
from geo_diloco.protocol.chain.series import TIMELINE_ROUNDS, loss_curve, round_of
from geo_diloco.protocol.events import Totals
from geo_diloco.protocol.messages import Commit, Entry, Found, Record, Reform, ending_of
from geo_diloco.protocol.metrics import signed
from geo_diloco.runtime.storage.chain import read_base, read_log, winning_chain
from geo_diloco.runtime.storage.disk import atomic_write
from geo_diloco.runtime.wire.status import (
    LossRow,
    RunStatus,
    SetbacksInfo,
    TimedRoundInfo,
    epoch_of,
    rule_infos,
    schedule_info,
    top_contributors,
    with_reported,
)

LATE_FILE = "heldout.json"
SETBACKS_FILE = "setbacks.json"
HISTORY_FILE = "history.json"
OPEN_PAGE_FILE = "page-is-open"
_MEASURED = ("heldout_sources", "names", "machines")
"""The status fields that are not in the chain, and so come from the peer's last saved status."""
_HISTORIES = ("scores", "answers", "training", "training_s", "sites", "changes")
"""These are saved while the peer runs too."""


def folders_of(run: RunId) -> list[RunDir]:
    """Return a run's folders in this user's state directory: the founder's, the peers' and their standbys'."""
    roots = default_roots(run)
    peers = sorted(peer for root in roots for peer in root.glob("peer-*"))
    found = [*roots, *peers, *(peer / STANDBY_FOLDER for peer in peers)]
    return [RunDir(each) for each in found if each.is_dir()]


def local_folders(run: RunId) -> list[RunDir]:
    """Return `folders_of` the run, and its folders that were given with --run-dir."""
    folders = {each.root.resolve(): each for each in folders_of(run)}
    for root in known_folders():
        with suppress(OSError):
            if run_id_from_bytes(RunDir(root).manifest.read_bytes()) == run:
                folders.setdefault(root, RunDir(root))
    return list(folders.values())


def ended_status(run: RunId, folders: Iterable[RunDir]) -> RunStatus | None:
    """Return the status from the best folder that recorded the end of the run, or None.

    Unless `end_is_durable` is set, the peer may have been cut off, and a reform may have abandoned that end.
    """
    found: list[RunStatus] = []
    for folder in newest_folders(folders):
        with suppress(RunDirError, OSError):  # skip a folder that is damaged or belongs to another user
            if status := _folder_status(run, folder):
                found.append(status)
    return max(found, key=lambda each: (each.end_is_durable, each.holds_model), default=None)


def newest_folders(folders: Iterable[RunDir]) -> list[RunDir]:
    """Drop the folders whose chain ends before an extension that another folder has recorded."""
    folders = list(folders)
    if len(folders) < 2:  # reading a chain verifies every signature in it
        return folders
    ends = [(each, *_extended_at(each)) for each in folders]
    newest = max((extended for _, extended, _ in ends), default=-1)
    return [each for each, _, last in ends if last >= newest]


def _extended_at(folder: RunDir) -> tuple[int, int]:
    """Return the seq of the folder's last extension and of its last entry, each -1 if there is none."""
    try:
        entries = [entry for _, entry in winning_chain(read_log(folder.chain))] if folder.chain.exists() else []
    except (RunDirError, OSError):
        entries = []
    extensions = [each.header.seq for each in entries if isinstance(each, Reform) and each.extension]
    return max(extensions, default=-1), entries[-1].header.seq if entries else -1


def finished_message(run: RunId, folders: Iterable[RunDir]) -> str:
    """Explain that the run can no longer be joined. Empty unless a folder holds its durable end."""
    status = ended_status(run, folders)
    if status is None or not status.end_is_durable:
        return ""
    return f"the run is finished ({status.finish_reason}), and nobody serves it any more; {model_text(status)}"


def model_text(status: RunStatus) -> str:
    """Return the command that exports the model."""
    return f"the model: {export_command(status.from_folder, has_adapter=status.has_adapter)}"


def _folder_status(run: RunId, folder: RunDir) -> RunStatus | None:
    if not folder.chain.exists():
        return None
    manifest = read_manifest(folder)
    chain = winning_chain(read_log(folder.chain))
    finished = ending_of([entry for _, entry in chain])
    if manifest.run_id() != run or finished is None:
        return None
    whole, last = whole_ledger(run, folder, chain), last_status(folder)
    ledger = whole or partial_ledger([entry for _, entry in chain])
    measured = max((seq for seq, _ in ledger.heldout), default=-1)
    late = _losses_at_end(last, manifest.script) | dict(late_losses(folder))
    heldout = [*ledger.heldout, *sorted(row for row in late.items() if row[0] > measured)]
    ages = {each.seq: each.age_s for each in last.timeline}
    sites = {each.peer for each in last.learners if each.heldout is not None}
    history = saved_history(folder)
    status = RunStatus(
        run=run,
        name=manifest.name,
        role="",
        term=finished.header.term,
        seq=finished.header.seq,
        finished=True,
        finish_reason=text_of(finished.reason),
        heldout=[LossRow(seq, loss, 0.0) for seq, loss in heldout],
        heldout_measured_by=newest_evaluators(folder, heldout),
        curve=loss_curve(heldout, ledger.totals) if whole or ledger.totals else [],
        rollback=next((each.rollback for _, each in reversed(chain) if isinstance(each, Commit)), 0),
        throughput=last.throughput,
        timeline=[TimedRoundInfo(**asdict(each), age_s=ages.get(each.seq)) for each in ledger.timeline],
        contributors=top_contributors(
            [each for each in ledger.contributors.values() if each.peer not in sites],
            {each.peer: each.host for each in last.learners},
        ),
        schedule=schedule_info(rules_at(manifest.rules(), whole.amended, whole.plan)) if whole else last.schedule,
        rules=rule_infos(rules_at(manifest.rules(), whole.amended, whole.plan), whole.amended) if whole else last.rules,
        **{name: getattr(last, name) for name in _MEASURED},
        **{name: getattr(history, name) for name in _HISTORIES},
        metrics=history.scores[-1][1] if history.scores else last.metrics,
        prompts=list(manifest.evaluation.prompts) if history.answers else [],
        setbacks=saved_setbacks(folder),
        samples=read_samples(folder) or last.samples,
        is_language_model=manifest.model.factory is None,
        has_adapter=manifest.model.lora is not None,
        tokens_total=finished.tokens_total,
        epoch=epoch_of(finished.tokens_total, read_summary(folder.assets).epoch_tokens),
        commits=whole.num_commits if whole else None,
        progress=1.0,
        served_by=None,
        learners=[each.model_copy(update={"connected": False}) for each in last.learners if each.heldout is not None],
        rounds=[],
        waiting=[],
        from_folder=str(folder.root),
        end_is_durable=last.finished,
        holds_model=folder.key.exists() or folder.state.is_dir(),
    )
    status = folder_credit(folder, manifest, ledger).in_status(status)
    return with_reported(status, manifest.script, last.reported_values)


def _losses_at_end(last: RunStatus, script: ScriptSpec | None) -> dict[Seq, float]:
    """Return the held-out losses, or a script run's costs, of a peer that left after the run's end."""
    if not last.finished:
        return {}
    if script is not None and last.reported is not None:
        return {Seq(seq): signed(script, value) for seq, _, _, value in last.reported.curve}
    return {Seq(seq): loss for seq, loss, _ in last.heldout}


def whole_ledger(run: RunId, folder: RunDir, chain: Sequence[tuple[Digest, Entry]]) -> Ledger | None:
    """Replay the chain, or return None if the folder has neither its start nor a base."""
    stored = read_base(folder.chain, run)
    if stored is None and not isinstance(chain[0][1], Found):
        return None
    ledger = Ledger() if stored is None else ledger_from(stored.base, gain_max=0.0, only=None)
    for digest, entry in chain:
        if entry.header.seq > ledger.seq:
            ledger.apply(entry, digest)
    return ledger


def folder_ledger(run: RunId, folder: RunDir) -> Ledger:
    """Return a founder's or standby's ledger, or an empty one if it has no chain. Raises RunDirError."""
    chain = winning_chain(read_log(folder.chain)) if folder.chain.exists() else []
    if not chain:
        stored = read_base(folder.chain, run)
        return Ledger() if stored is None else ledger_from(stored.base, gain_max=0.0, only=None)
    return whole_ledger(run, folder, chain) or Ledger()


def partial_ledger(entries: Sequence[Entry]) -> Ledger:
    """Build a ledger of only losses, totals and recent rounds from the newest entries, which are all a learner has."""
    commits = [each for each in entries if isinstance(each, Commit)]
    first = sum({each.fragment: each.version for each in commits}.values()) - len(commits) + 1
    return Ledger(
        heldout=[(each.measured_seq, each.heldout_loss) for each in entries if isinstance(each, Record)][-SERIES_MAX:],
        totals=[Totals(each.header.seq, n, each.tokens_total, each.progress) for n, each in enumerate(commits, first)],
        timeline=tuple(map(round_of, commits[-TIMELINE_ROUNDS:])),
    )


def last_status(folder: RunDir) -> RunStatus:
    """Read the status that the peer wrote when it left. It has what the chain lacks: times and host names."""
    return _read_status(folder.summary)


def saved_history(folder: RunDir) -> RunStatus:
    """Read the curves and answers that the peer saved last: when it left, or shortly before it was killed."""
    return max(last_status(folder), _read_status(folder.root / HISTORY_FILE), key=lambda each: each.seq)


def _read_status(path: Path) -> RunStatus:
    with suppress(OSError, ValueError, RecursionError):
        if isinstance(summary := json.loads(path.read_bytes()), dict):
            return RunStatus.parse(summary)
    return RunStatus()


def saved_setbacks(folder: RunDir) -> SetbacksInfo | None:
    """Read the setbacks that the peer saved last: when it left, or when the run ended."""
    saved = last_status(folder), _read_status(folder.root / SETBACKS_FILE)
    return max(saved, key=lambda each: each.seq).setbacks


def save_setbacks(folder: RunDir, seq: int, setbacks: SetbacksInfo, log: EventLog) -> None:
    """The syncer stays for a while after the run's end, and an export from its folder may not wait until it leaves."""
    status = RunStatus(seq=seq, setbacks=setbacks)
    try:
        atomic_write(folder.root / SETBACKS_FILE, json.dumps(status.to_json()).encode(), syncs=False)
    except OSError as exc:
        log.note("setbacks", f"the run's setbacks are not saved: {exc}", level="warning", cause=exc)


def late_losses(folder: RunDir) -> list[tuple[Seq, float]]:
    """Read the held-out losses that a syncer measured after the chain had ended."""
    try:
        return [(Seq(int(seq)), float(loss)) for seq, loss in json.loads((folder.root / LATE_FILE).read_bytes())]
    except (OSError, ValueError, TypeError, OverflowError, RecursionError):
        return []


def save_late_losses(folder: RunDir, late: Sequence[tuple[Seq, float]], log: EventLog) -> None:
    try:
        atomic_write(folder.root / LATE_FILE, json.dumps(late).encode(), syncs=False)
    except OSError as exc:
        log.note("evaluation", f"the final measurement is not saved: {exc}", level="warning", cause=exc)


def recorded_run_end(folder: RunDir) -> bool:
    """Whether the run had finished when the folder's peer last left."""
    return last_status(folder).finished


def mark_page(folder: RunDir, *, is_open: bool) -> None:
    """Record whether the last public page that this peer wrote shows a run that goes on."""
    path = folder.root / OPEN_PAGE_FILE
    with suppress(OSError):
        path.touch() if is_open else path.unlink(missing_ok=True)


def unfinished_page_advice(folder: RunDir) -> str:
    """For the founder of a finished run, say how to correct a public page that has missed the end."""
    if not ((folder.root / OPEN_PAGE_FILE).exists() and folder.key.exists()):
        return ""
    command = f"geo-diloco start {shlex.quote(str(folder.root))}"
    return f"the public page does not say that the run has ended, so volunteers wait; to correct it, run `{command}`"
