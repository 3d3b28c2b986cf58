"""Make a restored or extended run's founder its only elector.

The old electors are gone, so the run needs a reform. `restore` and `extend` only leave a request for it in the folder,
because the founder's new address and enrolment are not known before the node starts.
"""

from __future__ import annotations

from geo_diloco.errors import RunDirError
from geo_diloco.manifest import MonoMs, Seq, Term
from geo_diloco.node.context import NodeContext
from geo_diloco.node.folder.extension import read_extension
from geo_diloco.protocol.amendments import Amended, AmendmentOrder
from geo_diloco.protocol.election.machine import Election
from geo_diloco.protocol.messages import EntryHeader, Reform
from geo_diloco.runtime.wire.signed import Signed, seal_amendment, seal_entry

RESTORED_FILE = "restored"
"""The file that holds the backup location's highest reform number until the restored founder becomes the syncer."""


def pending_reform(ctx: NodeContext, election: Election, now: MonoMs) -> Signed | None:
    """Sign the reform that a restored or extended folder still needs."""
    path, head = ctx.run_dir.root / RESTORED_FILE, election.head
    header = EntryHeader(
        run=ctx.run, branch=election.branch, term=Term(1), seq=Seq(head.rank.seq + 1), prev=head.digest
    )
    extension = _signed_extension(ctx, header) if election.is_finished else None
    try:
        lineage = 1 + max(int(path.read_bytes()), head.rank.lineage)
    except FileNotFoundError:
        if extension is None:
            return None
        lineage = 1 + head.rank.lineage
    except ValueError as exc:
        raise RunDirError(f"{path} is damaged; restore the backup again into another folder") from exc
    reform = Reform(header=header, lineage=lineage, roster=(election.status(now).seat,), extension=extension)
    return seal_entry(reform, ctx.identity)


def _signed_extension(ctx: NodeContext, header: EntryHeader) -> Amended | None:
    if (wanted := read_extension(ctx.run_dir)) is None:
        return None
    order = AmendmentOrder(run=ctx.run, branch=header.branch, number=wanted.number, changes=wanted.changes)
    return Amended(
        seq=header.seq,
        branch=header.branch,
        owner=ctx.identity.peer_id,
        number=wanted.number,
        changes=wanted.changes,
        stretch=wanted.stretch,
        order=seal_amendment(order, ctx.identity),
        first_share=wanted.first_share,
    )
