"""Make a restored founder the run's only elector.

A backup's electors are gone, so the run needs a reform. `restore` only leaves a request for it in the folder, because
the new seat's address and enrolment are not known before the node starts.
"""

from __future__ import annotations

from geo_diloco.errors import RunDirError
from geo_diloco.manifest import MonoMs, Seq, Term
from geo_diloco.node.host.context import NodeContext
from geo_diloco.protocol.election.machine import Election
from geo_diloco.protocol.messages import EntryHeader, Reform
from geo_diloco.runtime.wire.signed import Signed, seal_entry

RESTORED_FILE = "restored"
"""Holds the highest reform number at the backup location, until the restored founder has served."""


def pending_reform(ctx: NodeContext, election: Election, now: MonoMs) -> Signed | None:
    """Sign the reform that a restored folder still needs."""
    path, head = ctx.run_dir.root / RESTORED_FILE, election.head
    try:
        lineage = 1 + max(int(path.read_bytes()), head.rank.lineage)
    except FileNotFoundError:
        return None
    except ValueError as exc:
        raise RunDirError(f"{path} is damaged; restore the backup again into another folder") from exc
    header = EntryHeader(
        run=ctx.run, branch=election.branch, term=Term(1), seq=Seq(head.rank.seq + 1), prev=head.digest
    )
    return seal_entry(Reform(header=header, lineage=lineage, roster=(election.status(now).seat,)), ctx.identity)
