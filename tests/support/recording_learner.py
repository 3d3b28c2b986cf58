"""A training script that records the first epoch's sequences from `peer.data()`: INVITE RUN_DIR RECORD PACE_MS."""

from __future__ import annotations

import sys
from pathlib import Path

import torch

import geo_diloco
from geo_diloco.node.loader.ahead import ReadAhead


def watch_epochs(num_shares: int, listing: Path) -> dict[bytes, int]:
    """Note the epoch in which each sequence is read. The first learner also lists the whole first epoch."""
    epochs: dict[bytes, int] = {}
    original = ReadAhead.sequences

    def sequences(source: ReadAhead, share: int, epoch: int, cursor: int):
        if not listing.exists():
            rows = (row for each in range(num_shares) for row, _ in original(source, each, 0, 0))
            listing.write_bytes(b"".join(bytes(row.tolist()) for row in rows))
        for row, after in original(source, share, epoch, cursor):
            epochs[bytes(row.tolist())] = epoch
            yield row, after

    ReadAhead.sequences = sequences
    return epochs


def main(invite: str, run_dir: str, record: str, pace_ms: str) -> None:
    with (
        Path(record).open("ab", buffering=0) as file,
        geo_diloco.join(invite, run_dir=run_dir, threads=1, pace_ms=int(pace_ms), elector=False) as peer,
    ):
        epochs = watch_epochs(peer.manifest.data.leased_shares, Path(record).with_name("epoch"))
        model = peer.build_model()
        optimizer = torch.optim.AdamW(model.parameters())
        learner = peer.learner(model, optimizer)
        for batch in peer.data():
            file.write(b"".join(row for row in map(bytes, batch.tolist()) if epochs[row] == 0))
            model(input_ids=batch, labels=batch).loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            if learner.step(batch.numel()):
                break


if __name__ == "__main__":
    main(*sys.argv[1:])
