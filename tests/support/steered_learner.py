"""A training script that prints each step's rate and sequences: INVITE RUN_DIR."""

import json
import sys

import torch

import geo_diloco


def main(invite: str, run_dir: str) -> None:
    with geo_diloco.join(invite, run_dir=run_dir, threads=1, pace_ms=50) as peer:
        model = peer.build_model()
        optimizer = torch.optim.AdamW(model.parameters(), lr=peer.manifest.inner.learning_rate)
        learner = peer.learner(model, optimizer)
        for batch in peer.data():
            loss = model(input_ids=batch, labels=batch).loss
            (loss * peer.loss_scale).backward()
            optimizer.step()
            optimizer.zero_grad()
            rows = [bytes(row).decode("latin-1") for row in batch.tolist()]
            step = {"rank": peer.rank, "rate": optimizer.param_groups[0]["lr"], "scale": peer.loss_scale, "rows": rows}
            sys.stdout.write(json.dumps(step) + "\n")
            sys.stdout.flush()
            if learner.step(batch.numel(), loss):
                break


if __name__ == "__main__":
    main(*sys.argv[1:])
