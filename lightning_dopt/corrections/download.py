"""Compression of the download from the server in federated learning."""

from __future__ import annotations

import torch
from torch import Tensor

from lightning_dopt._utils.random import key
from lightning_dopt.compress.base import Compressor
from lightning_dopt.corrections.base import BoundCorrection, Context, Correction, PlanLike
from lightning_dopt.corrections.control_variate import index, zeros
from lightning_dopt.corrections.rounds import single_delta_sync
from lightning_dopt.errors import RefusalError
from lightning_dopt.flat.slots import Lane


class Download(Correction):
    """Starts every round from the compressed anchor ``C(anchor)``, as if a server had sent it over a slow link.

    Changes are measured from there, ``C(anchor) - x``, and applied to the uncompressed anchor. All ranks have the same anchor and
    compute the same ``C(anchor)``, so this sends no bytes; it shows how download compression changes a method. The first round
    starts from the uncompressed model. After the last round the weights are ``C(anchor)``. Keeps one extra vector,
    ``anchor - C(anchor)``.

    Args:
        codec: The compressor ``C`` of one flat vector, such as ``TopK(0.25)``.

    Raises:
        ValueError: another kind of codec, or a plan with an unsupported sync.

    Source: the masked download of Kuo et al., "Federated LoRA with Sparse Communication", arXiv 2406.05233.
    """

    slots = frozenset({"parameters"})

    def __init__(self, codec: Compressor) -> None:
        if not isinstance(codec, Compressor) or codec.layerwise or codec.adaptive:
            raise RefusalError(
                f"Download(codec={codec!r}): must be a compressor of one flat vector, such as TopK(0.25)"
            )
        self.codec = codec

    def check(self, plan: PlanLike) -> None:
        """See :meth:`Correction.check`."""
        single_delta_sync("Download", plan)

    def bind(self, context: Context) -> BoundCorrection:
        """See :meth:`Correction.bind`."""
        return _BoundDownload(self.codec)


class _BoundDownload(BoundCorrection):
    slots = Download.slots
    temporaries = 2  # the message of the codec, and what it decodes to
    restarts = True

    def __init__(self, codec: Compressor) -> None:
        self.codec = codec
        self.lanes: list[Lane] = []
        self.dropped: list[Tensor] = []
        self.rounds = torch.zeros(1, dtype=torch.int64)

    def prepare(self, slot: str, lanes: list[Lane]) -> None:
        self.lanes, self.dropped = lanes, zeros(lanes)

    def publish(self, slot: str, lane: Lane, message: Tensor) -> None:
        message.sub_(self.dropped[index(self.lanes, lane)])

    def on_applied(self, slot: str, lane: Lane, sent: Tensor, new: Tensor, steps: int) -> None:
        k = index(self.lanes, lane)
        kept = self.codec.roundtrip(new, key(int(self.rounds), k))
        torch.sub(new, kept, out=self.dropped[k])
        lane.live.copy_(kept)
        self.rounds += k == len(self.lanes) - 1

    def state(self) -> dict[str, Tensor]:
        return {f"dropped{k}": t for k, t in enumerate(self.dropped)} | {"rounds": self.rounds}
