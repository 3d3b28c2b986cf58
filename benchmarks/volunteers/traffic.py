"""Count the copies of each update and of the weights that a run's servers send, to peers and to a bucket."""

from __future__ import annotations

from collections import Counter
from pathlib import Path
from typing import Any

SENT = "sent.log"
KINDS = ("update", "weights", "file")


def record_sending(root: Path) -> None:
    """Make this process log each blob that it begins to send. A transfer that breaks off counts in full."""
    from geo_diloco.runtime.server.blobs import BlobRoutes

    def record(kind: str, ref: Any, size: int) -> None:
        with (root / SENT).open("a", encoding="ascii") as log:
            log.write(f"{kind} {ref.digest} {ref.size} {size}\n")

    send = BlobRoutes._send

    def send_to_peer(routes: Any, request: Any, ref: Any, parts: Any, **options: Any) -> Any:
        ctx = routes._port._ctx
        kind = "file" if ctx.assets.blobs.has(ref) else "update" if ref.digest in ctx.chain.updates else "weights"
        if size := int(options["headers"].get("Content-Length", 0)):
            record(kind, ref, size)
        return send(routes, request, ref, parts, **options)

    BlobRoutes._send = send_to_peer
    try:
        from geo_diloco.node.publishing.blobs import PublishedBlobs
    except ImportError:  # a release without --publish
        return
    upload = PublishedBlobs._upload

    def send_to_bucket(blobs: Any, ref: Any, store: Any, kind: str, *rest: Any) -> Any:
        record(kind, ref, ref.size)
        return upload(blobs, ref, store, kind, *rest)

    PublishedBlobs._upload = send_to_bucket


def traffic_figures(root: Path) -> dict[str, Any]:
    """Copies are the bytes that were sent, over the size of the different blobs that somebody has downloaded."""
    sent = Counter[str]()
    sizes: dict[str, dict[str, int]] = {kind: {} for kind in KINDS}
    for line in (root / SENT).read_text("ascii").splitlines():
        kind, digest, size, num_bytes = line.split()
        sent[kind] += int(num_bytes)
        sizes[kind][digest] = int(size)
    return {
        "copies": {kind: round(sent[kind] / sum(sizes[kind].values()), 2) for kind in KINDS if sizes[kind]},
        "blob_megabytes": {kind: round(sent[kind] / 1e6, 1) for kind in KINDS},
    }
