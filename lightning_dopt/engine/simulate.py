"""Simulate many ranks in one process, with exact results, counted bytes and virtual time."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Mapping, Sequence
from functools import partial

import torch
from torch import Tensor
from torch.optim import Optimizer

from lightning_dopt._utils.checks import check_int
from lightning_dopt.comm.link import Link
from lightning_dopt.comm.links import REST, OnLostPeer
from lightning_dopt.comm.simulated import SimulatedWorld, lockstep
from lightning_dopt.comm.world import Comm
from lightning_dopt.engine import Engine
from lightning_dopt.engine.inner import state_tensor
from lightning_dopt.engine.start import never_averaged
from lightning_dopt.errors import RefusalError
from lightning_dopt.plan import Plan
from lightning_dopt.sync.pace import LocalSteps, Turns

__all__ = ["Replica", "Simulation"]

Replica = dict[str, Tensor]


class Simulation:
    """Trains ``n`` replicas with a plan, in lockstep in one process.

    Each replica has its own parameters, optimizer and engine. The engine is the same as in real training, only the
    communication is simulated. Equal seeds give equal results in both.

    Args:
        plan: The plan.
        n: World size.
        init: Function of the rank that returns its initial parameters, ``{name: tensor}``. Different ones get a warning if
            the plan sends only gradients or changes, which keeps the replicas apart.
        backward: Called with (rank, parameters, step) before each step; sets ``grad`` of the parameters.
        optimizer: Creates the inner optimizer for a list of parameters, such as ``lambda ps: torch.optim.SGD(ps, lr=0.1)``.
        link: Link speed for virtual time, one for all ranks or one per rank; ``None`` measures no time.
            ``Sync(transport="auto")`` chooses the faster transport for this speed.
        step_seconds: Virtual seconds that one inner step takes, one number or one per rank.
        on_lost_peer: What happens after :meth:`kill`: ``"continue"`` trains without the rank, ``"end"`` raises an error.
        patience: Virtual seconds to wait for a neighbor before its link is paused; see :class:`ProcessGroupWorld`.
        leave_out: Number of late ranks that a round does not wait for; see :class:`ProcessGroupWorld`.
        rest: Number of exchanges that are skipped on a paused link.
        offload: See :class:`Engine`.
        pace: Different numbers of local steps: of the ``pace.steps`` steps of a round, slow ranks take ``pace.of(...)``
            and skip the others (:meth:`Engine.skip`), but none with communication
            (:class:`~lightning_dopt.sync.pace.Turns`). Speeds are those of ``pace``, or follow from ``step_seconds``.

    Raises:
        ValueError: ``n < 1``, a plan that does not support this world size, or the wrong number of step times or speeds.
    """

    def __init__(
        self,
        plan: Plan,
        n: int,
        init: Callable[[int], Mapping[str, Tensor]],
        backward: Callable[[int, Replica, int], None],
        optimizer: Callable[[list[Tensor]], Optimizer],
        link: Link | Sequence[Link] | None = None,
        step_seconds: float | Sequence[float] = 0.0,
        on_lost_peer: OnLostPeer = "end",
        patience: float | None = None,
        rest: int = REST,
        offload: bool = False,
        pace: LocalSteps | None = None,
        leave_out: int = 0,
    ) -> None:
        check_int("Simulation", "n", n, 1)
        if isinstance(step_seconds, (int, float)):
            self.seconds = [step_seconds] * n
        else:
            self.seconds = list(step_seconds)
        if len(self.seconds) != n:
            raise RefusalError(f"Simulation(step_seconds={step_seconds!r}): must be one number or {n} numbers")
        self.pace = pace
        self.round_steps = _round_steps(pace, self.seconds)
        """Number of steps of each rank per round; empty without ``pace``."""
        self._turns: list[Turns] = []
        if pace is not None:
            self._turns = [Turns(pace.steps) for _ in range(n)]
        self.backward = backward
        self.worlds = SimulatedWorld.create(n, link, on_lost_peer, patience, rest, leave_out)
        self.alive = list(range(n))
        """The ranks that have not been killed."""
        self.replicas: list[Replica] = [self._make_replica(init(rank)) for rank in range(n)]
        self.optimizers = [optimizer(list(r.values())) for r in self.replicas]
        self.engines = [self._make_engine(plan, rank, offload) for rank in range(n)]
        for engine in self.engines:
            # `init` may give the ranks different weights on purpose.
            engine.shares_start = False
        _warn_of_different_starts(plan, self.replicas)

    def _make_replica(self, initial: Mapping[str, Tensor]) -> Replica:
        return {name: tensor.detach().clone().requires_grad_() for name, tensor in initial.items()}

    def _make_engine(self, plan: Plan, rank: int, offload: bool) -> Engine:
        replica = self.replicas[rank]
        optimizer = self.optimizers[rank]
        return Engine(
            plan,
            replica,
            self.worlds[rank],
            lr=_lr_of(optimizer, replica),
            optimizer_state=partial(state_tensor, optimizer, replica),
            optimizers=[optimizer],
            offload=offload,
        )

    def run(self, steps: int) -> Simulation:
        """Train for ``steps`` optimizer steps; with ``pace``, these are the steps of the fastest rank."""
        for _ in range(steps):
            ranks = self._stepping()
            self._all(Engine.before_step, ranks)
            self._pass(ranks)
            if self.engines[ranks[0]].passes == 2:
                self._all(Engine.perturb, ranks)
                self._pass(ranks)
            for rank in ranks:
                clock = self.worlds[rank].clock
                if clock is not None and not self.engines[rank].is_late:
                    clock.compute(self.seconds[rank])
            self._all(Engine.on_gradients, ranks)
            for rank in ranks:
                self._update(rank)
            self._all(Engine.after_step, ranks)
        return self

    def _update(self, rank: int) -> None:
        self.optimizers[rank].step()

    def _stepping(self) -> list[int]:
        """Return the ranks that take the next step; the others skip it."""
        if self.pace is None:
            return self.alive
        step = self.engines[self.alive[0]].step + 1
        ranks = []
        for rank in self.alive:
            engine = self.engines[rank]
            if self._turns[rank].takes(step, self.round_steps[rank], engine.communicates(step)):
                ranks.append(rank)
            else:
                engine.skip(1)
        return ranks

    def _pass(self, ranks: list[int]) -> None:
        """Run the forward and backward pass of the given ranks."""
        for rank in ranks:
            replica = self.replicas[rank]
            # This does what zero_grad does, in a tenth of the time.
            for parameter in replica.values():
                parameter.grad = None
            if self.engines[rank].is_late:
                continue
            self.backward(rank, replica, self.engines[rank].step + 1)

    def finish(self) -> Simulation:
        """End training: apply pending messages and run the syncs that are due at the end."""
        self._all(Engine.finish, self.alive)
        return self

    def kill(self, rank: int) -> Simulation:
        """Stop ``rank``, as if its process had failed. Its parameters keep their values."""
        self.worlds[rank].fail()
        self.alive.remove(rank)
        return self

    def _all(self, part: Callable[[Engine], Comm[None]], ranks: list[int]) -> None:
        with torch.no_grad():
            lockstep([part(self.engines[rank]) for rank in ranks])

    def stacked(self, name: str = "x") -> Tensor:
        """Return one parameter of all ranks, shape (n, ...)."""
        return torch.stack([r[name].detach() for r in self.replicas])

    def distance(self) -> float:
        """Return the consensus distance ``sqrt(mean_i ||x_i - mean||^2)``."""
        with torch.no_grad():
            results = lockstep([self.engines[rank].consensus() for rank in self.alive])
        distance, _ = results[0]
        return float(distance)

    @property
    def bytes(self) -> list[int]:
        """Payload bytes that each rank has sent."""
        return [w.ledger.bytes for w in self.worlds]


def _warn_of_different_starts(plan: Plan, replicas: list[Replica]) -> None:
    first, *others = replicas
    for name in never_averaged(plan, first):
        if not first[name].is_meta and not all(torch.equal(first[name], other[name]) for other in others):
            warnings.warn(
                f"Simulation(init=...): the ranks begin with different values of {name!r}, and the plan never averages them "
                "during training. Real ranks would all take those of rank 0; let init return the same weights for every rank",
                stacklevel=3,
            )
            return


def _round_steps(pace: LocalSteps | None, seconds: list[float]) -> list[int]:
    """Return the number of steps of each rank per round; empty without ``pace``."""
    if pace is None:
        return []
    if not pace.dynamic:
        return [pace.steps] * len(seconds)
    speeds = pace.speeds
    if speeds is None:
        if min(seconds) <= 0.0:
            raise RefusalError(f"Simulation(pace={pace!r}): needs speeds, or step_seconds above 0")
        speeds = [1.0 / each for each in seconds]
    if len(speeds) != len(seconds):
        raise RefusalError(f"Simulation(pace={pace!r}): must have {len(seconds)} speeds, one per rank")
    return [pace.of(v, max(speeds)) for v in speeds]


def _lr_of(optimizer: Optimizer, replica: Replica) -> Callable[[str], float]:
    places = {id(p): k for k, group in enumerate(optimizer.param_groups) for p in group["params"]}

    def lr(name: str) -> float:
        group = places.get(id(replica.get(name)), 0)
        return float(optimizer.param_groups[group]["lr"])

    return lr
