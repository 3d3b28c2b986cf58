"""A small BatchNorm CNN on scikit-learn's digits, and a site that trains it with its own data and loop.

    python -m tests.support.digits_cnn INVITE RUN_DIR SITE

A site trains on every other image until the run ends, and prints its replica's held-out accuracy as JSON.
"""

import json
import sys
from pathlib import Path

import torch
from torch import nn

import geo_diloco
from geo_diloco.models.digits import digits


class DigitsCnn(nn.Sequential):
    def __init__(self):
        layers = [nn.Conv2d(1, 8, 3, padding=1), nn.BatchNorm2d(8), nn.ReLU()]
        layers += [nn.Conv2d(8, 16, 3, stride=2, padding=1), nn.BatchNorm2d(16), nn.ReLU()]
        super().__init__(*layers, nn.Flatten(), nn.Linear(256, 10))

    def heldout_loss(self):
        """Does not switch to evaluation mode, like many users' own."""
        images, labels = digits(held_out=True)
        with torch.no_grad():
            return float(nn.functional.cross_entropy(self(images[:, None]), labels))


@geo_diloco.model_factory
def digits_cnn():
    return DigitsCnn()


def accuracy(model):
    images, labels = digits(held_out=True)
    with torch.no_grad():
        return float((model.eval()(images[:, None]).argmax(dim=1) == labels).float().mean())


def train_site(invite, run_dir, site):
    torch.manual_seed(site)
    images, labels = (each[site::2] for each in digits(held_out=False))
    with geo_diloco.join(invite, run_dir=run_dir, threads=1, pace_ms=30, elector=False) as peer:
        model = digits_cnn()
        optimizer = torch.optim.AdamW(model.parameters(), lr=3e-3)
        learner = peer.learner(model, optimizer)
        while True:
            batch = torch.randint(len(labels), (32,))
            loss = nn.functional.cross_entropy(model(images[batch, None]), labels[batch])
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            if learner.step(len(batch), loss):
                break
    print(json.dumps({"accuracy": accuracy(model), "steps": learner.num_steps}))


if __name__ == "__main__":
    train_site(sys.argv[1], Path(sys.argv[2]), int(sys.argv[3]))
