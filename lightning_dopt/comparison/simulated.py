"""Train a LightningModule with a plan on simulated ranks."""

from __future__ import annotations

import copy
import warnings
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, nullcontext

import torch
from torch import Tensor
from typing_extensions import override

from lightning_dopt._utils.patch import kept_buffers, patched
from lightning_dopt.comm.simulated import lockstep
from lightning_dopt.comm.world import Comm
from lightning_dopt.comparison import drawn
from lightning_dopt.comparison.clients import Clients
from lightning_dopt.comparison.costs import Costs, of_all_ranks
from lightning_dopt.comparison.limits import NeedsRealRanks, check_options, unchanged
from lightning_dopt.comparison.rounds import plain_length
from lightning_dopt.comparison.simulated_rank import SimulatedRank
from lightning_dopt.comparison.task import Job
from lightning_dopt.corrections import Restart
from lightning_dopt.corrections.rounds import MOMENTS
from lightning_dopt.engine import Engine
from lightning_dopt.engine.padding import PaddingRows
from lightning_dopt.engine.simulate import Replica, Simulation
from lightning_dopt.errors import RefusalError
from lightning_dopt.lightning import is_overridden
from lightning_dopt.plan import Plan
from lightning_dopt.strategies.base import checks
from lightning_dopt.strategies.base.clipping import clips_for, largest_norm
from lightning_dopt.strategies.base.driver import make_engine
from lightning_dopt.strategies.base.outer_momentum import warn_of_few_rounds
from lightning_dopt.strategies.base.settle import Facts, Given, settle
from lightning_dopt.strategies.base.weight_copies import CopiesOfWeights
from lightning_dopt.strategies.base.weights import WeightSwap
from lightning_dopt.topology import data_weights

_RECENCY = 9
"""In the running mean of the weights, the first ``s`` of ``t`` steps have the share ``(s / t) ** _RECENCY``."""


def on_simulated_ranks(job: Job) -> Iterator[dict[str, float]]:
    """Yield the costs after each step or round, with the metrics if it is validated.

    Raises:
        NeedsRealRanks: at any step.
        NeedsAllClients: likewise.
    """
    check_options(job.strategy, job.task.trainer)
    if job.task.device.startswith("cuda") and not torch.cuda.is_available():
        raise RefusalError(f"compare(device={job.task.device!r}): torch finds no GPU here; use 'cpu'")
    # The schedulers of a client also advance while it rests.
    warnings.filterwarnings("ignore", r"Detected call of `lr_scheduler\.step")
    is_shared = job.shares_replicas and drawn.has_stateless_clients(job.strategy.plan, job.task.ranks)
    try:
        yield from _points(job, ModuleSimulation(job, is_shared))
    except NeedsRealRanks as reason:
        if is_shared:
            raise drawn.NeedsAllClients(str(reason)) from None
        raise


def _points(job: Job, simulation: ModuleSimulation) -> Iterator[dict[str, float]]:
    share = len(simulation.ranks) / job.task.ranks
    costs = [Costs(job, engine.world.ledger, engine, share) for engine in simulation.engines]
    validated = job.validated_steps
    try:
        while simulation.steps < job.steps:
            before = simulation.steps
            simulation.advance()
            if job.task.average_weights:
                simulation.add_to_running_mean(1 - (before / simulation.steps) ** _RECENCY)
            points = [each.after(simulation.steps) for each in costs]
            if simulation.steps in validated:
                for point, metrics in zip(points, simulation.validate(), strict=False):
                    point.update(metrics)
            yield of_all_ranks(job, points)
    finally:
        simulation.close()


class ModuleSimulation(Simulation):
    """A simulation with modules as its replicas. Around the engines, it does what the driver of a strategy does.

    Args:
        job: The run.
        is_shared: Whether there are replicas only for the clients of one round.
    """

    def __init__(self, job: Job, is_shared: bool) -> None:
        self.job = job
        self.steps = 0
        self._is_shared = is_shared
        self._clients = Clients(job)
        given = job.strategy.plan
        if len(set(self._clients.local_steps)) > 1:
            drawn.check_unequal_steps(given)
        self._length = plain_length(given)
        count = job.task.ranks
        if is_shared and (sample := drawn.sample_of(given)) is not None:
            count = len(sample.drawn(count, 0))
        self.ranks = [SimulatedRank(self._clients, rank, is_shared) for rank in range(count)]
        first = self.ranks[0]
        examples = [size.samples for size in self._clients.sizes] if data_weights.uncounted(given) else None
        plan = settle(Given(given), Facts(module=first.module, clip=largest_norm(first.trainer), examples=examples))
        self._sample = drawn.sample_of(plan)
        if is_shared and self._sample is not None:
            plan = drawn.among_drawn(plan, self._sample, job.task.ranks)
        self._clips = not clips_for(first.trainer, plan)
        self._passed: set[int] = set()
        self._resting: set[int] = set()
        self._running_mean: list[Tensor] = []
        self._share_start()
        optimizers = (rank.optimizer for rank in self.ranks)
        super().__init__(
            plan,
            count,
            init=lambda rank: self.ranks[rank].index.trainable,
            backward=self._backward,
            optimizer=lambda _: next(optimizers),
            link=job.task.link,
            step_seconds=job.task.step_seconds,
        )
        self._padding = [PaddingRows(rank.module, self.engines[rank.rank]) for rank in self.ranks]
        self._copies = [CopiesOfWeights([optimizer]) for optimizer in self.optimizers]
        self._check()

    def _share_start(self) -> None:
        first, *others = ([*rank.module.parameters(), *rank.module.buffers()] for rank in self.ranks)
        for tensors in others:
            for own, shared in zip(tensors, first, strict=True):
                if not torch.equal(own, shared):
                    own.detach().copy_(shared.detach())

    def _check(self) -> None:
        first = self.ranks[0]
        engine = self.engines[0]
        strategy = self.job.strategy
        if self.job.task.average_weights and strategy.evaluate == "local":
            raise RefusalError("compare(average_weights=True): each rank is judged by its own model; leave it out")
        shares_validation = "val_dataloader" in self._clients.shared_loaders
        if strategy.evaluate != "local":
            compared = [first] if shares_validation else self.ranks
            if len({rank.validation_hash() for rank in compared}) > 1:
                raise NeedsRealRanks("each rank validates its own samples")
        if self._is_shared and (self.job.task.data is None or is_overridden("setup", first.module)):
            raise drawn.NeedsAllClients("the module has a setup or the loaders")
        if self._is_shared and "local" in (strategy.evaluate, strategy.buffer_policy):
            raise drawn.NeedsAllClients("each has its own score or its own buffers")
        if engine.passes == 2 and first.trainer.accumulate_grad_batches > 1:
            raise NeedsRealRanks("the plan takes two passes with accumulated gradients")
        clip = first.trainer.gradient_clip_val if self._clips else None
        checks.refuse_schedulers(engine.plan, first.schedules)
        checks.refuse_unmeasured_errors(engine.plan, [])
        checks.check_optimizers(engine.plan, [first.optimizer], f"gradient_clip_val={clip}" if clip else "", "")
        checks.refuse_lost_weights(engine.plan, [first.optimizer], clip)
        checks.warn_of_silence(engine, self.job.steps, len(self.ranks))
        warn_of_few_rounds(engine.plan, first.trainer)

    @override
    def _make_replica(self, initial: Mapping[str, Tensor]) -> Replica:
        return dict(initial)

    @override
    def _make_engine(self, plan: Plan, rank: int, offload: bool) -> Engine:
        own = self.ranks[rank]
        averages_buffers = self.job.strategy.buffer_policy == "average"
        # A custom component may keep state, which processes would not share.
        return make_engine(copy.deepcopy(plan), own.module, own.index, self.worlds[rank], averages_buffers, offload)

    def advance(self) -> None:
        """Take a whole round if ranks train alone in it, and otherwise one step."""
        if self._length is not None and self.steps + self._length <= self.job.steps:
            self._round(self._length)
            self.steps += self._length
            return
        if self._is_shared:
            raise drawn.NeedsAllClients("the run is shorter than a round")
        self._step(dict.fromkeys(range(len(self.ranks)), self.steps))
        self.steps += 1

    def _step(self, positions: Mapping[int, int]) -> None:
        """Take one optimizer step on some replicas, each at a position in its data."""
        self._passed.clear()
        self.alive = list(positions)
        for index in self.alive:
            if index not in self._resting:
                self.ranks[index].load(positions[index])
        self.run(1)
        for index in self.alive:
            self.ranks[index].end_step()

    def _round(self, length: int) -> None:
        """Train one replica after the other up to its last step, which all take together, since it sends."""
        number = self.steps // length
        clients = range(len(self.ranks)) if self._sample is None else self._sample.drawn(self.job.task.ranks, number)
        if self._is_shared:
            for rank, client in zip(self.ranks, clients, strict=True):
                rank.become(client)
        last = {}
        with ExitStack() as stack:
            stack.callback(self._resting.clear)
            for index, rank in enumerate(self.ranks):
                if self._is_shared:
                    stack.enter_context(unchanged(rank.module, "training_step", trained=True))
                own = self._clients.local_steps[rank.rank] if self._clients.local_steps else length
                if rank.rank not in clients:
                    self._resting.add(index)
                    own = 1
                last[index] = (number + 1) * own - 1
                self._train_alone(index, length - own, range(number * own, last[index]))
            self._step(last)
        if self._is_shared:
            self._check_optimizer()

    def _train_alone(self, index: int, rested: int, positions: range) -> None:
        rank = self.ranks[index]
        engine = self.engines[index]
        for _ in range(rested):
            engine.count()
            # SCAFFOLD's copy of the server's state needs the learning rates of a round, also without a part in it.
            resting_corrections = engine.corrections if index in self._resting else ()
            for correction in resting_corrections:
                correction.on_stepped()
            rank.end_step()
        only_counts = all(type(correction) is Restart for correction in engine.plan.corrections)
        with rank.running() if positions else nullcontext():
            for position in positions:
                if only_counts and engine.step:
                    self._local_step(index, position)
                else:
                    self._step({index: position})

    def _local_step(self, index: int, position: int) -> None:
        """Take a step in which the plan has nothing to do."""
        self._passed.clear()
        self.ranks[index].load(position)
        self._pass([index])
        self._update(index)
        clock = self.worlds[index].clock
        assert clock is not None
        clock.compute(self.seconds[index])
        self.engines[index].count()
        self.ranks[index].end_step()

    def _check_optimizer(self) -> None:
        cleared = MOMENTS if Restart() in self.engines[0].plan.corrections else ()
        for state in self.optimizers[0].state.values():
            if any(value is not None and name not in cleared for name, value in state.items()):
                raise drawn.NeedsAllClients("their optimizers keep a state between rounds")

    def _backward(self, rank: int, replica: Replica, step: int) -> None:
        if rank in self._resting:
            return
        if rank not in self._passed:
            self._passed.add(rank)
            self.ranks[rank].backward()
            return
        with kept_buffers(self.ranks[rank].module):
            self.ranks[rank].backward(seeds=any(each.compares_passes for each in self.engines[rank].corrections))

    @override
    def _update(self, rank: int) -> None:
        if rank not in self._resting:
            self.ranks[rank].update(self._clips)

    @override
    def _all(self, part: Callable[[Engine], Comm[None]], ranks: list[int]) -> None:
        with ExitStack() as stack:
            for rank in ranks:
                is_round = part is Engine.after_step and self.engines[rank].communicates()
                if is_round:
                    stack.enter_context(self._copies[rank].following(self.engines[rank]))
                if is_round or part is Engine.before_step:
                    stack.enter_context(self._padding[rank].kept())
            super()._all(part, ranks)

    def validate(self) -> list[dict[str, float]]:
        """Return the metrics of each replica, or only those of the mean model. Averaging that takes no virtual time."""
        if self.job.strategy.evaluate == "local":
            return [rank.validate(for_all=False) for rank in self.ranks]
        if self._is_shared and not self._running_mean:  # after a round, each replica is the server's model
            return [self.ranks[0].validate(for_all=True)]
        with torch.no_grad(), WeightSwap(self.engines[0], self._running_mean or self._consensus()):
            return [self.ranks[0].validate(for_all=True)]

    def add_to_running_mean(self, share: float) -> None:
        """Move the weights that are validated towards the mean model."""
        # In 16 bits, the small shares of a long run would be rounded away.
        means = [mean.to(torch.promote_types(mean.dtype, torch.float32), copy=True) for mean in self._consensus()]
        for mean, earlier in zip(means, self._running_mean, strict=False):
            mean.lerp_(earlier, 1 - share)
        self._running_mean = means

    def _consensus(self) -> list[Tensor]:
        with ExitStack() as stack, torch.no_grad():
            for world in self.worlds:
                stack.enter_context(patched(world, clock=None))
            _, means = lockstep([engine.consensus() for engine in self.engines])[0]
        return means

    def close(self) -> None:
        """Release the engines, the modules and the data."""
        for rank, engine in zip(self.ranks, self.engines, strict=True):
            engine.close()
            for owner in rank.trainer.owners:
                owner.teardown("fit")
