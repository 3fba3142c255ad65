"""The arithmetic of a site, in the memory of the host: anchors, outer optimizers, error feedback, messages."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor

from lightning_dopt.compress.memory import as_compressor
from lightning_dopt.sites import trees
from lightning_dopt.sites.client import DamagedError
from lightning_dopt.sites.layout import Fragment, Piece
from lightning_dopt.sites.log import Offer

FINGERPRINT = 256
"""Values of a fragment that sites compare."""
TOLERANCE = 1e-4
"""Relative distance of fingerprints above which a site reloads. Unlike hardware differs by about 1e-7."""


class Anchor:
    """The anchor of a fragment with its outer optimizer, which all sites share, and this site's error feedback.

    Args:
        fragment: Its layout.
        values: The start; it is taken over.
    """

    def __init__(self, fragment: Fragment, values: Tensor) -> None:
        self.fragment, self.values = fragment, values
        self._views = [field.of(values) for field in fragment.fields]
        outer = fragment.sync.outer
        self.optimizer = outer.build(self._views) if outer is not None else None
        self._memory = as_compressor(fragment.sync.codec)[1]
        self.residuals = self._memory.state(values) if self._memory is not None else {}
        count = 0 if fragment.buffers else min(FINGERPRINT, fragment.numel)
        generator = torch.Generator().manual_seed(0)
        self._places = torch.randint(max(fragment.numel, 1), (count,), generator=generator, device="cpu")

    def change(self, live: Tensor) -> Tensor:
        """Return ``anchor - live``; for buffers their values, without infinities that they have always had, as in masks.

        A late change of running statistics would be added to statistics that have moved as far already.
        """
        return live.where(self.values.isfinite(), 0.0) if self.fragment.buffers else self.values - live

    def encode(self, change: Tensor, step: int, site: int) -> tuple[dict[int, Tensor], float]:
        """Return the messages of a change by piece, and the squared norm of what they decode to. Updates error feedback."""
        messages, square = {}, 0.0
        for piece in self.fragment.pieces:
            values = change[piece.start : piece.stop]
            state = {name: residual[piece.start : piece.stop] for name, residual in self.residuals.items()}
            if self._memory is not None:
                values = self._memory.load(values, state)
            messages[piece.number] = message = piece.encode(values, step, site)
            own = piece.zeros()
            piece.decode_add(message, step, own, 1.0)
            if self._memory is not None:
                self._memory.sent(own, state)
            square += _square(piece, own)
        return messages, square

    def forget(self) -> None:
        """Clear error feedback, after the change that it belongs to was left out."""
        for residual in self.residuals.values():
            residual.zero_()

    def step(self, direction: Tensor, plain: bool = False) -> None:
        """Take the outer step with the combined changes of a round; ``plain`` moves to the mean of the sites instead."""
        if self.fragment.buffers:  # constants stay exact, although weights of thirds are rounded
            stays = direction.isclose(self.values, 4 * torch.finfo(direction.dtype).eps, 0.0)
            self.values.copy_(self.values.where(stays | ~(self.values + direction).isfinite(), direction))
            return
        if self.optimizer is None or plain:
            self.values.sub_(direction)
            return
        for view, field in zip(self._views, self.fragment.fields, strict=True):
            view.grad = field.of(direction)
        self.optimizer.step()
        self.optimizer.zero_grad()

    def fingerprint(self) -> list[float]:
        """Return some values, the same ones at all sites."""
        return [float(f"{value:.8g}") for value in self.values[self._places].nan_to_num().tolist()]

    def shared(self) -> bytes:
        """Return what a snapshot holds of it."""
        optimizer = self.optimizer.state_dict() if self.optimizer is not None else None
        return trees.pack({"anchor": self.values, "optimizer": optimizer})

    def load_shared(self, state: Mapping[str, Any]) -> None:
        """Continue from the unpacked result of :meth:`shared`."""
        self.values.copy_(state["anchor"])
        if self.optimizer is not None:
            self.optimizer.load_state_dict(state["optimizer"])


def _square(piece: Piece, values: Tensor) -> float:
    """Return the squared norm of parameters; buffers have other units, and count only if they are not finite."""
    square = float(torch.linalg.vector_norm(values, dtype=torch.float64)) ** 2
    return 0.0 if piece.fragment.buffers and math.isfinite(square) else square


def fingerprint(anchors: Iterable[Anchor]) -> tuple[float, ...]:
    """Return the fingerprint of the anchors of a round."""
    return tuple(value for anchor in anchors for value in anchor.fingerprint())


def agrees(own: Sequence[float], common: Sequence[float]) -> bool:
    """Return whether a site's fingerprint is that of a record, up to rounding."""
    return len(own) != len(common) or math.dist(own, common) <= TOLERANCE * math.hypot(*common)


def message_of(content: bytes, nbytes: int) -> Tensor:
    """Return the message in the object of a piece.

    Raises:
        DamagedError: it holds something else.
    """
    message = trees.unpack(content)
    if not isinstance(message, Tensor) or message.dtype != torch.uint8 or message.shape != (nbytes,):
        raise DamagedError(f"no message of {nbytes} bytes")
    return message


def measured(piece: Piece, message: Tensor, step: int) -> float:
    """Return the squared norm of the values in another site's message; it is not finite if they are not.

    Raises:
        DamagedError: it cannot be decoded.
    """
    values = piece.zeros()
    try:
        piece.decode_add(message, step, values, 1.0)
    except (RuntimeError, IndexError, ValueError) as error:
        raise DamagedError(str(error)) from error
    return _square(piece, values)


def combine(piece: Piece, messages: Sequence[tuple[Offer, Tensor]], out: Tensor, scale: float = 1.0) -> None:
    """Combine messages into ``out``, which is zero, by the rule of the sync and with the weights of their offers."""
    decoders = [(offer.weight * scale, partial(piece.decode_add, message, offer.step)) for offer, message in messages]
    piece.fragment.sync.combine(decoders, out)
