"""Averaging weighted by contribution (FedCE): messages that differ from the others get larger weights."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Literal

import torch
from torch import Tensor

from lightning_dopt._utils.checks import check_choice, check_float
from lightning_dopt.combine.base import Combine, Decode, SyncLike, Wire
from lightning_dopt.comm.world import Comm
from lightning_dopt.compress import Identity
from lightning_dopt.compress._wire import DEVICE_TILE, TILE
from lightning_dopt.errors import RefusalError
from lightning_dopt.sync.apply import Blocking
from lightning_dopt.topology.base import Topology

Errors = Literal["none", "plus", "times"]
_ERROR_BYTES = 8


class Contribution(Combine):
    """Weighted sum ``sum_i w_i m_i`` with larger weights ``w_i`` for messages that differ more from the sum of the others.

    Let ``G_{-i} = sum_{j != i} w_j m_j``, with the weights of the previous round (equal at the start). Each rank keeps the mean of
    ``cos(m_i, G_{-i})`` over all rounds so far. ``c_i`` is one minus this mean, scaled to sum to one, and at least ``floor``.

    With ``errors`` there is also ``e_i``. It is the error, on the data of rank ``i``, of the model that the last round would
    have given without rank ``i``. It is scaled and bounded like ``c_i``, and equal for all ranks in the first round. ``w_i`` is
    then proportional to ``c_i + e_i`` or ``c_i e_i``, and again at least ``floor``.

    Each rank gets all messages and computes the same weights from their scalar products. If a sync sends several messages in a
    round (tensors of several dtypes), each has its own weights.

    Args:
        floor: Smallest weight before weights are scaled to sum to one, in [0, 1).
        errors: How errors change the weights, or ``"none"``. The callback ``ClientErrors`` measures them; without a Trainer see
            :mod:`lightning_dopt.contrib.federated.client_errors`. They cost 8 bytes per message and two buffers of the size of the
            model.

    Raises:
        ValueError: an option out of range; a plan with messages other than exact changes, with a topology other than all ranks,
            or with ``errors`` and delayed results; in the second round, errors that were not measured.

    Source: "Fair Federated Medical Image Segmentation via Client Contribution Estimation" (FedCE), Jiang et al.,
    arXiv 2303.16520, and its authors' code.
    """

    linear = False
    in_place = False
    mixes = False

    def __init__(self, floor: float = 1e-3, errors: Errors = "none") -> None:
        self.floor = check_float("Contribution", "floor", floor, 0.0, 1.0, open_high=True)
        self.errors = check_choice("Contribution", "errors", errors, ("none", "plus", "times"))
        self.extra_bytes = 0 if errors == "none" else _ERROR_BYTES

    def check(self, sync: SyncLike) -> None:
        """See :meth:`Combine.check`."""
        if not isinstance(sync.codec, Identity) or sync.signal != "delta":
            raise RefusalError(
                f"Sync(signal={sync.signal!r}, codec={sync.codec!r}, combine={self!r}): compares exact changes, use signal='delta' "
                "and Identity()"
            )
        if self.errors != "none" and sync.apply != Blocking():
            raise RefusalError(
                f"Sync(apply={sync.apply!r}, combine={self!r}): errors need results that are applied at once, use Blocking()"
            )

    def check_size(self, sync: SyncLike, n: int) -> None:
        """See :meth:`Combine.check_size`."""
        if not sync.topology.is_mean(n):
            raise RefusalError(
                f"Sync(topology={sync.topology!r}, combine={self!r}): every rank needs the messages of all others, use Complete()"
            )

    def vectors(self, degree: int) -> int:
        """The messages of all others and the result; with ``errors`` also the own message."""
        return degree + 1 + (self.errors != "none")

    def state(self, start: Tensor, topology: Topology, n: int, rank: int) -> dict[str, Tensor]:
        """Return the sum of cosines and the weight of each rank, and the number of rounds.

        With ``errors`` also ``away``, the difference between the last result without this rank and the last result, and ``error``,
        the error measured there (NaN before the measurement).
        """
        state = {
            "cosines": torch.zeros(n, dtype=torch.float64),
            "weights": torch.full((n,), 1.0 / n, dtype=torch.float64),
            "rounds": torch.zeros(1, dtype=torch.int64),
        }
        if self.errors != "none":
            state["away"] = torch.zeros_like(start, dtype=torch.promote_types(start.dtype, torch.float32))
            state["error"] = torch.full((1,), math.nan, dtype=torch.float64)
        return state

    def shares(self, values: Tensor) -> Tensor:
        """Scale ``values`` to sum to one, then clamp them to at least ``floor``; equal shares if they sum to zero."""
        total = float(values.sum())
        scaled = values / total if total > 0 else torch.full_like(values, 1.0 / len(values))
        return scaled.clamp(min=self.floor)

    def weights(self, state: dict[str, Tensor], errors: Tensor | None = None) -> Tensor:
        """Compute the weights, which sum to one, from the cosines so far and the errors of this round, if any."""
        apart = self.shares(1.0 - state["cosines"] / max(1, int(state["rounds"])))
        if errors is not None:
            found = self.shares(errors)
            apart = self.shares(apart + found if self.errors == "plus" else apart * found)
        return apart / apart.sum()

    def communicate(self, wire: Wire, value: Tensor, state: dict[str, Tensor]) -> Comm[Tensor]:
        """See :meth:`Combine.communicate`."""
        others = [j for j in range(wire.size) if j != wire.rank]
        payload, own = value.view(torch.uint8), None
        if self.errors != "none":
            own = self._own_error(state)
            payload = torch.cat([own.view(torch.uint8).to(value.device), payload])
        got = yield from wire.swap(dict.fromkeys(others, payload), dict.fromkeys(others, payload.numel()))
        messages = [value if j == wire.rank else got[j][self.extra_bytes :].view(value.dtype) for j in range(wire.size)]
        state["cosines"] += cosines(messages, state["weights"])
        state["rounds"] += 1
        errors = None
        if own is not None:
            parts = [
                own if j == wire.rank else got[j][:_ERROR_BYTES].cpu().view(torch.float64) for j in range(wire.size)
            ]
            errors = torch.cat(parts)
        state["weights"].copy_(self.weights(state, errors))
        out = torch.zeros_like(value)
        for weight, message in zip(state["weights"].tolist(), messages, strict=True):
            out.add_(message, alpha=weight)
        if own is not None:
            share = float(state["weights"][wire.rank])
            torch.sub(value, out, out=state["away"]).mul_(share / (1.0 - share) if share < 1.0 else 0.0)
            state["error"].fill_(math.nan)
        return out

    def _own_error(self, state: dict[str, Tensor]) -> Tensor:
        """Return the error measured since the last round; 1 in the first round, as there is no earlier result."""
        if not int(state["rounds"]):
            return torch.ones(1, dtype=torch.float64)
        if not bool(state["error"].isfinite()):
            raise RefusalError(
                f"{self!r}: the error without this rank was not measured since the last round (found {float(state['error'])}); "
                "add callbacks.ClientErrors to the Trainer"
            )
        return state["error"].clone()

    def __call__(self, messages: Sequence[tuple[float, Decode]], out: Tensor) -> None:
        """Not used: :meth:`communicate` combines the messages."""
        raise NotImplementedError


def cosines(messages: Sequence[Tensor], weights: Tensor) -> Tensor:
    """Return ``cos(m_i, sum_{j != i} w_j m_j)`` for each message; 0 if one of the two vectors is zero."""
    count = len(messages)
    lower = messages[0].new_zeros(count * (count + 1) // 2, dtype=torch.float64)
    length = (TILE if lower.is_cpu else DEVICE_TILE) // 8  # only parts are widened to float64
    for parts in zip(*(torch.split(message, length) for message in messages), strict=True):
        wide = [part.double() for part in parts]
        lower += torch.stack([torch.dot(wide[i], wide[j]) for i in range(count) for j in range(i + 1)])
    products = torch.zeros(count, count, dtype=torch.float64)
    rows, columns = torch.tril_indices(count, count)
    products[rows, columns] = products[columns, rows] = lower.cpu()  # the only synchronization with the device
    found = torch.zeros(count, dtype=torch.float64)
    for i in range(count):
        w = weights.clone()
        w[i] = 0.0
        along, own, rest = products[i] @ w, products[i, i], w @ products @ w
        if float(own) > 0 and float(rest) > 0:
            found[i] = along / (own * rest).sqrt()
    return found
