"""RelaySum: exact averages on a tree, with models that are delayed by their distance."""

from __future__ import annotations

import torch
from torch import Tensor

from lightning_dopt.combine.base import SyncLike, WeightedSum, Wire, check_plain, number
from lightning_dopt.comm.world import Comm
from lightning_dopt.compress._wire import tiles
from lightning_dopt.errors import RefusalError
from lightning_dopt.topology.base import Topology


class RelaySum(WeightedSum):
    """Averaging of RelaySGD: messages are forwarded along a tree, so that each model has a weight of exactly ``1/n``.

    A rank sends to neighbor ``j`` the sum of its own model and the last messages of all other neighbors, and the number of
    models in this sum. Then ``x <- (sum_j m_j + (n - sum_j c_j) x) / n``: the rank's own model replaces models that have not
    arrived yet. The model of rank ``j`` reaches rank ``i`` after as many rounds as there are links between them.

    Heterogeneous data cause no bias, without any correction. The learning rate must be smaller for deeper trees. Keeps one
    extra vector per neighbor.

    Raises:
        ValueError: a sync with a lossy codec, a slot other than parameters, an outer optimizer, an order other than
            ``"atc"``, or a topology that is not a tree (``Chain``, ``Tree``, ``Star``).

    Source: Vogels et al., "RelaySum for Decentralized Deep Learning on Heterogeneous Data", arXiv 2110.04175.
    """

    extra_bytes = 8
    in_place = False
    tolerates_loss = False
    mixes = False

    def check(self, sync: SyncLike) -> None:
        """See :meth:`Combine.check`."""
        check_plain(self, sync)

    def check_size(self, sync: SyncLike, n: int) -> None:
        """See :meth:`Combine.check_size`."""
        links = sum(len(sync.topology.neighbors(n, i)) for i in range(n)) if sync.topology.period(n) == 1 else -1
        if links != 2 * (n - 1) or sync.topology.directed:
            raise RefusalError(
                f"Sync(topology={sync.topology!r}, combine=RelaySum()): with {n} ranks this is not a tree; use Tree() or Chain()"
            )

    def vectors(self, degree: int) -> int:
        """A message to and from each neighbor."""
        return 2 * degree

    def state(self, start: Tensor, topology: Topology, n: int, rank: int) -> dict[str, Tensor]:
        """Return the last message of each neighbor, and the number of models in it."""
        state: dict[str, Tensor] = {}
        for j in topology.neighbors(n, rank):
            state[f"message.{j}"] = torch.zeros_like(start)
            state[f"count.{j}"] = number(0.0, start)
        return state

    def communicate(self, wire: Wire, value: Tensor, state: dict[str, Tensor]) -> Comm[Tensor]:
        """See :meth:`Combine.communicate`."""
        near, nbytes = wire.topology.neighbors(wire.size, wire.rank, wire.round), value.nbytes
        got = yield from wire.swap(
            {j: _relayed(value, state, [k for k in near if k != j]) for j in near}, dict.fromkeys(near, nbytes + 8)
        )
        received = number(0.0, value)
        for j in near:
            state[f"message.{j}"].copy_(got[j][:nbytes].view(value.dtype))
            state[f"count.{j}"].copy_(got[j][nbytes:].clone().view(torch.float64))
            received.add_(state[f"count.{j}"])
        missing = (wire.size - received).to(value.dtype)
        for first, last, _ in tiles(value.numel(), 1, value.device):
            own = value[first:last]
            total = torch.zeros_like(own)
            for j in near:
                total.add_(state[f"message.{j}"][first:last])
            own.mul_(missing).add_(total).div_(wire.size)
        return value


def _relayed(value: Tensor, state: dict[str, Tensor], others: list[int]) -> Tensor:
    """The bytes of the sum of ``value`` and the last messages of ``others``, followed by the number of models in it."""
    payload = value.new_empty(value.nbytes + 8, dtype=torch.uint8)
    model, count = payload[: value.nbytes].view(value.dtype).copy_(value), number(1.0, value)
    for k in others:
        model.add_(state[f"message.{k}"])
        count.add_(state[f"count.{k}"])
    payload[value.nbytes :] = count.view(torch.uint8)
    return payload
