"""One small transformer that learns from text and from captioned images together.

    python examples/09_vision_language.py            # everything on this machine, under a minute
    python examples/09_vision_language.py INVITE     # what each learner does

The model and its data are in `captioner.py`. Each step has plain text and pictures of shapes with captions.
"""

from __future__ import annotations

import subprocess
import sys
import tempfile
from pathlib import Path

import torch
from captioner import captioned_images, text_rows

import geo_diloco

MANIFEST = Path(__file__).with_name("vision_language.toml")


def found_and_train(folder: Path, num_learners: int = 2) -> None:
    with geo_diloco.found(MANIFEST, run_dir=folder / "founder") as founder:
        learn = [sys.executable, __file__, str(founder.run_dir / "invite-learner.txt")]
        learners = [subprocess.Popen([*learn, str(folder / f"learner-{i}")]) for i in range(num_learners)]
        founder.wait_finished()
        for learner in learners:
            learner.wait()
        status = founder.status()
    print(f"held-out loss: {status['heldout'][0][1]:.3f} before, {status['heldout'][-1][1]:.3f} after")
    for name, value in status["metrics"].items():
        print(f"{name}: {value:.3f}")


def learn(invite: str, run_dir: str | None = None) -> None:
    draws = torch.Generator()
    draws.seed()  # each learner gets its own examples
    with geo_diloco.join(invite, run_dir=run_dir, threads=1) as peer:
        model = peer.build_model().to(peer.device)
        optimizer = torch.optim.AdamW(model.parameters(), lr=peer.manifest.inner.learning_rate)
        learner = peer.learner(model, optimizer)
        while True:
            images, captions = (each.to(peer.device) for each in captioned_images(16, draws))
            text = text_rows(4, draws, held_out=False).to(peer.device)
            loss = model.loss(captions, images) + model.loss(text)
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            if learner.step(tokens=len(images) + len(text), loss=loss):
                break


if __name__ == "__main__":
    if len(sys.argv) > 1:
        learn(*sys.argv[1:3])
    else:
        with tempfile.TemporaryDirectory() as temporary:
            found_and_train(Path(temporary))
