"""Topologies of federated learning: partial participation, groups, and permutations."""

from __future__ import annotations

from functools import lru_cache

from lightning_dopt._utils.checks import check_flag, check_float, check_int
from lightning_dopt.errors import RefusalError
from lightning_dopt.topology._graph import shuffled
from lightning_dopt.topology.base import Topology
from lightning_dopt.topology.node_weights import FROM_DATA, Counts, check_ranks, checked_shares


class Sample(Topology):
    """Partial participation: in each round a random subset of the ranks contributes, and all ranks get the mean.

    In round ``k`` the ``max(1, round(fraction n))`` ranks with the smallest random numbers of ``(seed, k, rank)`` are
    the contributors ``S``. They send their messages to all ranks; the others send nothing. All ranks get the same
    result ``sum_S p_j m_j / sum_S p_j``. So they share the anchor and the outer optimizer state, as with a server.
    Training runs in lockstep, so the other ranks also compute. Their progress in this round is replaced by the result,
    and their codec memories and corrections do not change until they contribute again.

    Args:
        fraction: Fraction of the ranks that contribute to a round, in (0, 1].
        counts: Weight of each rank, such as its number of samples (``p_j`` is proportional to it); ``None`` means equal weights.
            ``"data"`` counts the training samples of each rank when a fit starts.
        seed: Selects the draws, at least 0.
        all_first: Let all ranks contribute to the first round.

    Raises:
        ValueError: an argument out of range; from ``check``, a world size other than the number of counts.

    Source: McMahan et al., "Communication-Efficient Learning of Deep Networks from Decentralized Data" (FedAvg), arXiv
    1602.05629, algorithm 1.
    """

    directed = True
    agrees = one_result = True

    def __init__(self, fraction: float = 1.0, counts: Counts = None, seed: int = 0, *, all_first: bool = False) -> None:
        self.fraction = check_float("Sample", "fraction", fraction, 0.0, 1.0, open_low=True)
        self._weigh(None, counts)
        self.seed = check_int("Sample", "seed", seed, 0)
        self.all_first = check_flag("Sample", "all_first", all_first)

    def _weigh(self, shares: list[float] | None, counts: Counts) -> None:
        """Take the counts. Shares come only where the data cannot be counted, and are equal."""
        self.counts = counts
        self._shares: list[float] | None = None
        if counts is not None and counts != FROM_DATA:
            self._shares = checked_shares("Sample", None, counts)
            self.counts = [int(count) for count in counts]

    @property
    def partial(self) -> bool:  # type: ignore[override]
        """Whether only some ranks contribute to a round."""
        return self.fraction < 1.0

    def check(self, n: int) -> None:
        """Raise ``ValueError`` unless there is one count for each of ``n`` ranks, or none at all."""
        super().check(n)
        if self._shares is not None:
            check_ranks("Sample", "counts", len(self._shares), n)

    def drawn(self, n: int, step: int) -> list[int]:
        """Return the contributors to round ``step``, ascending."""
        size = self._size(n)
        if size == n or (self.all_first and step == 0):
            return list(range(n))
        return list(_drawn(self.seed, n, step, size))

    def _size(self, n: int) -> int:
        return max(1, round(self.fraction * n))

    def _weights(self, n: int, step: int) -> dict[int, float]:
        return {j: self._shares[j] if self._shares is not None else 1.0 / n for j in self.drawn(n, step)}

    def row(self, n: int, rank: int, step: int = 0) -> dict[int, float]:
        """The weights of the contributors, the same on all ranks."""
        weights = self._weights(n, step)
        total = sum(weights.values())
        return {j: weight / total for j, weight in weights.items()}

    def receivers(self, n: int, rank: int, step: int = 0) -> list[int]:
        """All other ranks if ``rank`` contributes, otherwise none."""
        return [j for j in range(n) if j != rank] if self.contributes(n, rank, step) else []

    def contributes(self, n: int, rank: int, step: int = 0) -> bool:
        """Return whether ``rank`` contributes to round ``step``."""
        return rank in self.drawn(n, step)

    def share(self, n: int, step: int = 0) -> float:
        """The total weight of the contributors, where the weights of all ranks sum to one."""
        return 1.0 if self._size(n) == n else sum(self._weights(n, step).values())

    def period(self, n: int) -> int | None:
        """``None``, or 1 if all ranks contribute."""
        return 1 if self._size(n) == n else None

    def max_degree(self, n: int) -> int:
        """The number of contributors, at most ``n - 1``."""
        return n - 1 if self.all_first else min(self._size(n), n - 1)

    def is_mean(self, n: int) -> bool:
        """Return whether all ranks contribute to each round with equal weights."""
        return self._size(n) == n and (self._shares is None or max(self._shares) == min(self._shares))

    def symmetric(self, n: int) -> bool:
        """Return whether each round is the plain mean."""
        return self.is_mean(n)

    def doubly_stochastic(self, n: int) -> bool:
        """Return whether each round is the plain mean. With equal weights, the expected matrix is always doubly stochastic."""
        return self.is_mean(n)

    def stationary(self, n: int) -> list[float]:
        """The weights of the ranks. Rounds preserve this mean only in expectation."""
        return list(self._shares) if self._shares is not None else [1.0 / n] * n


@lru_cache(maxsize=16)
def _drawn(seed: int, n: int, step: int, size: int) -> list[int]:
    return sorted(shuffled(n, seed, step)[:size])


class Groups(Topology):
    """Fixed groups: each rank gets the mean of its group, and groups do not communicate.

    With one sync per part of a model and different groups in each, ranks share different parts with different ranks:
    the modules of DiPaCo, or a common body with one head per region.

    Args:
        members: The ranks of each group. Each rank is in exactly one group.
        counts: Weight of each rank in the mean of its group, such as its number of samples; ``None`` means equal weights.

    Raises:
        ValueError: an empty group, one that repeats a rank, or counts that are not one positive number per rank; from
            ``check``, a world size other than the number of ranks in groups.
    """

    agrees = True

    def __init__(self, members: list[list[int]], counts: list[int] | None = None) -> None:
        self.members = [sorted(group) for group in members]
        ranks = [rank for group in self.members for rank in group]
        if not ranks or not all(self.members) or sorted(ranks) != list(range(len(ranks))):
            raise RefusalError(f"Groups(members={members!r}): must contain each rank, from 0 on, exactly once")
        self._of = {rank: group for group in self.members for rank in group}
        self.counts = None if counts is None else list(counts)
        self._shares = (
            [1.0 / len(ranks)] * len(ranks) if counts is None else checked_shares("Groups", None, self.counts)
        )
        if len(self._shares) != len(ranks):
            raise RefusalError(f"Groups(counts={counts!r}): must have one number for each of {len(ranks)} ranks")

    def check(self, n: int) -> None:
        """Raise ``ValueError`` unless the groups have ``n`` ranks."""
        check_ranks("Groups", "members", len(self._of), n)

    def row(self, n: int, rank: int, step: int = 0) -> dict[int, float]:
        """The weights of the ranks in the group, which sum to one."""
        group = self._of[rank]
        if self.counts is None:
            return dict.fromkeys(group, 1.0 / len(group))
        total = sum(self._shares[j] for j in group)
        return {j: self._shares[j] / total for j in group}

    def is_mean(self, n: int) -> bool:
        """Return whether there is only one group, with equal weights."""
        return len(self.members) == 1 and self._even

    @property
    def _even(self) -> bool:
        return all(self._shares[j] == self._shares[group[0]] for group in self.members for j in group)

    def symmetric(self, n: int) -> bool:
        """Return whether weights within each group are equal."""
        return self._even

    def reversible(self, n: int) -> bool:
        """Return ``True``: the matrix of a group is ``1 lambda^T``."""
        return True

    def doubly_stochastic(self, n: int) -> bool:
        """Return whether weights within each group are equal."""
        return self._even

    def stationary(self, n: int) -> list[float]:
        """The weights of the ranks; each group preserves its own mean."""
        return list(self._shares)


class RandomGroups(Topology):
    """New random groups of ``size`` ranks in each round, which average within the group.

    If ``size`` does not divide the world size, the last group is smaller; a single rank keeps its value. The draw
    depends only on ``(seed, round)``. Every matrix is symmetric, doubly stochastic and a projection. Groups of two are
    :class:`~lightning_dopt.topology.RandomPairs`.

    Args:
        size: Ranks in a group, at least 2.
        seed: Selects the draws, at least 0.

    Raises:
        ValueError: an argument out of range.

    Source: the groups of Kolehmainen et al., "NoLoCo", arXiv 2506.10911.
    """

    def __init__(self, size: int, seed: int = 0) -> None:
        self.size = self.group_size = check_int("RandomGroups", "size", size, 2)
        self.seed = check_int("RandomGroups", "seed", seed, 0)

    def group(self, n: int, rank: int, step: int) -> list[int]:
        """Return the group of ``rank`` in round ``step``, ascending."""
        return _random_groups(self.seed, self.size, n, step)[rank]

    def row(self, n: int, rank: int, step: int = 0) -> dict[int, float]:
        """Equal weights for all ranks of the group."""
        group = self.group(n, rank, step)
        return dict.fromkeys(group, 1.0 / len(group))

    def period(self, n: int) -> int | None:
        """``None``, or 1 if there is only one group."""
        return 1 if n <= self.size else None

    def max_degree(self, n: int) -> int:
        """The number of other ranks in a group."""
        return min(self.size, n) - 1

    def is_mean(self, n: int) -> bool:
        """Return whether there is only one group."""
        return n <= self.size


@lru_cache(maxsize=256)
def _random_groups(seed: int, size: int, n: int, step: int) -> dict[int, list[int]]:
    """Return the group of each rank: order ranks by random keys and split the list."""
    order = shuffled(n, seed, step)
    groups = [sorted(order[start : start + size]) for start in range(0, n, size)]
    return {rank: group for group in groups for rank in group}


class Permute(Topology):
    """A random permutation in each round: each rank gets the value of one other rank, without averaging.

    So each value is trained on one data set after another. The draw depends only on ``(seed, round)``. The permutation
    is one cycle through all ranks, so no rank keeps its value if there are at least two.

    Args:
        seed: Selects the draws, at least 0.

    Raises:
        ValueError: a negative seed.
    """

    directed = True

    def __init__(self, seed: int = 0) -> None:
        self.seed = check_int("Permute", "seed", seed, 0)

    def row(self, n: int, rank: int, step: int = 0) -> dict[int, float]:
        """Weight 1 for the previous rank in the cycle of round ``step``."""
        cycle = shuffled(n, self.seed, step)
        return {cycle[cycle.index(rank) - 1]: 1.0}

    def receivers(self, n: int, rank: int, step: int = 0) -> list[int]:
        """The next rank in the cycle."""
        cycle = shuffled(n, self.seed, step)
        return [] if n == 1 else [cycle[(cycle.index(rank) + 1) % n]]

    def period(self, n: int) -> int | None:
        """``None``, or 1 with one or two ranks."""
        return 1 if n < 3 else None

    def max_degree(self, n: int) -> int:
        """At most one neighbor."""
        return min(1, n - 1)

    def symmetric(self, n: int) -> bool:
        """Return whether there are at most two ranks."""
        return n < 3
