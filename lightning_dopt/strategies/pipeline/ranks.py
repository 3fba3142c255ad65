"""Ranks of one or several pipelines: their data, reductions and errors."""

from __future__ import annotations

import re
import sys
from collections.abc import Sequence
from typing import Any

import torch
import torch.distributed as dist

from lightning_dopt.comm import ProcessGroupWorld, plain
from lightning_dopt.lightning import SIGTERMException, TrainerFn
from lightning_dopt.local_learning.heads import Heads
from lightning_dopt.pipeline import Link, Pipeline, Schedule
from lightning_dopt.plan import Plan
from lightning_dopt.strategies.base.collectives import Collectives
from lightning_dopt.strategies.pipeline.lazy import LazyBatches
from lightning_dopt.strategies.pipeline.replicas import Islands, PipelineReplicas
from lightning_dopt.strategies.pipeline.stages import StagesOfModule
from lightning_dopt.strategies.resume.resumable_loader import is_stateful
from lightning_dopt.strategies.resume.rng import portable_state, set_portable_state


class PipelineRanks(Collectives):
    """Processes that form one or several pipelines. Each pipeline is one replica of the model."""

    pipeline: Pipeline | None = None
    schedule: Schedule
    num_microbatches: int
    activation_link: Link | None
    gradient_link: Link | None
    pipeline_size: int | None = None
    plan: Plan | None
    seed: int
    probability: float | None
    """Of a new batch, with lazy sampling."""
    steps: int
    parts: StagesOfModule | None
    replicas: PipelineReplicas | None
    heads: Heads = Heads()
    """The auxiliary heads of all stages, with schedule ``"local"``; this rank has the memory of its own."""
    _islands: Islands | None = None
    _lazy: LazyBatches | None = None
    _names: Sequence[Sequence[str]] = ()
    """The modules of each stage."""

    # ------------------------------------------------------------------ layout

    @property
    def distributed_sampler_kwargs(self) -> dict[str, Any]:
        """All ranks of a pipeline read the same batches: they are one replica."""
        return {"num_replicas": self._pipelines, "rank": self.global_rank // (self.world_size // self._pipelines)}

    @property
    def _pipelines(self) -> int:
        size = self.num_nodes * self.num_processes
        return size // (self.pipeline_size or size)

    @property
    def layout(self) -> str:
        """The number of ranks and pipelines, and the plan, as text."""
        pipelines = f" in {self._pipelines} pipelines, {self.plan!r}" if self._pipelines > 1 else ""
        return f"{self.world_size} rank{'s' if self.world_size > 1 else ''}{pipelines}"

    @property
    def signature(self) -> str:
        """The options and cuts that the memories of links depend on, as text."""
        cuts = ", ".join("+".join(names) for names in self._names)
        return (
            f"{self.schedule} with {self.num_microbatches} micro-batches, stages ({cuts}), activation_link="
            f"{self.activation_link!r}, gradient_link={self.gradient_link!r}, seed={self.seed}"
        )

    def process_dataloader(self, dataloader: object) -> object:
        """Repeat batches if a link needs lazy sampling.

        Raises:
            ValueError: the loader keeps its own position.
        """
        trainer = self._trainer
        if self.probability is None or trainer.state.fn != TrainerFn.FITTING or not trainer.training:
            return super().process_dataloader(dataloader)
        if is_stateful(dataloader):
            raise ValueError(
                f"Clapping: {type(dataloader).__name__} keeps its own position; use an ordinary DataLoader"
            )
        self._lazy = LazyBatches(dataloader, self.probability, self.seed, lambda: trainer.current_epoch)
        return super().process_dataloader(self._lazy)

    def _make_groups(self) -> None:
        if self._islands is None:
            size = self.world_size // self._pipelines
            self._islands = Islands(size, self.timeout, self._process_group_backend)
            if self._islands.count > 1:
                self.world = ProcessGroupWorld(group=self._islands.replicas)
                self.world.diagnose = self._diagnose

    def _share_random_numbers(self) -> None:
        """Give all ranks of a pipeline the same random state."""
        islands = self._islands
        assert islands is not None
        with self._answers("start of random numbers"):
            own = portable_state(self.root_device)
            first = plain.broadcast(own, islands.ranks(islands.island)[0], islands.pipeline)
            set_portable_state(first, self.root_device)

    # ------------------------------------------------------------------ reductions

    def reduce(self, tensor: Any, group: Any = None, reduce_op: Any = "mean") -> Any:
        """Reduce over replicas. With one pipeline this is the tensor itself, as all its ranks have the same value."""
        if self._islands is None or self._islands.count == 1:
            return tensor
        return super().reduce(tensor, group or self._islands.metrics, reduce_op)

    def reduce_boolean_decision(self, decision: bool, all: bool = True) -> bool:
        """Whether ``decision`` is true on all ranks, or with ``all=False`` on any."""
        total = torch.tensor(int(decision), device=self.root_device)
        with self._answers("decision"):
            dist.all_reduce(total)
        return int(total) == self.world_size if all else bool(total)

    # ------------------------------------------------------------------ failures

    @property
    def _stopped_together(self) -> bool:
        return isinstance(sys.exc_info()[1], SIGTERMException)

    @property
    def _step(self) -> int:
        return self.pipeline.runners[0].step if self.pipeline is not None else 0

    def _diagnose(self, label: str, step: int) -> str:
        """Name the missing rank and its stages."""
        who = super()._diagnose(label, step)
        named = re.match(r"rank(?:\(s\))? (\d+)", who)
        if named is None or self.pipeline is None:
            return who
        held = sorted({stage for _, stage in self.pipeline.program.held(int(named[1]) % self.pipeline.p2p.size)})
        return f"{who}; rank {named[1]} has stage {', '.join(map(str, held))}"

    def teardown(self) -> None:
        """Close the groups of processes, unless other ranks have failed."""
        if self._islands is not None and not self.interrupted:
            self._islands.close()  # a process may see hundreds of fits
            self._islands = None
        self._lazy = None
        super().teardown()
