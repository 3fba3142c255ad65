"""Ranks of one or several pipelines: their data, reductions and errors."""

from __future__ import annotations

import re
import sys
from collections.abc import Sequence
from typing import Any

import torch
import torch.distributed as dist
from typing_extensions import override

from lightning_dopt.checkpoints.resumable_loader import is_stateful, standing_for
from lightning_dopt.checkpoints.rng import portable_state, set_portable_state
from lightning_dopt.comm import ProcessGroupWorld, plain
from lightning_dopt.comm.mesh import Mesh
from lightning_dopt.errors import RefusalError
from lightning_dopt.lightning import LightningModule, SIGTERMException, TrainerFn
from lightning_dopt.plan import Plan
from lightning_dopt.strategies.base.collectives import Collectives
from lightning_dopt.strategies.local_learning.heads import Heads
from lightning_dopt.strategies.pipeline.lazy import LazyBatches
from lightning_dopt.strategies.pipeline.replicas import PipelineReplicas
from lightning_dopt.strategies.pipeline.runtime import Link, Pipeline, Program, Schedule
from lightning_dopt.strategies.pipeline.runtime.p2p import backends
from lightning_dopt.strategies.pipeline.stages import StagesOfModule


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
    """Probability of a new batch, with lazy sampling."""
    steps: int
    parts: StagesOfModule | None
    replicas: PipelineReplicas | None
    heads: Heads = Heads()
    """The auxiliary heads of all stages, with schedule ``"local"``; this rank has the memory of its own."""
    _mesh: Mesh | None = None
    """Consecutive ranks form a pipeline, along the axis ``"stage"``; ranks along ``"replica"`` have the same stages."""
    _lazy: LazyBatches | None = None
    _names: Sequence[Sequence[str]] = ()
    """The modules of each stage."""

    # ------------------------------------------------------------------ layout

    @property
    @override
    def distributed_sampler_kwargs(self) -> dict[str, Any]:
        """All ranks of a pipeline read the same batches: they are one replica."""
        return {"num_replicas": self._pipelines, "rank": self.global_rank // (self.world_size // self._pipelines)}

    @property
    def _module(self) -> LightningModule:
        assert self.lightning_module is not None
        return self.lightning_module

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

    @override
    def process_dataloader(self, dataloader: object) -> object:
        """Repeat batches if a link needs lazy sampling.

        Raises:
            ValueError: the loader keeps its own position.
        """
        trainer = self._trainer
        if self.probability is None or trainer.state.fn != TrainerFn.FITTING or not trainer.training:
            return super().process_dataloader(dataloader)
        if is_stateful(dataloader):
            raise RefusalError(
                f"Clapping: {type(dataloader).__name__} keeps its own position; use an ordinary DataLoader"
            )
        self._lazy = LazyBatches(dataloader, self.probability, self.seed, lambda: trainer.current_epoch)
        return standing_for(super().process_dataloader(self._lazy), dataloader)

    @override
    def _make_groups(self) -> None:
        if self._mesh is not None:
            return
        self._mesh = Mesh(self.timeout, replica=self._pipelines, stage=self.world_size // self._pipelines)
        self._own_pipeline()  # making a group is collective, so all ranks make both now
        self._same_stages()
        if self._pipelines > 1:
            self.world = ProcessGroupWorld(group=self._mesh.group("replica", self._process_group_backend, "plan"))
            self.world.diagnose = self._diagnose

    def _own_pipeline(self) -> dist.ProcessGroup:
        """The process group of this rank's pipeline."""
        assert self._mesh is not None
        return self._mesh.group("stage", backends(dist.get_backend()))

    def _same_stages(self) -> dist.ProcessGroup | None:
        """The process group for metrics: one rank of each pipeline. ``None`` if there is only one."""
        return self._mesh.group("replica") if self._mesh is not None and self._pipelines > 1 else None

    def _holders(self, program: Program) -> list[list[int]]:
        """For each stage, the ranks of all pipelines that hold it."""
        assert self._mesh is not None
        pipelines = self._mesh.rows("stage")
        return [
            [ranks[row[stage]] for ranks in pipelines for row in program.placement] for stage in range(program.stages)
        ]

    def _share_random_numbers(self) -> None:
        """Give all ranks of a pipeline the same random state."""
        assert self._mesh is not None
        with self._name_failed_rank("start of random numbers"):
            own = portable_state(self.root_device)
            first = plain.broadcast(own, self._mesh.ranks("stage")[0], self._own_pipeline())
            set_portable_state(first, self.root_device)

    # ------------------------------------------------------------------ reductions

    @override
    def reduce(self, tensor: Any, group: Any = None, reduce_op: Any = "mean") -> Any:
        """Reduce over replicas. With one pipeline this is the tensor itself, as all its ranks have the same value."""
        replicas = self._same_stages()
        return tensor if replicas is None else super().reduce(tensor, group or replicas, reduce_op)

    @override
    def reduce_boolean_decision(self, decision: bool, all: bool = True) -> bool:
        """Whether ``decision`` is true on all ranks, or with ``all=False`` on any."""
        # Not through reduce(), which leaves out the other stages.
        total = torch.tensor(int(decision), device=self.root_device)
        with self._name_failed_rank("decision"):
            dist.all_reduce(total)
        return int(total) == self.world_size if all else bool(total)

    # ------------------------------------------------------------------ failures

    @property
    @override
    def _stopped_together(self) -> bool:
        # Lightning itself stops a single rank.
        is_alone = self.world_size == 1 and isinstance(sys.exc_info()[1], SIGTERMException)
        return is_alone or super()._stopped_together

    @property
    @override
    def _step(self) -> int:
        return self.pipeline.runners[0].step if self.pipeline is not None else 0

    @override
    def _diagnose(self, label: str, step: int) -> str:
        """Name the missing rank and its stages."""
        who = super()._diagnose(label, step)
        named = re.match(r"rank(?:\(s\))? (\d+)", who)
        if named is None or self.pipeline is None:
            return who
        held = sorted({stage for _, stage in self.pipeline.program.held(int(named[1]) % self.pipeline.p2p.size)})
        return f"{who}; rank {named[1]} has stage {', '.join(map(str, held))}"

    @override
    def teardown(self) -> None:
        """Close the groups of processes, unless other ranks have failed."""
        self._lazy = None
        super().teardown()
        if self._mesh is not None and not self.interrupted:
            self._mesh.close()  # a process may see hundreds of fits
            self._mesh = None
