"""DeMo: decoupled momentum, of which only the largest frequencies are sent."""

from __future__ import annotations

from lightning_dopt._utils.checks import check_int
from lightning_dopt._utils.hints import OrName
from lightning_dopt.combine import MeanOfSenders
from lightning_dopt.compress import Compose, DCTTopK
from lightning_dopt.compress.base import Compressor
from lightning_dopt.compress.memory import ErrorFeedback
from lightning_dopt.corrections import ClipLocal, SignStep
from lightning_dopt.plan import Plan, Sync
from lightning_dopt.plans._options import method_options


@method_options
def demo(
    k: int = 32,
    chunk: int = 64,
    beta: float = 0.999,
    clip: float | None = None,
    codec: OrName[Compressor] | None = None,
) -> Plan:
    """DeMo: each rank keeps its own momentum, and sends and removes its ``k`` largest frequencies in every chunk.

    Use it for data parallel training over slow links, with messages of about a hundredth of the model. Learning rate, its
    schedule and weight decay are those of the module's optimizer; the step is the sign of the mean of what was sent.

    Args:
        k: Coefficients that are sent of each chunk, at least 1.
        chunk: Longest side of a chunk, 1 to 256; matrices are cut into squares, vectors into lines.
        beta: Decay of the momentum, in (0, 1].
        clip: Largest L2 norm of each rank's gradient; ``None`` does not clip.
        codec: Packs the values that are sent, such as ``BF16()``; ``None`` sends them in float32.

    Raises:
        ValueError: an option out of range.

    Source: Peng, Quesnelle, Kingma, "DeMo: Decoupled Momentum Optimization", arXiv 2411.19870.
    """
    assert not isinstance(codec, str)
    check_int("demo", "k", k, 1)
    check_int("demo", "chunk", chunk, 1)
    largest: Compressor = DCTTopK(min(1.0, k / chunk**2), chunk, least=k)
    memory = ErrorFeedback(largest if codec is None else Compose(largest, codec), beta, lr_inside=True)
    clipping = [] if clip is None else [ClipLocal(clip)]
    return Plan([Sync(what="gradients", codec=memory, combine=MeanOfSenders())], [*clipping, SignStep()])
