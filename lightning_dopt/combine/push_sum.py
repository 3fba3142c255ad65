"""Push-sum: averaging over directed graphs, where each rank knows only the ranks that it sends to."""

from __future__ import annotations

import torch
from torch import Tensor

from lightning_dopt.combine.base import SyncLike, WeightedSum, Wire, check_plain, number
from lightning_dopt.comm.world import Comm
from lightning_dopt.errors import RefusalError
from lightning_dopt.topology.base import Topology


class PushSum(WeightedSum):
    """Push-sum (stochastic gradient push): each rank sends a numerator ``u`` and a weight ``v``, and trains with ``x = u / v``.

    ``u <- sum_j C[i, j] u_j``, ``v <- sum_j C[i, j] v_j`` with a column-stochastic matrix ``C``. The sums of ``u`` and ``v``
    over the ranks are preserved, so ``x`` converges to the plain mean although rows do not sum to one. The steps of the inner
    optimizer on ``x`` are added to ``u`` without scaling. Both values are sent in one message, 8 bytes longer than in plain
    gossip. If the matrix is doubly stochastic, ``v`` stays 1 and this is :class:`Mixing`.

    Gradients tracked over the same graph (Push-DIGing) need no weight: use ``combine=Mixing()`` for their sync.

    Raises:
        ValueError: a sync with a lossy codec, a slot other than parameters, an outer optimizer, an order other than
            ``"atc"``, or a topology with columns that do not sum to one.

    Source: Assran, Loizou, Ballas, Rabbat, "Stochastic Gradient Push for Distributed Deep Learning", arXiv 1811.10792.
    """

    extra_bytes = 8
    in_place = False
    tolerates_loss = False
    normalizes = True

    def check(self, sync: SyncLike) -> None:
        """See :meth:`Combine.check`."""
        check_plain(self, sync)

    def check_size(self, sync: SyncLike, n: int) -> None:
        """See :meth:`Combine.check_size`."""
        if not sync.topology.column_stochastic(n):
            raise RefusalError(
                f"Sync(topology={sync.topology!r}, combine=PushSum()): columns of the matrix must sum to one with {n} ranks; "
                "use weights by the sender, such as Directed(links, weights='push')"
            )

    def state(self, start: Tensor, topology: Topology, n: int, rank: int) -> dict[str, Tensor]:
        """Return the weight ``v`` and the last result ``x``; nothing if the matrix is doubly stochastic, as ``v`` is then 1."""
        if topology.doubly_stochastic(n):
            return {}
        return {"weight": number(1.0, start), "last": start.clone()}

    def communicate(self, wire: Wire, value: Tensor, state: dict[str, Tensor]) -> Comm[Tensor]:
        """See :meth:`Combine.communicate`."""
        if not state:
            return (yield from wire.mix(value))
        weight, last = state["weight"], state["last"]
        numerator = value.sub_(last).addcmul_(last, weight.to(last.dtype))
        nbytes = value.nbytes
        payload = torch.cat([numerator.view(torch.uint8), weight.view(torch.uint8)])
        receivers = wire.topology.receivers(wire.size, wire.rank, wire.round)
        sources = wire.topology.neighbors(wire.size, wire.rank, wire.round)
        got = yield from wire.swap(dict.fromkeys(receivers, payload), dict.fromkeys(sources, nbytes + 8))
        got[wire.rank] = payload
        weights = wire.topology.row(wire.size, wire.rank, wire.round)
        numerator, total = torch.zeros_like(value), torch.zeros_like(weight)
        for j in sorted(got):
            numerator.add_(got[j][:nbytes].view(value.dtype), alpha=weights[j])
            # A copy, since the slice may not be aligned for float64.
            total.add_(got[j][nbytes:].clone().view(torch.float64), alpha=weights[j])
        weight.copy_(total)
        last.copy_(numerator.div_(total.to(numerator.dtype)))
        return numerator
