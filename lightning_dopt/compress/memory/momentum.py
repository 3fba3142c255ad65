"""Momentum before compression: Deep Gradient Compression (DGC) and Global Momentum Fusion (GMF)."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

from lightning_dopt._utils.checks import check_flag, check_float
from lightning_dopt.compress._wire import in_tiles
from lightning_dopt.compress.base import Compressor
from lightning_dopt.compress.compose import Compose
from lightning_dopt.compress.dense import Identity
from lightning_dopt.compress.dense_below import DenseBelow
from lightning_dopt.compress.memory.base import Memory, mixed_only
from lightning_dopt.compress.memory.error_feedback import ErrorFeedback
from lightning_dopt.compress.packing import Packing
from lightning_dopt.compress.phases import Phases
from lightning_dopt.compress.sparse import TopK
from lightning_dopt.compress.sparse_blocks import BlockTopK
from lightning_dopt.errors import RefusalError


class DGC(Memory):
    """Deep Gradient Compression: accumulates momentum steps instead of gradients until they are sent (momentum correction).

    ``u <- momentum u + g``, ``v <- v + u``, ``c = C(v)``, ``v <- v - c``, result ``mean c``; Nesterov:
    ``u <- momentum (u + g)``, ``v <- v + u + g``. With ``masking`` the momentum of coordinates just sent is set to zero, so that
    stale momentum does not move them further. The inner optimizer should be plain SGD: momentum is applied here, and optimizers
    that normalize by the size of gradients (Adam) do not fit. Two extra vectors. Without momentum it is ``ErrorFeedback``.

    Args:
        codec: a sparsifier, such as ``TopK``.
        momentum: in [0, 1).
        nesterov: whether to use Nesterov momentum.
        masking: whether to reset the momentum of sent elements (momentum factor masking). Uncompressed tensors
            (``DenseBelow``) keep theirs, so they have plain momentum; ``TopK(1.0)`` resets all of it.

    Raises:
        ValueError: ``codec`` is not a compressor or ``momentum`` outside [0, 1).

    Source: Lin, Han, Mao, Wang, Dally, "Deep Gradient Compression", arXiv 1712.01887;
    its clipping is ``ClipLocal(norm, spread=True)``, its warm-up ``Phases``, both in ``plans.dgc``.
    """

    keys: tuple[str, ...] = ("momentum", "velocity")

    def __init__(self, codec: Compressor, momentum: float = 0.9, nesterov: bool = False, masking: bool = True) -> None:
        super().__init__(codec)
        self.momentum = check_float("DGC", "momentum", momentum, 0.0, 1.0, open_high=True)
        self.nesterov = check_flag(type(self).__name__, "nesterov", nesterov)
        self.masking = check_flag(type(self).__name__, "masking", masking)

    def load(self, signal: Tensor, state: dict[str, Tensor]) -> Tensor:
        """Add the gradient to ``u`` and ``v``; returns ``v`` in place."""
        for g, u, v in in_tiles(signal, state["momentum"], state["velocity"]):
            if self.nesterov:
                v.add_(u.add_(g).mul_(self.momentum)).add_(g)
            else:
                v.add_(u.mul_(self.momentum).add_(g))
        return state["velocity"]

    def sent(self, own: Tensor, state: dict[str, Tensor]) -> None:
        """``v <- v - c``; ``u <- 0`` at sent elements."""
        state["velocity"].sub_(own)
        if self.masking:
            state["momentum"].masked_fill_(own != 0, 0.0)

    def relay(self) -> Memory:
        """Error feedback without momentum, which the messages of the ranks contain already."""
        return ErrorFeedback(self.codec)

    def sent_packed(self, own: Tensor, state: dict[str, Tensor], packing: Packing) -> None:
        """:meth:`sent`, but uncompressed tensors keep their momentum."""
        scratch = own.new_empty(0)
        for piece in packing.pieces:
            masks = self.masking and not isinstance(piece.codec, Identity)
            for first, last in piece.stretches:
                for c, u, v in in_tiles(own[first:last], state["momentum"][first:last], state["velocity"][first:last]):
                    v.sub_(c)
                    if masks:  # a product takes a fifth of the time of masked_fill_
                        u.mul_(torch.eq(c, 0, out=scratch.resize_(c.shape)))

    @mixed_only
    def received(self, mixed: Tensor, own: Tensor, signal: Tensor, state: dict[str, Tensor]) -> Tensor:
        """Return the mixed messages."""
        return mixed


class DecoupledMomentum(Memory):
    """Momentum that decays only where it is sent: ``m <- m + g``, ``c = C(m)``, ``m <- m - (1 - momentum) c``, result ``mean c``.

    What the compressor leaves out stays in ``m`` as a whole, like the residual of error feedback. If it leaves out nothing, the
    result is the momentum of SGD. Tensors that are sent uncompressed (``DenseBelow``) have none: their result is the mean gradient,
    for an optimizer with momentum of its own.

    Args:
        codec: a contractive compressor, such as ``LowRank``.
        momentum: in [0, 1).

    Raises:
        ValueError: ``codec`` is not a compressor or ``momentum`` outside [0, 1).

    Source: Ahn et al., "Dion: Distributed Orthonormalized Updates", arXiv 2504.05295, algorithm 1.
    """

    keys = ("momentum",)

    def __init__(self, codec: Compressor, momentum: float = 0.95) -> None:
        super().__init__(codec)
        self.momentum = check_float("DecoupledMomentum", "momentum", momentum, 0.0, 1.0, open_high=True)

    def load(self, signal: Tensor, state: dict[str, Tensor]) -> Tensor:
        """``m <- m + g``, returned in place."""
        return state["momentum"].add_(signal)

    def sent(self, own: Tensor, state: dict[str, Tensor]) -> None:
        """``m <- m - (1 - momentum) c``."""
        state["momentum"].sub_(own, alpha=1.0 - self.momentum)

    def sent_packed(self, own: Tensor, state: dict[str, Tensor], packing: Packing) -> None:
        """:meth:`sent`; uncompressed tensors keep nothing."""
        self.sent(own, state)
        for piece in packing.pieces:
            if isinstance(piece.codec, Identity):
                for first, last in piece.stretches:
                    state["momentum"][first:last] = 0.0

    @mixed_only
    def received(self, mixed: Tensor, own: Tensor, signal: Tensor, state: dict[str, Tensor]) -> Tensor:
        """Return the mixed messages."""
        return mixed


class GMF(DGC):
    """:class:`DGC` that selects elements by their local and their global importance, measured by a shared momentum.

    ``u`` and ``v`` are those of DGC. The elements of ``v`` with the largest score
    ``(1 - fusion) |v| / ||v|| + fusion |m| / ||m||`` are sent, where ``m <- global_momentum m + mean c`` is equal on all ranks. On
    heterogeneous data ranks select different elements, so the union of their selections grows; ``m`` makes the selections more
    similar. Norms are those of the elements to select from. Three extra vectors.

    Elements that were sent tend to be selected again: the larger ``fusion``, the longer the others wait. With 1 they would wait
    forever and their memory would grow without bound, so 1 is refused. With ``TopK(0.1)``, four ranks and constant gradients, all
    elements were sent up to 0.3, and from 0.6 on seven in ten were never sent. With noise of three times the size of the gradients,
    0.6 left out none and 0.9 a quarter in 500 steps.

    Args:
        codec: ``TopK`` or ``BlockTopK``, alone, first in a ``Compose``, in ``DenseBelow`` or in ``Phases``.
        momentum: momentum of the rank, in [0, 1).
        fusion: ``tau``, weight of the shared momentum, in [0, 1); with 0 it is :class:`DGC`. A sequence has one value for
            each phase of ``codec``.
        global_momentum: decay of the shared momentum, in [0, 1).
        nesterov: as in :class:`DGC`.
        masking: as in :class:`DGC`.

    Raises:
        ValueError: a codec that does not select elements by magnitude, a number out of range, or a sequence ``fusion`` without
            exactly one value for each phase.

    Source: Kuo, Kuo, Lin, "Improving Federated Learning Communication Efficiency with Global Momentum Fusion for Gradient
    Compression Schemes", arXiv 2211.09320; the sum of magnitudes as in the authors' code.
    """

    keys = ("momentum", "velocity", "shared")

    def __init__(
        self,
        codec: Compressor,
        momentum: float = 0.9,
        fusion: float | Sequence[float] = 0.3,
        global_momentum: float = 0.9,
        nesterov: bool = False,
        masking: bool = True,
    ) -> None:
        super().__init__(codec, momentum, nesterov, masking)
        phases = codec.codecs if isinstance(codec, Phases) else [codec]
        given = list(fusion) if isinstance(fusion, Sequence) else [fusion]
        fusions = [check_float("GMF", "fusion", f, 0.0, 1.0, open_high=True) for f in given]
        if isinstance(fusion, Sequence) and len(fusions) != len(phases):
            raise RefusalError(
                f"GMF(fusion={fusion!r}): must have {len(phases)} numbers, one for each phase of codec={codec!r}"
            )
        self.fusion: float | list[float] = fusions if isinstance(fusion, Sequence) else fusions[0]
        self.global_momentum = check_float("GMF", "global_momentum", global_momentum, 0.0, 1.0, open_high=True)
        for choice in phases:
            if not isinstance(_selector(choice), TopK | BlockTopK):
                raise RefusalError(f"GMF(codec={codec!r}): must select elements by magnitude, as TopK and BlockTopK do")

    def in_phase(self, phase: int, codec: Compressor) -> GMF:
        """See :meth:`Memory.in_phase`; uses the fusion of that phase."""
        fusion = self.fusion[phase] if isinstance(self.fusion, list) else self.fusion
        return GMF(codec, self.momentum, fusion, self.global_momentum, self.nesterov, self.masking)

    def load(self, signal: Tensor, state: dict[str, Tensor]) -> Tensor:
        """``v`` at the elements with the largest scores, zero elsewhere."""
        codec = self.codec.last if isinstance(self.codec, Phases) else self.codec
        return self._chosen(super().load(signal, state), state["shared"], codec)

    def load_packed(self, signal: Tensor, state: dict[str, Tensor], packing: Packing) -> Tensor:
        """:meth:`load` for each part of the message; uncompressed parts are sent whole."""
        v, shared = super().load(signal, state), state["shared"]
        message = v.clone()
        for piece in packing.pieces:
            if not isinstance(piece.codec, Identity):
                piece.give(self._chosen(piece.take(v), piece.take(shared), piece.codec), message)
        return message

    def _chosen(self, v: Tensor, shared: Tensor, codec: Compressor) -> Tensor:
        fusion = self.fusion[-1] if isinstance(self.fusion, list) else self.fusion
        norm = shared.norm().double()
        # Without a shared momentum the order is that of v.
        factor = torch.where(norm > 0, fusion * v.norm().double() / norm, 0.0)
        score = v.abs().mul_(1.0 - fusion).add_(shared.abs().mul_(factor))
        return v * (_selector(codec).roundtrip(score) != 0)

    @mixed_only
    def received(self, mixed: Tensor, own: Tensor, signal: Tensor, state: dict[str, Tensor]) -> Tensor:
        """Return the mixed messages, and add them to ``m``."""
        state["shared"].mul_(self.global_momentum).add_(mixed)
        return mixed


def _selector(codec: Compressor) -> Compressor:
    inner = codec.codec if isinstance(codec, DenseBelow) else codec
    return inner.first if isinstance(inner, Compose) else inner
