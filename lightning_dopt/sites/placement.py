"""Whether a site can keep its anchors on the device that trains. The shared model must have the bits of the other sites."""

from __future__ import annotations

import torch
from torch import Tensor

from lightning_dopt.compress.memory import as_compressor
from lightning_dopt.engine import own_steps
from lightning_dopt_command.store.log import Offer

from . import anchors
from .fragments import FlatFragment
from .layout import Layout

_SHAPES = {"matrix": (96, 160), "vector": (37,)}
"""Of a trial. The odd length reaches the last elements, for which a CPU has other instructions."""
_ROUNDS = 3
_SITES = 3


def state_bytes(layout: Layout) -> int:
    """Return the most bytes that a site keeps for the rounds of its parameters."""
    fragments = [fragment for fragment in layout.fragments if not fragment.buffers]
    total = 0
    for fragment in fragments:
        _, memory = as_compressor(fragment.sync.codec)
        vectors = 1 + (fragment.sync.outer is not None) + (memory is not None)
        total += fragment.numel * (vectors * fragment.dtype.itemsize + own_steps.DTYPE.itemsize)
    # A fragment in flight has a copy of the sent weights, the mean of the changes, and the difference that is merged.
    return total + 3 * max(fragment.numel * fragment.dtype.itemsize for fragment in fragments)


def gives_bits_of_host(layout: Layout, device: torch.device) -> bool:
    """Try whether a device decodes messages and takes outer steps exactly as the host does."""
    for fragment in layout.fragments:
        if fragment.buffers:
            continue
        # The kernels for products of matrices depend on their size, so a small trial says nothing about them.
        if fragment.sync.outer is not None and not fragment.sync.outer.sharded:
            return False
        try:
            if not torch.equal(_after_trial(fragment, device), _after_trial(fragment, torch.device("cpu"))):
                return False
        except (RuntimeError, TypeError):  # a component that runs only on a CPU
            return False
    return True


def _after_trial(model: FlatFragment, device: torch.device) -> Tensor:
    """Return a small anchor after some rounds with all kinds of messages, which are encoded on the host."""
    fragment = FlatFragment(model.sync, _SHAPES, model.dtype, model.seed)
    fragment.slot = model.slot
    fragment.mean_codec = model.mean_codec
    fragment.cut(0, None)
    generator = torch.Generator().manual_seed(0)

    def drawn(count: int) -> Tensor:
        return torch.randn(count, generator=generator, dtype=fragment.dtype, device="cpu")

    anchor = anchors.Anchor(fragment, drawn(fragment.numel).to(device), sends=False)
    for step in range(1, _ROUNDS + 1):
        direction = torch.zeros_like(anchor.values)
        for piece in fragment.pieces:
            part = direction[piece.start : piece.stop]
            offers = [Offer("0-0", "", step, weight=1 / _SITES, signs=bool(site % 2)) for site in range(_SITES)]
            messages = [piece.of(offer).encode(drawn(piece.numel), step, 0) for offer in offers]
            anchors.combine(piece, list(zip(offers, messages, strict=True)), part)
            piece.decode_add(piece.encode(drawn(piece.numel), step, 0, mean=True), step, part, 1.0, mean=True)
        anchor.step(direction, is_tail=False, written=False, replicas=_SITES)
    return anchor.values.cpu()
