"""Error memories: state around a compressor that compensates for its error.

One step of a memory, on a rank ``i`` with the signal ``s_i``, is ``load`` -> compress -> ``sent`` -> exchange ->
``received``. ``C_i`` is the decoded message of rank ``i`` times :meth:`Memory.scale`, and ``sum_j W_ij C_j`` the result of
the exchange. Memories are plain data; the engine owns their tensors, one dictionary per message.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Callable
from typing import TypeVar

import torch
from torch import Tensor

from lightning_dopt._utils.part import as_part
from lightning_dopt.compress.base import Codec, Compressor, Shape
from lightning_dopt.compress.packing import Packing
from lightning_dopt.errors import RefusalError

F = TypeVar("F", bound=Callable[..., Tensor])


def mixed_only(received: F) -> F:
    """Mark a :meth:`Memory.received` that reads neither ``own`` nor ``signal``: results may then overwrite the signal."""
    received.mixed_only = True  # type: ignore[attr-defined]
    return received


class Memory(Codec):
    """A compressor with a memory: state that compensates for the error of the compressor.

    Args:
        codec: the compressor.

    Raises:
        ValueError: ``codec`` is not a compressor, for example another memory.
    """

    keys: tuple[str, ...]
    """Names of the state tensors."""

    relative: bool = False
    """Whether the receiver needs its own value to decode a message; see :meth:`unwrap`."""

    gamma: float = 1.0
    """With :attr:`neighbor_copies`: step size from the own value towards the neighbors' copies, in (0, 1]."""

    moved: tuple[str, float] | None = None
    """If :meth:`sent` only adds ``own``, times a factor of 1 or -1, to one state tensor: its name and the factor.

    Messages may then be decoded directly into that tensor, with bitwise equal results, and :meth:`received` may get an
    empty tensor as ``own``, which it must not use. Subclasses that override :meth:`sent` are excluded from this.
    """

    def __init__(self, codec: Compressor) -> None:
        if isinstance(codec, Memory):
            raise RefusalError(f"{type(self).__name__}(codec={codec!r}): must be a compressor, memories do not nest")
        self.codec = as_part(type(self).__name__, "codec", codec, Compressor)

    @property
    def rereads(self) -> bool:
        """Whether it needs its signal or its own message again when the messages of others arrive; see :func:`mixed_only`."""
        return self.relative or not getattr(type(self).received, "mixed_only", False)

    @property
    def accumulates(self) -> bool:
        """Whether its state is one residual that :meth:`load` updates element by element and returns, and :meth:`received` ignores.

        Such a residual can be loaded in parts, and can be rounded without harm to other ranks.
        """
        return False

    def state(self, like: Tensor) -> dict[str, Tensor]:
        """Create the state for a signal like this: zeros of its shape and device, in float32 or its dtype if wider.

        A memory in half precision would lose small residuals next to large ones.
        """
        dtype = torch.promote_types(like.dtype, torch.float32)
        return {key: torch.zeros(like.shape, dtype=dtype, device=like.device) for key in self.keys}

    def scale(self, shape: Shape, codec: Compressor | None = None) -> float:
        """Factor on decoded messages of ``codec``: ``1 / (1 + omega)`` if it is unbiased and not a contraction, else 1.

        This makes it a contraction with ``delta = 1 / (1 + omega)``, which every memory here needs to be stable. ``codec``
        is the compressor of a tensor of this shape, by default :attr:`codec`; a compressor may delegate tensors to others.
        """
        codec = codec if codec is not None else self.codec
        omega = codec.variance(shape)
        return 1.0 if omega is None or codec.contraction(shape) is not None else 1.0 / (1.0 + omega)

    def relay(self) -> Memory | None:
        """Memory for the second compression of means, at the owner of a chunk (``transport="two_phase"``).

        Its :meth:`received` returns the messages ``y = mean C`` of the second phase unchanged. ``None`` if this memory does not
        support a second compression.
        """
        return None

    @abstractmethod
    def load(self, signal: Tensor, state: dict[str, Tensor]) -> Tensor:
        """Return the tensor to compress. May be a state tensor itself; ``signal`` is not modified."""

    def sent(self, own: Tensor, state: dict[str, Tensor]) -> None:
        """Update the state with ``own = C_i``, the scaled decoded message of this rank as the receivers get it.

        By default it is added to the tensor named by :attr:`moved`.
        """
        assert self.moved is not None, "a memory without `moved` must override `sent`"
        name, factor = self.moved
        state[name].add_(own, alpha=factor)

    def load_packed(self, signal: Tensor, state: dict[str, Tensor], packing: Packing) -> Tensor:
        """:meth:`load` for memories that need to know how the tensors are packed."""
        return self.load(signal, state)

    def sent_packed(self, own: Tensor, state: dict[str, Tensor], packing: Packing) -> None:
        """:meth:`sent` for memories that need to know how the tensors are packed."""
        self.sent(own, state)

    def in_phase(self, phase: int, codec: Compressor) -> Memory:
        """The same memory around the compressor of one phase of :class:`~lightning_dopt.compress.Phases`."""
        return type(self)(**{**self.arguments(), "codec": codec})

    def unwrap(self, decoded: Tensor, signal: Tensor) -> Tensor:
        """With :attr:`relative`: the sender's value, from the decoded message and this rank's own ``signal``."""
        return decoded

    @abstractmethod
    def received(self, mixed: Tensor, own: Tensor, signal: Tensor, state: dict[str, Tensor]) -> Tensor:
        """Return the mixed signals, given ``mixed = sum_j W_ij C_j`` and ``own = C_i``.

        May overwrite ``mixed``, but not the other arguments. With :attr:`partial` it is called on all ranks, also on those that
        sent nothing, with the weights that the messages have among those of all ranks; ``own`` may be empty.
        """


def as_compressor(codec: Codec) -> tuple[Compressor, Memory | None]:
    """Split the ``codec`` of a sync into its compressor and its memory, if it has one.

    Raises:
        ValueError: it is neither a compressor nor a memory.
    """
    if isinstance(codec, Memory):
        return codec.codec, codec
    if isinstance(codec, Compressor):
        return codec, None
    raise RefusalError(f"codec={codec!r}: must be a compressor or a memory around one")
