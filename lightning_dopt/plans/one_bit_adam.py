"""1-bit Adam: the module's own Adam, with one bit per parameter once its variance is known."""

from __future__ import annotations

from typing import Literal

from lightning_dopt._utils.checks import check_choice, check_int
from lightning_dopt._utils.hints import OrName
from lightning_dopt.compress import Identity, Phases, Sign
from lightning_dopt.compress.base import Compressor
from lightning_dopt.compress.memory import ErrorFeedback
from lightning_dopt.corrections import ClipLocal, FrozenAdam
from lightning_dopt.errors import RefusalError
from lightning_dopt.plan import Plan, Sync
from lightning_dopt.plans._options import method_options

_WHOLE_TENSOR = 2**31
"""A block that holds any tensor."""


@method_options
def one_bit_adam(
    dense_steps: int = 1000,
    stable: float | None = None,
    clip: float | None = None,
    codec: OrName[Compressor] | None = None,
    *,
    bias_correction: bool = True,
    scale: Literal["mean", "rms"] = "mean",
) -> Plan:
    """1-bit Adam: DDP with the module's Adam at first, then Adam with a frozen variance and a momentum of one bit per parameter.

    Use it for long runs with Adam or AdamW over slow links. It keeps all options of the module's optimizer. ``dense_steps`` should
    be 15 to 20 % of the run, and longer than the warm-up of the learning rate. An element without any gradient in these
    steps, such as the embedding of a rare token, has no variance and is never trained; a warning says so.

    DeepSpeed's optimizer is ``one_bit_adam(bias_correction=False, scale="rms")``. Without bias correction, steps with the frozen
    variance are ``1 / sqrt(1 - b2 ** dense_steps)`` times as long: 1.26 times after 1000 steps with ``b2 = 0.999``, 3.2 times after
    100. Multiply a learning rate of DeepSpeed by that to use it with the defaults. The scale changes no learning rate, because
    error feedback makes up for it.

    Args:
        dense_steps: Steps with uncompressed gradients, at least 1; then the variance is frozen.
        stable: Freeze earlier, once the variance changes by less than this factor; the authors use 0.96. ``None`` does not.
        clip: Largest L2 norm of each rank's gradient; ``None`` does not clip.
        codec: Compresses the momentum; ``None`` means ``Sign()``.
        bias_correction: Whether Adam's moments are corrected for their start at zero, as in torch.
        scale: Scale of the signs: the ``"mean"`` magnitude in blocks of 4096 elements, or ``"rms"``, the root mean square of each
            tensor.

    Raises:
        ValueError: an option out of range.

    Source: Tang et al., "1-bit Adam: Communication Efficient Large-Scale Training with Adam's Convergence Speed", arXiv 2102.02888.
    """
    assert not isinstance(codec, str)
    check_int("one_bit_adam", "dense_steps", dense_steps, 1)
    if check_choice("one_bit_adam", "scale", scale, ("mean", "rms")) == "rms":
        if codec is not None:
            raise RefusalError(f"one_bit_adam(scale='rms'): sets the codec, so leave out codec={codec!r}")
        codec = Sign(_WHOLE_TENSOR, scale="rms", layerwise=True)
    adam = FrozenAdam(dense_steps, stable, bias_correction=bias_correction)
    phases = Phases([Identity(), codec if codec is not None else Sign()], [dense_steps])
    clipping = [] if clip is None else [ClipLocal(clip)]
    return Plan([Sync(what="gradients", codec=ErrorFeedback(phases))], [*clipping, adam])
