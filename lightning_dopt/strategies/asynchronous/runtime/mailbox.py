"""SWIFT: wait-free gossip, where each node averages with the latest models received from its neighbors."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial

from torch import Tensor
from torch.optim import Optimizer

from lightning_dopt._utils.checks import check_float, check_int
from lightning_dopt.errors import RefusalError
from lightning_dopt.topology.base import Topology

from .virtual import AsyncSimulation, Backward, VirtualNode


class MailboxSimulation(AsyncSimulation):
    """Simulates wait-free gossip (SWIFT). Each node has a mailbox with the latest model of each neighbor.

    When node ``i`` has computed a gradient, ``x_i <- W[i, i] x_i + sum_j W[i, j] mail_ij`` (with every ``every``-th gradient), then
    ``x_i += u``, then ``x_i`` is sent to its receivers.

    This averaging preserves consensus, but not the mean, as only one node changes at a time. There is one average per gradient,
    so a fast node also averages more often with the others, which largely cancels the bias towards fast nodes. Dividing the
    learning rate by the speed, which is correct for :class:`~.PairwiseSimulation`, would create a
    bias here. There is no option for it.

    Args:
        topology: Communication graph with weights; may be directed, but must be fixed.
        n: Number of nodes.
        init: See :class:`AsyncSimulation`.
        backward: See :class:`AsyncSimulation`.
        optimizer: See :class:`AsyncSimulation`.
        every: Gradients per average.
        link_seconds: Virtual seconds that a message takes.
        seconds: See :class:`AsyncSimulation`.

    Raises:
        ValueError: an argument outside its range, or a graph that changes over time.

    Source: Bornstein et al., "SWIFT: Rapid Decentralized Federated Learning via Wait-Free Model Communication", arXiv
    2210.14026; here with the weights of the topology; the paper chooses them by speed and data size.
    """

    def __init__(
        self,
        topology: Topology,
        n: int,
        init: Callable[[int], Mapping[str, Tensor]],
        backward: Backward | None,
        optimizer: Callable[[list[Tensor]], Optimizer],
        every: int = 1,
        link_seconds: float = 0.0,
        seconds: float | Sequence[float] = 1.0,
    ) -> None:
        owner = type(self).__name__
        topology.check(n)
        if topology.period(n) != 1:
            raise RefusalError(f"{owner}(topology={topology!r}): must be a fixed graph")
        super().__init__(n, init, backward, optimizer, seconds)
        self.every = check_int(owner, "every", every, 1)
        self.link_seconds = check_float(owner, "link_seconds", link_seconds, 0.0)
        self.rows = [topology.row(n, rank) for rank in range(n)]
        self.receivers = [topology.receivers(n, rank) for rank in range(n)]
        self.mail = [{j: self.nodes[j].x.clone() for j in row if j != rank} for rank, row in enumerate(self.rows)]

    def apply_update(self, node: VirtualNode, u: Tensor | None) -> None:
        """See :meth:`AsyncSimulation.apply_update`."""
        if node.gradients % self.every == 0:
            self._pull(node)
        super().apply_update(node, u)
        self._send(node)

    def _pull(self, node: VirtualNode) -> None:
        row = self.rows[node.rank]
        node.x.mul_(row.get(node.rank, 0.0))
        for j, model in self.mail[node.rank].items():
            node.x.add_(model, alpha=row[j])

    def _send(self, node: VirtualNode) -> None:
        message = node.x.clone()  # mailboxes keep it while x moves on
        for j in self.receivers[node.rank]:
            if self.link_seconds == 0:
                self._receive(j, node.rank, message)
            else:
                self.clock.after(self.link_seconds, partial(self._receive, j, node.rank, message))

    def _receive(self, rank: int, source: int, message: Tensor) -> None:
        self.mail[rank][source] = message
        self.nodes[rank].changes += 1
