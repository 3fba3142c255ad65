"""A model that is large enough to count its copies."""

from __future__ import annotations

from torch import nn

WIDTH = 320


def wide():
    return nn.Sequential(nn.Linear(4, WIDTH), nn.Tanh(), nn.Linear(WIDTH, WIDTH), nn.Tanh(), nn.Linear(WIDTH, 1))


COPY = 4 * sum(p.numel() for p in wide().parameters())
