"""The folder of a finished run."""

from __future__ import annotations

import json
from pathlib import Path

from geo_diloco.manifest import ModelSpec, PeerId, RunManifest, Seq
from geo_diloco.node.folder.rundir import RunDir
from geo_diloco.protocol.messages import Finished, Record
from geo_diloco.runtime.storage.store import ChainStore
from geo_diloco.runtime.wire.identity import Identity
from geo_diloco.runtime.wire.invite import Invite
from geo_diloco.runtime.wire.signed import seal_entry
from tests.support.runtime.samples import D1, header

MODEL = ModelSpec(factory="torch.nn:Identity")
MANIFEST = RunManifest(admission="open", nonce="00" * 16, founder=PeerId("44" * 32), model=MODEL)
RUN = MANIFEST.run_id()
LOCAL = Invite(run=RUN, bootstraps=("/ip4/127.0.0.1/tcp/1/p2p/Qm1",))


def folder(root: Path, *, finished: bool = True, standby: bool = False, killed: bool = False) -> Path:
    """Of a peer that has left: a manifest, and a chain that may have an end."""
    root.mkdir(parents=True)
    run_dir, identity = RunDir(root), Identity.load_or_create(root / "identity.key")
    run_dir.manifest.write_bytes(MANIFEST.canonical_bytes())
    if standby:
        run_dir.state.mkdir()
    if not killed:
        run_dir.summary.write_text(json.dumps({"finished": finished}))
    chain = ChainStore(run_dir.chain)
    prev = D1
    for seq in range(1, 4):
        end = Finished(header=header(seq, prev, RUN), reason="12 commits", tokens_total=34)
        more = Record(header=header(seq, prev, RUN), measured_seq=Seq(0), heldout_loss=2.5)
        signed = seal_entry(end if finished and seq == 3 else more, identity)
        chain.append(signed)
        prev = signed.digest
    chain.close()
    return root
