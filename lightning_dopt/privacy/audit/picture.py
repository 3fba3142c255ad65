"""Figures of original and reconstructed images."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

import torch
from torch import Tensor

from lightning_dopt.errors import RefusalError
from lightning_dopt.privacy.audit.finding import Finding

MOST = 8
"""Images per row."""


def draw(finding: Finding, path: str | Path) -> Path:
    """Draw the originals, the guesses without messages and the reconstructions, one below the other.

    Args:
        finding: Result of an audit of images, of shape (height, width), or (channels, height, width) with 1 or 3 channels.
        path: The output file; its ending, such as ``.png``, selects the format. Folders are created.

    Returns:
        The path written.

    Raises:
        ValueError: the inputs are no images.
        ImportError: matplotlib is not installed; the message names the command that installs it.
    """
    rows = {
        "original": finding.originals,
        "guess without messages": finding.guesses,
        "from the message": finding.reconstructions,
    }
    return draw_rows(rows, path)


def draw_rows(rows: Mapping[str, Tensor], path: str | Path) -> Path:
    """Draw rows of images with their titles; see :func:`draw`. All have the range of the first row."""
    try:
        from matplotlib.figure import Figure
    except ImportError:
        raise ImportError("figures of an audit need matplotlib: pip install matplotlib") from None
    first = next(iter(rows.values()))
    low, high = float(first.min()), float(first.max())
    images = {title: [_image(x, low, high) for x in row[:MOST]] for title, row in rows.items()}
    columns = max(map(len, images.values()))
    figure = Figure(figsize=(1.1 * columns + 1.6, 1.15 * len(rows)), layout="constrained")
    axes = figure.subplots(len(rows), columns, squeeze=False)
    for line, (title, row) in zip(axes, images.items(), strict=True):
        for axis, image in zip(line, row, strict=False):
            axis.imshow(image.numpy(), cmap="gray", vmin=0.0, vmax=1.0)
        for axis in line:
            axis.set_xticks([])
            axis.set_yticks([])
            axis.spines[:].set_visible(False)
        line[0].set_ylabel(title.replace(" without", "\nwithout"), rotation=0, ha="right", va="center", fontsize=9)
    target = Path(path)
    target.parent.mkdir(parents=True, exist_ok=True)
    figure.savefig(target, dpi=110, bbox_inches="tight")  # titles may be wider than planned
    return target


def _image(x: Tensor, low: float, high: float) -> Tensor:
    """An image for matplotlib, in [0, 1]."""
    if x.dim() == 3 and len(x) in (1, 3):
        x = x[0] if len(x) == 1 else x.movedim(0, -1)
    if x.dim() < 2 or (x.dim() == 3 and x.shape[-1] != 3) or x.dim() > 3:
        raise RefusalError(f"only images can be drawn, and these inputs have shape {tuple(x.shape)}")
    scaled: Tensor = (x.detach().cpu().float() - low) / max(high - low, 1e-12)
    return torch.clamp(scaled, 0.0, 1.0)
