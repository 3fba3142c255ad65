"""``dopt recipes run gradient_coding``: exact gradients without late ranks, by plain and sequential codes.

"Sequential Gradient Coding for Straggler Mitigation" (Krishnan, Ebrahimi, Khisti, ICLR 2023). Job t is one gradient; it begins
in round t and is due ``delay`` rounds later. Several models train in turns, so that no gradient is stale. Ranks are simulated in
one process, with real gradients and a virtual clock.

Sequential codes tolerate at most ``l`` late ranks in any ``W`` rounds, each within ``B`` rounds in a row; outside this pattern
a round waits for all. Messages take no time. The share of the data on each of ``n`` ranks, and the delay in rounds::

    plain, s late ranks    (s + 1) / n                                         0
    selective repeat       the same with s = ceil(B l / (W - 1 + B))           B
    multiplexed            (l + 1) (W - 1 + B) / (n (B + (W - 1) (l + 1)))     W - 2 + B
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from functools import cache, cached_property, lru_cache

import torch
from torch import Tensor
from torch.nn.functional import one_hot

from lightning_dopt.comm import Link, LinkClock
from lightning_dopt.errors import RefusalError

from .digits import CLASSES, PIXELS, digits
from .experiment import Row, command

Task = tuple[int, int]
"""A job, and the row of the code's matrix to compute for it."""
Late = Collection[int]


@cache
def cyclic(n: int, s: int) -> Tensor:
    """Return a matrix in which row i combines the chunks i to i + s, and any ``n - s`` rows span the vector of ones.

    All rows and the ones lie in the null space of a random matrix with s rows (Tandon et al., "Gradient Coding", ICML 2017).
    """
    checks = torch.randn(s, n, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
    checks -= checks.mean(1, keepdim=True)
    matrix = torch.eye(n, dtype=torch.float64)
    for i in range(n) if s else ():
        others = [(i + k) % n for k in range(1, s + 1)]
        matrix[i, others] = -torch.linalg.solve(checks[:, others], checks[:, i])
    return matrix


@dataclass(frozen=True)
class Bursts:
    """The late ranks that a code tolerates: at most ``ranks`` in any ``window`` rounds, each within ``length`` rounds in a row."""

    length: int
    window: int
    ranks: int

    def allows(self, history: Sequence[Late], late: Late) -> bool:
        """Tell whether these ranks may be left out, after those of the earlier rounds."""
        recent = list(history[::-1][: self.window - 1])
        too_long = set(late) & set().union(*recent[self.length - 1 :])
        return len(set(late).union(*recent)) <= self.ranks and not too_long


class Plain:
    """Gradient coding within one round: each of n ranks computes s + 1 chunks, and any s ranks may be late."""

    def __init__(self, n: int, s: int) -> None:
        if not 0 <= s < n:
            raise RefusalError(f"a code for {n} ranks tolerates 0 to {n - 1} late ones, not {s}")
        self.n, self.s, self.delay, self.bursts = n, s, 0, Bursts(1, 1, s)
        self.matrix = cyclic(n, s)
        """For each message, its coefficients of the chunks of the data."""
        self.shares = torch.full((n,), 1 / n, dtype=torch.float64)
        """The share of the data in each chunk."""

    def tasks(self, now: int, rank: int, arrived: Callable[[int], Collection[int]]) -> list[Task]:
        """Return the work of a rank in a round, given the rows that have arrived for each job."""
        return [(now, rank)]

    def work(self, tasks: Sequence[Task]) -> float:
        """Return the share of the data that these tasks read."""
        return sum(self._loads[row] for _, row in tasks)

    @cached_property
    def _loads(self) -> list[float]:
        return ((self.matrix != 0) * self.shares).sum(1).tolist()

    @property
    def load(self) -> float:
        """The share of the data that a rank reads in a round, if nothing is missing."""
        return self.work(self.tasks(self.delay, 0, lambda job: range(len(self.matrix))))


class Repeated(Plain):
    """Selective repeat (SR-SGC): a weaker plain code, and where it fails, as few ranks as needed repeat the job later."""

    def __init__(self, n: int, bursts: Bursts) -> None:
        if (bursts.window - 1) % bursts.length:
            raise RefusalError(f"{bursts}: selective repeat needs a length that divides window - 1")
        super().__init__(n, math.ceil(bursts.length * bursts.ranks / (bursts.window - 1 + bursts.length)))
        self.delay, self.bursts = bursts.length, bursts

    def tasks(self, now: int, rank: int, arrived: Callable[[int], Collection[int]]) -> list[Task]:
        """Return the due job if it needs this rank, or else the new one."""
        due = now - self.delay
        missing = [each for each in range(self.n) if due >= 0 and each not in arrived(due)]
        return [(due if rank in missing[self.s :] else now, rank)]


class Multiplexed(Plain):
    """Multiplexed coding (M-SGC): most data are in chunks that one rank repeats until they arrive; the rest are coded.

    A rank works on ``window - 1 + length`` jobs at once. Each job gets ``window - 1`` turns for the rank's own chunks, then
    ``length`` turns for one coded group each, unless an own chunk is still missing.
    """

    def __init__(self, n: int, bursts: Bursts) -> None:
        groups = bursts.length if bursts.ranks < n else 0  # if all ranks may be late, no code helps
        super().__init__(n, bursts.ranks if groups else 0)
        self.own, self.groups = bursts.window - 1, groups
        self.delay, self.bursts = self.own + bursts.length - 1, bursts
        self.matrix = torch.block_diag(torch.eye(n * self.own).double(), *[self.matrix] * groups)  # type: ignore[no-untyped-call]
        sizes = torch.tensor([self.s + 1.0] * (n * self.own) + [1.0] * (n * groups), dtype=torch.float64)
        self.shares = sizes / sizes.sum()

    def tasks(self, now: int, rank: int, arrived: Callable[[int], Collection[int]]) -> list[Task]:
        """Return one task for each job that has begun and is not due yet."""
        tasks = []
        for turn in range(min(now, self.delay) + 1):
            missing = [row for row in range(rank, self.n * self.own, self.n) if row not in arrived(now - turn)]
            if turn >= self.own and missing:
                tasks.append((now - turn, missing[0]))
            elif turn < self.own + self.groups:
                tasks.append((now - turn, turn * self.n + rank))
        return tasks


class Master:
    """Assigns the tasks of a code, collects their messages, and decodes each job when it is due.

    Args:
        code: The code.
        gradients: Returns the gradients of a job on all chunks, shape (chunks, elements).
    """

    def __init__(self, code: Plain, gradients: Callable[[int], Tensor]) -> None:
        self.code, self.gradients = code, gradients
        self.history: list[Late] = []
        self.messages: dict[int, dict[int, Tensor]] = defaultdict(dict)

    def assign(self) -> list[list[Task]]:
        """Return the tasks of each rank for the next round."""
        return [self.code.tasks(len(self.history), rank, self.messages.__getitem__) for rank in range(self.code.n)]

    def end_round(self, late: Late) -> Tensor | None:
        """Receive the messages of all ranks but the late ones, and return the sum over all chunks for the job that is due.

        Raises:
            RuntimeError: the messages do not determine the sum.
        """
        for rank, tasks in enumerate(self.assign()):
            for job, row in () if rank in late else tasks:
                self.messages[job][row] = self.code.matrix[row] @ self.gradients(job)
        due = len(self.history) - self.code.delay
        self.history.append(late)
        if due < 0:
            return None
        messages = self.messages.pop(due, {})
        rows = self.code.matrix[list(messages)]
        weights = torch.linalg.pinv(rows, rtol=1e-10).sum(0)
        if float((weights @ rows - 1).abs().max()) > 1e-6:
            raise RuntimeError(f"job {due} cannot be decoded after the late ranks {self.history}")
        total: Tensor = weights @ torch.stack(list(messages.values()))
        return total


def slowdowns(rounds: int, n: int, chance: float) -> Tensor:
    """Return a factor for each round and rank: with this chance a rank takes five times as long for one to five rounds."""
    left, rows = torch.zeros(n, dtype=torch.int64), []
    for _ in range(rounds):
        left = torch.where((left == 0) & (torch.rand(n) < chance), torch.randint(1, 6, (n,)), left)
        rows.append(1.0 + 4.0 * (left > 0))
        left = (left - 1).clamp(min=0)
    return torch.stack(rows)


def train(code: Plain, factors: Tensor, jobs: int, models: int, fixed: Sequence[float]) -> tuple[Tensor, list[float]]:
    """Train linear classifiers in turns, and return their weights and the virtual time per job.

    A rank is late if it takes a tenth longer than the fastest. If the code does not tolerate the late ranks, all are waited for.

    Args:
        code: The code.
        factors: See :func:`slowdowns`.
        jobs: Number of gradients.
        models: Number of classifiers, more than the code's delay.
        fixed: One clock for each of these shares of an uncoded round that do not grow with the work.
    """
    pixels, labels = (part[:480] for part in digits())
    pixels, targets = pixels.double(), one_hot(labels, CLASSES)
    ends = (code.shares.cumsum(0)[:-1] * len(labels)).round().long()
    weights = 0.1 * torch.randn(
        models, PIXELS, CLASSES, dtype=torch.float64, generator=torch.Generator().manual_seed(0)
    )

    @lru_cache(models)
    def gradients(job: int) -> Tensor:
        errors = ((pixels @ weights[job % models]).softmax(1) - targets) / len(labels)
        chunks = zip(pixels.tensor_split(ends), errors.tensor_split(ends), strict=True)
        return torch.stack([(x.T @ error).flatten() for x, error in chunks])

    master, clocks = Master(code, gradients), [LinkClock(Link()) for _ in fixed]
    for now, factor in enumerate(factors[: jobs + code.delay]):
        deadline = 1.1 * float(factor.min())
        late = set((factor > deadline).nonzero().flatten().tolist())
        if not code.bursts.allows(master.history, late):
            late = set()
        work = code.n * max(map(code.work, master.assign()))
        for clock, share in zip(clocks, fixed, strict=True):
            clock.compute((deadline if late else float(factor.max())) * (share + (1 - share) * work))
        total = master.end_round(late)
        if total is not None:
            weights[(now - code.delay) % models] -= total.view(PIXELS, CLASSES)
    return weights, [clock.now / jobs for clock in clocks]


def compare(seed: int, ranks: int = 8, jobs: int = 400, chance: float = 0.02) -> list[Row]:
    """Run each code against the same late ranks. The unit of time is an uncoded round in which no rank is late."""
    codes = {"wait for all": Plain(ranks, 0), "plain, 1 late": Plain(ranks, 1), "plain, 2 late": Plain(ranks, 2)}
    for kind in (Repeated, Multiplexed):
        for pattern in ((2, 3, 2), (5, 6, 2)):
            codes[f"{kind.__name__.lower()} {pattern}"] = kind(ranks, Bursts(*pattern))
    models = 1 + max(code.delay for code in codes.values())
    factors = slowdowns(jobs + models, ranks, chance)
    runs = {name: train(code, factors, jobs, models, (0.0, 0.9)) for name, code in codes.items()}
    return [
        {
            "code": name,
            "work": ranks * code.load,
            "delay": code.delay,
            "time": runs[name][1][0],
            "time if 90 % is fixed": runs[name][1][1],
            "weights": "equal" if torch.allclose(runs[name][0], runs["wait for all"][0], 0, 1e-8) else "differ",
        }
        for name, code in codes.items()
    ]


if __name__ == "__main__":
    command(compare)
