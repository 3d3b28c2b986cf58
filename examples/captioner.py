"""A tiny vision-language model and its generated data, for `09_vision_language.py`.

Image patches and bytes of text share one causal transformer. The patches come first, so a caption can attend to them.
"""

from __future__ import annotations

import argparse
from functools import cache
from pathlib import Path

import torch
from torch import Tensor, nn

import geo_diloco

SIZE, PATCH, WIDTH, TEXT_LENGTH = 12, 4, 48, 32
COLOURS = ("red", "green", "blue")
SHAPES = ("bar", "pole", "box")
_EXTENTS = ((2, 8), (8, 2), (6, 6))


def captioned_images(count: int, draws: torch.Generator) -> tuple[Tensor, Tensor]:
    """Return noisy pictures of one shape each, and captions such as "a red box"."""
    images = 0.1 * torch.randn(count, 3, SIZE, SIZE, generator=draws)
    choices = [torch.randint(limit, (count,), generator=draws).tolist() for limit in (3, 3, 5, 5)]
    captions = []
    for image, colour, shape, top, left in zip(images, *choices, strict=True):
        height, width = _EXTENTS[shape]
        image[colour, top : top + height, left : left + width] += 1
        captions.append(list(f"a {COLOURS[colour]} {SHAPES[shape]}".ljust(12).encode()))
    return images, torch.tensor(captions)


@cache
def _text() -> Tensor:
    return torch.tensor(list(Path(argparse.__file__).read_bytes()))


def text_rows(count: int, draws: torch.Generator, *, held_out: bool) -> Tensor:
    """Return passages of Python source code. The last tenth of the file is held out."""
    cut = len(_text()) * 9 // 10
    rows = (_text()[cut:] if held_out else _text()[:cut]).unfold(0, TEXT_LENGTH, 1)
    return rows[torch.randint(len(rows), (count,), generator=draws)]


class Captioner(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.patches = nn.Conv2d(3, WIDTH, PATCH, stride=PATCH)
        self.embed = nn.Embedding(256, WIDTH)
        self.positions = nn.Parameter(0.1 * torch.randn(TEXT_LENGTH, WIDTH))
        self.layers = nn.ModuleList(
            nn.TransformerEncoderLayer(WIDTH, 4, 2 * WIDTH, dropout=0.0, batch_first=True, norm_first=True)
            for _ in range(2)
        )
        self.head = nn.Sequential(nn.LayerNorm(WIDTH), nn.Linear(WIDTH, 256))

    def forward(self, tokens: Tensor, images: Tensor | None = None) -> Tensor:
        """Return the logits of each token's successor."""
        states = self.embed(tokens)
        if images is not None:
            states = torch.cat([self.patches(images).flatten(2).transpose(1, 2), states], dim=1)
        states = states + self.positions[: states.shape[1]]
        mask = nn.Transformer.generate_square_subsequent_mask(states.shape[1], device=states.device)
        for layer in self.layers:
            states = layer(states, mask, is_causal=True)
        return self.head(states[:, -tokens.shape[1] :])

    def loss(self, tokens: Tensor, images: Tensor | None = None) -> Tensor:
        return nn.functional.cross_entropy(self(tokens[:, :-1], images).flatten(0, 1), tokens[:, 1:].flatten())

    @torch.no_grad()
    def heldout_metrics(self) -> dict[str, float]:
        """The syncer calls this. A caption is right if every byte of it is the likeliest one."""
        draws = torch.Generator().manual_seed(0)
        images, captions = captioned_images(256, draws)
        right = (self(captions[:, :-1], images).argmax(dim=-1) == captions[:, 1:]).all(dim=1)
        caption_loss, text_loss = (
            float(self.loss(captions, images)),
            float(self.loss(text_rows(64, draws, held_out=True))),
        )
        return {
            "loss": caption_loss + text_loss,
            "caption accuracy": float(right.float().mean()),
            "text loss": text_loss,
        }


@geo_diloco.model_factory
def captioner() -> nn.Module:
    return Captioner()
