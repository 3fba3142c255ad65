"""The perception task: each agent sees a part of a digit."""

from __future__ import annotations

import torch
from torch import Tensor

from ..digits import digits

PAIRS = 3
AGENTS = 2 * PAIRS


def band(pixels: Tensor, first: Tensor, rows: int) -> Tensor:
    """Return images of shape (..., 64) with only ``rows`` rows, from row ``first`` on; the others are zero."""
    row = torch.arange(64, device=pixels.device) // 8 - first[..., None]
    return pixels * ((row >= 0) & (row < rows))


def random_band(pixels: Tensor, rows: int) -> Tensor:
    """Return a band at a random height of each image."""
    return band(pixels, torch.randint(9 - rows, pixels.shape[:-1], device=pixels.device), rows)


def scenes(pixels: Tensor, labels: Tensor) -> tuple[Tensor, Tensor, Tensor, Tensor]:
    """Make one scene per image: six agents in random pairs, and a digit for each pair.

    One agent of a pair sees the whole digit, the other a band of three rows. No agent knows its partner.

    Returns:
        The views, shape (scenes, agents, 64); and for each agent its label, its partner, and whether its view is damaged.
    """
    device = pixels.device
    seat = torch.rand(len(pixels), AGENTS, device=device).argsort(1)
    picture = (torch.arange(len(pixels), device=device)[:, None] + seat // 2) % len(pixels)
    damaged = seat % 2 == 1
    views = torch.where(damaged[..., None], random_band(pixels[picture], 3), pixels[picture])
    return views, labels[picture], seat.argsort(1).gather(1, seat ^ 1), damaged


def held_out(times: int = 3) -> list[Tensor]:
    """Return the test images and labels, several times in different orders, since views are random."""
    pixels, labels = digits("test")
    order = torch.cat([torch.randperm(len(labels)) for _ in range(times)])
    return [pixels[order], labels[order]]
