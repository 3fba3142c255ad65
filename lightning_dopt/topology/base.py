"""Base class of topologies."""

from __future__ import annotations

from abc import ABC, abstractmethod

import torch
from torch import Tensor

from lightning_dopt._utils.checks import check_int
from lightning_dopt._utils.part import Part
from lightning_dopt.errors import RefusalError
from lightning_dopt.files.limits import GRAPH_RANKS


class Topology(Part, ABC):
    """A communication graph with mixing weights, static or different in each round.

    Row ``i`` of the mixing matrix has the weights of the messages that rank ``i`` receives:
    ``x_i <- sum_j W[i, j] x_j``. ``step`` counts mixing rounds, not batches. Each rank computes its own row locally,
    from shared seeds, in time proportional to its degree. (Only random graphs are generated as a whole, in the first
    call of a round, and cached.)

    A subclass implements :meth:`row`, and also :meth:`receivers` if the graph is directed. It overrides :meth:`check`
    if it does not support all world sizes, :meth:`period` and :meth:`max_degree` if it changes over time,
    :meth:`is_mean` if a round can be an exact mean, and :meth:`symmetric`, :meth:`doubly_stochastic`,
    :meth:`row_stochastic`, :meth:`column_stochastic` and :meth:`stationary` if its matrices are not symmetric or not
    doubly stochastic.

    Only :meth:`check` and :meth:`matrix` check their arguments: call :meth:`check` once, before training.
    """

    directed: bool = False
    """Whether a rank may receive from another without sending to it."""

    complete: bool = False
    """Whether each round is the plain mean over all ranks, for any world size."""

    site_size: int | None = None
    """Number of consecutive ranks in a site with fast links, if messages are first averaged within sites."""

    one_sender: bool = False
    """Whether the ranks of each machine hold one replica, and one of them sends its messages; see :class:`Hierarchical`."""

    agrees: bool = False
    """Whether neighbors get the same result in each round, so that they can share an anchor."""

    one_result: bool = False
    """Whether all ranks get the same result in each round, so that replicas stay equal if gradients are averaged."""

    group_size: int | None = None
    """Size of the groups, if each round averages within new random groups."""

    partial: bool = False
    """Whether only some ranks may contribute to a round; see :meth:`contributes`."""

    def __init__(self) -> None:
        """Create a topology without arguments."""

    def check(self, n: int) -> None:
        """Raise ``ValueError`` if the topology does not support ``n`` ranks."""
        check_int(type(self).__name__, "n", n, 1)

    def period(self, n: int) -> int | None:
        """Return the number of rounds after which the graphs repeat: 1 for a static graph, ``None`` if they never do."""
        return 1

    @abstractmethod
    def row(self, n: int, rank: int, step: int = 0) -> dict[int, float]:
        """Return the nonzero weights ``{j: W[rank, j]}`` of round ``step``, including the self-weight.

        They sum to one if :meth:`row_stochastic`, and are positive unless a weight rule allows other values.
        """

    def receivers(self, n: int, rank: int, step: int = 0) -> list[int]:
        """Return the ranks that receive from ``rank`` in round ``step``, ascending, without ``rank`` itself."""
        if self.directed:
            raise NotImplementedError(f"{type(self).__name__} is directed and must implement receivers()")
        return self.neighbors(n, rank, step)

    def neighbors(self, n: int, rank: int, step: int = 0) -> list[int]:
        """Return the ranks that ``rank`` receives from in round ``step``, ascending, without ``rank`` itself."""
        return sorted(j for j in self.row(n, rank, step) if j != rank)

    def contributes(self, n: int, rank: int, step: int = 0) -> bool:
        """Return whether ``rank`` contributes to round ``step``. The other ranks only receive the result."""
        return True

    def share(self, n: int, step: int = 0) -> float:
        """Return the total weight of the contributors to round ``step``, where the weights of all ranks sum to one."""
        return 1.0

    def max_degree(self, n: int) -> int:
        """Return the largest number of neighbors that a rank has in a round."""
        period = self.period(n)
        if period is None:
            raise NotImplementedError(f"{type(self).__name__} never repeats and must implement max_degree()")
        return max(len(self.neighbors(n, rank, step)) for step in range(period) for rank in range(n))

    def is_mean(self, n: int) -> bool:
        """Return whether each round is the plain mean over all ranks, so that an all-reduce can compute it."""
        return n == 1

    def is_tree(self, n: int) -> bool:
        """Return whether the graph is the same undirected tree in each round, which methods that relay sums need."""
        return n == 1

    def symmetric(self, n: int) -> bool:
        """Return whether the matrix of each round is symmetric."""
        return not self.directed

    def reversible(self, n: int) -> bool:
        """Return whether each round satisfies detailed balance: ``lambda_i W[i, j] = lambda_j W[j, i]``.

        ``lambda`` are the stationary weights. Then the matrix is self-adjoint in the inner product weighted by
        ``lambda``, and its eigenvalues are real. Symmetric matrices are reversible with equal weights.
        """
        return self.symmetric(n)

    def stationary(self, n: int) -> list[float]:
        """Return the weights ``lambda`` of the mean ``sum_i lambda_i x_i`` to which repeated rounds converge. They sum to one.

        If rows sum to one, each round preserves this mean. It is the plain mean, with weights ``1/n``, exactly if the
        matrices are doubly stochastic. If only columns sum to one (push-sum), it is the limit of the *ratio* of mixed
        values to mixed ones: the plain mean, since each round preserves both sums. Some topologies preserve their mean
        only in expectation; their docstrings mention it.
        """
        return [1.0 / n] * n

    def doubly_stochastic(self, n: int) -> bool:
        """Return whether rows and columns of each round sum to one, so that a round preserves consensus and the plain mean."""
        return True

    def row_stochastic(self, n: int) -> bool:
        """Return whether the rows of each round sum to one, so that a round preserves consensus: equal values stay equal.

        Otherwise plain mixing changes the scale of the values. Only push-sum can use such a topology, since it divides
        by ones that are mixed in the same way.
        """
        return True

    def column_stochastic(self, n: int) -> bool:
        """Return whether the columns of each round sum to one, so that a round preserves the plain sum over all ranks."""
        return self.doubly_stochastic(n)

    def matrix(self, n: int, step: int = 0) -> Tensor:
        """Return the mixing matrix of round ``step``: float64, shape (n, n), row ``i`` for the messages that rank ``i`` receives.

        Raises:
            ValueError: the topology does not support ``n`` ranks, or ``n`` is above
                :data:`lightning_dopt.files.limits.GRAPH_RANKS`.
        """
        if isinstance(n, int) and n > GRAPH_RANKS:
            raise RefusalError(
                f"{type(self).__name__}.matrix(n={n}): a mixing matrix has at most {GRAPH_RANKS:,} ranks"
            )
        self.check(n)
        rows = [self.row(n, i, step) for i in range(n)]
        receivers = [i for i, row in enumerate(rows) for _ in row]
        senders = [j for row in rows for j in row]
        w = torch.zeros(n, n, dtype=torch.float64)
        w[receivers, senders] = torch.tensor([weight for row in rows for weight in row.values()], dtype=torch.float64)
        return w
