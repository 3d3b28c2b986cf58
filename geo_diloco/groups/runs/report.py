"""Bring the report of a run that another syncer has finished into the owner's folder."""

from __future__ import annotations

import json

from geo_diloco.common.observability import EventLog
from geo_diloco.manifest import RunId, Seq
from geo_diloco.node.folder.finished import ended_status, save_late_losses
from geo_diloco.node.folder.rundir import RunDir, disk_failures
from geo_diloco.node.folder.samples import read_samples, write_samples
from geo_diloco.runtime.storage.disk import atomic_write
from geo_diloco.runtime.wire.samples import SamplesInfo
from geo_diloco.runtime.wire.status import RunStatus


def adopt_report(folder: RunDir, own: RunStatus, syncers: RunStatus, log: EventLog) -> RunStatus:
    """Store what another syncer has measured beside the chain, and return the status with it.

    Call it once the founder has left. This machine's own answers from before the training come first.
    """
    measured = max((seq for seq, _, _ in own.heldout), default=-1)
    late = [(Seq(seq), loss) for seq, loss, _ in syncers.heldout if measured < seq <= own.seq]
    earlier = read_samples(folder) or SamplesInfo()
    with disk_failures(folder.root):
        if late:
            save_late_losses(folder, late, log)
        if syncers.samples is not None:
            own_facts = {
                "before": earlier.before or syncers.samples.before,
                "scores": earlier.with_scores(syncers.samples.scores).scores,
                "continues_fine_tune": earlier.continues_fine_tune or syncers.samples.continues_fine_tune,
                "best_snapshot": None,
            }
            write_samples(folder, syncers.samples.model_copy(update=own_facts))
        if folder.summary.exists():  # the owner's own absence was no outage of the run
            setbacks = syncers.setbacks and syncers.setbacks.model_dump()
            summary = json.loads(folder.summary.read_bytes()) | {"setbacks": setbacks}
            atomic_write(folder.summary, json.dumps(summary).encode())
    ended = ended_status(RunId(own.run), [folder]) or own
    return ended.model_copy(update={"loss_warning": syncers.loss_warning, "loss_problem": syncers.loss_problem})
