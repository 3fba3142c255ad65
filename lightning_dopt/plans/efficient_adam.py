"""Efficient-Adam: each rank takes a step of its own optimizer, and ranks average these steps in one bit per parameter."""

from __future__ import annotations

from lightning_dopt._utils.hints import OrName
from lightning_dopt.compress import DRIVE
from lightning_dopt.compress.base import Compressor
from lightning_dopt.compress.memory import ErrorFeedback
from lightning_dopt.plan import Plan, Sync
from lightning_dopt.plans._options import method_options


@method_options
def efficient_adam(codec: OrName[Compressor] | None = None) -> Plan:
    """Efficient-Adam: average the steps of each rank's own Adam, in one bit per parameter with error feedback.

    Use it for long runs over slow links if replicas must be equal after every step. It has no uncompressed phase. The module's
    optimizer takes the steps, so all of its options and gradient clipping work; they act on the gradient of each rank. Its moments
    are never sent.

    Each rank divides by its own variance. On non-IID data the mean of such steps is not the step for the mean gradient, so use
    :func:`compressed_ddp` there.

    Args:
        codec: Compresses the steps; ``None`` means ``DRIVE()``.

    Raises:
        ValueError: ``codec`` is not a compressor.

    Source: Chen, Shen, Liu, Luo, "Efficient-Adam: Communication-Efficient Distributed Adam", arXiv 2205.14473. The compressor is
    our choice. The paper's server compresses the mean again; here ranks do so where two phases save bytes.
    """
    assert not isinstance(codec, str)
    return Plan([Sync(signal="delta", codec=ErrorFeedback(codec if codec is not None else DRIVE()))])
