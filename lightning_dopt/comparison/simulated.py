"""Train a LightningModule with a plan on simulated ranks."""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack

import torch
from torch import Tensor
from typing_extensions import override

from lightning_dopt._utils.patch import kept_buffers, patched
from lightning_dopt.comm.simulated import lockstep
from lightning_dopt.comm.world import Comm
from lightning_dopt.comparison.costs import Costs, of_all_ranks
from lightning_dopt.comparison.limits import NeedsRealRanks, check_options
from lightning_dopt.comparison.simulated_rank import SimulatedRank
from lightning_dopt.comparison.task import Job
from lightning_dopt.data import PartitionSampler
from lightning_dopt.engine import Engine
from lightning_dopt.engine.padding import PaddingRows
from lightning_dopt.engine.simulate import Replica, Simulation
from lightning_dopt.plan import Plan
from lightning_dopt.strategies.base import checks
from lightning_dopt.strategies.base.driver import make_engine
from lightning_dopt.strategies.base.embeddings import with_dense_tables
from lightning_dopt.strategies.base.outer_momentum import warn_of_few_rounds
from lightning_dopt.strategies.base.weight_copies import CopiesOfWeights
from lightning_dopt.strategies.base.weights import WeightSwap
from lightning_dopt.topology import data_weights


def on_simulated_ranks(job: Job) -> Iterator[dict[str, float]]:
    """Yield the costs after each step, with the metrics if it is validated.

    Raises:
        NeedsRealRanks: at any step.
    """
    check_options(job.strategy, job.task.trainer)
    simulation = ModuleSimulation(job)
    costs = [Costs(job.task, world.ledger, world) for world in simulation.worlds]
    validated = job.validated_steps
    try:
        for step in range(1, job.steps + 1):
            simulation.step()
            metrics = simulation.validate() if step in validated else {}
            yield metrics | of_all_ranks([each.after(step) for each in costs])
            for rank in simulation.ranks:
                rank.count_epoch()
    finally:
        simulation.close()


class ModuleSimulation(Simulation):
    """A simulation with modules as its replicas. Around the engines, it does what the driver of a strategy does."""

    def __init__(self, job: Job) -> None:
        self.job = job
        self.ranks = [SimulatedRank(job, rank) for rank in range(job.task.ranks)]
        self._passed: set[int] = set()
        self._share_start()
        optimizers = (rank.optimizer for rank in self.ranks)
        super().__init__(
            self._plan(),
            job.task.ranks,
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

    def _plan(self) -> Plan:
        plan = self.job.strategy.plan
        if data_weights.uncounted(plan):
            samplers = [rank.loader.sampler for rank in self.ranks]
            if not all(isinstance(sampler, PartitionSampler) for sampler in samplers):
                raise NeedsRealRanks("the plan weights the ranks by data with a custom sampler")
            plan = data_weights.with_weights(plan, counts=[len(sampler.indices) for sampler in samplers])
        return with_dense_tables(plan, self.ranks[0].module)

    def _check(self) -> None:
        first = self.ranks[0]
        engine = self.engines[0]
        if len({rank.validation_hash() for rank in self.ranks}) > 1:
            raise NeedsRealRanks("each rank validates its own samples")
        if len({len(rank.loader) for rank in self.ranks}) > 1:
            raise NeedsRealRanks("the ranks' loaders differ in length")
        if engine.passes == 2 and first.trainer.accumulate_grad_batches > 1:
            raise NeedsRealRanks("the plan takes two passes with accumulated gradients")
        clip = first.trainer.gradient_clip_val
        checks.refuse_schedulers(engine.plan, first.schedules)
        checks.refuse_unmeasured_errors(engine.plan, [])
        checks.check_optimizers(engine.plan, [first.optimizer], f"gradient_clip_val={clip}" if clip else "", "")
        checks.warn_of_lost_weights(engine.plan, [first.optimizer], clip)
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

    def step(self) -> None:
        """Take one optimizer step on all ranks."""
        self._passed.clear()
        for rank in self.ranks:
            rank.load()
        self.run(1)
        for rank in self.ranks:
            rank.end_step()

    def _backward(self, rank: int, replica: Replica, step: int) -> None:
        if rank not in self._passed:
            self._passed.add(rank)
            self.ranks[rank].backward()
            return
        with kept_buffers(self.ranks[rank].module):
            self.ranks[rank].backward(seeds=any(each.compares_passes for each in self.engines[rank].corrections))

    @override
    def _update(self, rank: int) -> None:
        self._padding[rank].clear_gradients()
        self.ranks[rank].update()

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

    def validate(self) -> dict[str, float]:
        """Return the metrics of the consensus model. Averaging it takes no virtual time."""
        with ExitStack() as stack, torch.no_grad():
            for world in self.worlds:
                stack.enter_context(patched(world, clock=None))
            _, means = lockstep([engine.consensus() for engine in self.engines])[0]
            with WeightSwap(self.engines[0], means):
                return self.ranks[0].validate()

    def close(self) -> None:
        """Release the engines, the modules and the data."""
        for rank, engine in zip(self.ranks, self.engines, strict=True):
            engine.close()
            for owner in rank.trainer.owners:
                owner.teardown("fit")
