"""A training script with bfloat16 parameters: INVITE."""

import sys

import torch

import geo_diloco

if __name__ == "__main__":
    with geo_diloco.join(sys.argv[1]) as peer:
        model = peer.build_model().to(peer.device, torch.bfloat16)
        optimizer = torch.optim.AdamW(model.parameters(), lr=peer.manifest.inner.learning_rate)
        peer.attach(model, optimizer)
        for batch in peer.data():
            model(batch, labels=batch).loss.backward()
            optimizer.step()
            optimizer.zero_grad()
    assert {parameter.dtype for parameter in model.parameters()} == {torch.bfloat16}
