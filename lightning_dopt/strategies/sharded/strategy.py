"""ShardedStrategy: fully sharded training (FSDP2) with compressed messages."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, nullcontext
from datetime import timedelta
from functools import partial
from typing import Any, Literal

import torch
from torch.optim import Optimizer
from typing_extensions import override

from lightning_dopt import plans
from lightning_dopt._utils.checks import check_choice, check_flag, check_int
from lightning_dopt._utils.part import as_part
from lightning_dopt.comm import ProcessGroupWorld, SyncError, outside
from lightning_dopt.comm.mesh import Mesh
from lightning_dopt.comm.point_to_point import no_answer
from lightning_dopt.compress.base import Compressor
from lightning_dopt.engine import drift
from lightning_dopt.errors import RefusalError
from lightning_dopt.lightning import (
    Accelerator,
    CheckpointIO,
    ClusterEnvironment,
    LightningModule,
    ModelParallelStrategy,
    Precision,
    TrainerFn,
    _private,
    rank_zero_warn,
)
from lightning_dopt.optim import Dion2
from lightning_dopt.plan import Plan
from lightning_dopt.processes import hosted_nodes
from lightning_dopt.processes.devices import unbind_gloo_from_device
from lightning_dopt.strategies.base.checks import refuse_unequal_ranks
from lightning_dopt.strategies.base.machines import SCATTERED
from lightning_dopt.strategies.base.meter import log_ledger
from lightning_dopt.strategies.base.whole import around_loops, wait_for_all
from lightning_dopt.strategies.sharded import _lightning, guards, start
from lightning_dopt.strategies.sharded.checkpoints import ShardedCheckpoints
from lightning_dopt.strategies.sharded.experts.split import ExpertSplit, refuse_other_sharding, shard_experts
from lightning_dopt.strategies.sharded.indexing import allow_indexing
from lightning_dopt.strategies.sharded.nodes import NodeReplicas
from lightning_dopt.strategies.sharded.runtime import Counter, ShardCodecs
from lightning_dopt.strategies.sharded.runtime._private import (
    forget_meshes,
    groups_of,
    process_groups_of,
    shard_modules,
)
from lightning_dopt.strategies.sharded.runtime.agreement import UnitAgreement
from lightning_dopt.strategies.sharded.runtime.assignment import allow_assignment
from lightning_dopt.strategies.sharded.runtime.degrees import Degrees
from lightning_dopt.strategies.sharded.split.tensor import TensorSplit
from lightning_dopt.strategies.sharded.splits import check_split, refuse_gathering
from lightning_dopt.strategies.sharded.steps import ShardedSteps
from lightning_dopt.strategies.sharded.tensor import TensorGroups
from lightning_dopt.strategies.sharded.wrapping import SHARDED_HERE, AfterForward, refuse_mixed_dtypes, shard


class ShardedStrategy(ShardedSteps, ModelParallelStrategy):
    """FSDP2 with compressed all-gathers and reduce-scatters: QSDP, ZeRO++. See :class:`ShardCodecs`.

    Parameters, gradients and optimizer states are sharded over all ranks. A module that calls ``fully_shard`` in its
    ``configure_model`` is not changed; any other module is sharded by the strategy. The optimizer updates exact shards; forward
    and backward, also in validation, use the decoded weights. Checkpoints are those of ``ModelParallelStrategy``, with exact
    weights, and a small file for each rank with which a run resumes bit for bit. All ranks start from the weights and buffers of
    rank 0. Code that needs all weights outside of a step belongs into :meth:`whole_model`.

    Args:
        weights: Compresses weights in all-gathers; ``None`` sends them unchanged.
        gradients: Compresses gradients in reduce-scatters; ``None`` sends them unchanged.
        hops: 2 sums gradients within nodes first, see :class:`ShardCodecs`; ``"auto"`` does so in runs on several machines.
        node_size: Ranks per node, for ``between``, ``hops=2`` and ``after_forward="node"``; 0 means those of a machine.
            With ``split="tensor"`` these ranks split one replica, and read the same batches.
        wrap: Submodules that are gathered separately, if the module does not shard itself: class names, or names of submodules
            with ``*`` as a wildcard. ``None`` takes the elements of lists of modules.
        after_forward: The weights of a submodule that a rank keeps between forward and backward, if the module does not shard
            itself: ``"free"`` its own shard, ``"node"`` its part of a copy within the node (hpZ), ``"keep"`` all. ``"auto"`` means
            ``"node"`` in runs on several machines.
        seed: Seed of random rounding.
        between: What nodes exchange, such as ``plans.demo(k=8)``, or the name of a method: ``"demo"``. Each node then has a replica
            of the model, sharded over its ranks, and only the plan's messages travel between nodes: those of each rank's shards.
        save_distributed_checkpoint: Save a folder with a shard from each rank instead of one file.
        timeout: See ``ModelParallelStrategy``.
        process_group_backend: See ``ModelParallelStrategy``.
        find_unused_parameters: Let ranks use different parts of the module in a step, as with DDP. It costs a round trip of 16
            bytes before each collective. With ``False`` all ranks must use the same parts, which is not checked.
        split: ``"tensor"`` cuts the matrices of attention and MLPs, ``"experts"`` gives each rank some experts of a mixture. These
            weights are never gathered: ranks exchange activations.
        chunks: With ``split``: parts of a batch that take turns, so that one computes while the message of another is in flight.
            For experts, ``"auto"`` times 1, 2, 4 and 8 chunks in the first step.
        activations: With ``split``: compresses activations and their gradients, such as ``Int8(block=64)``.
        layers: For a split by tensor: names of layers, with ``*`` as a wildcard, each with its style: ``"colwise"``,
            ``"packed_colwise"`` or ``"qkv_colwise"`` for two or three fused matrices, ``"rowwise"``, or
            ``"replicated_with_grad_allreduce"``. ``None`` takes those of known models; a list of names chooses among these.
        tiles: For a split by tensor: parts of the output of each rowwise layer. The sum of one starts before the next is computed.
        weight_degree: Consecutive ranks that keep one copy of the weights between optimizer steps; 0 keeps none.
        gradient_degree: Consecutive ranks that sum the gradients of accumulated batches among themselves; 0 means all.
        accelerator: See ``DDPStrategy``.
        parallel_devices: See ``DDPStrategy``.
        cluster_environment: See ``DDPStrategy``.
        checkpoint_io: See ``DDPStrategy``. It writes the ranks' own files, and the main one if that is a single file.
        precision_plugin: See ``DDPStrategy``.
        log_metrics: Whether loggers, callbacks and the progress bar get the metrics ``comm/*`` and ``consensus/*``.

    Raises:
        ValueError: an argument that cannot work, when the strategy or the Trainer is made.
    """

    def __init__(
        self,
        weights: Compressor | None = None,
        gradients: Compressor | None = None,
        hops: Literal[1, 2, "auto"] = 1,
        node_size: int = 0,
        wrap: Sequence[str] | None = None,
        after_forward: AfterForward = "free",
        seed: int = 0,
        between: Plan | str | None = None,
        save_distributed_checkpoint: bool = True,
        timeout: timedelta | float = timedelta(minutes=30),
        process_group_backend: str | None = None,
        *,
        find_unused_parameters: bool = True,
        split: Literal["tensor", "experts"] | None = None,
        chunks: int | Literal["auto"] = 1,
        activations: Compressor | None = None,
        layers: dict[str, str] | list[str] | None = None,
        tiles: int = 1,
        weight_degree: int = 0,
        gradient_degree: int = 0,
        accelerator: Accelerator | None = None,
        parallel_devices: list[torch.device] | None = None,
        cluster_environment: ClusterEnvironment | None = None,
        checkpoint_io: CheckpointIO | None = None,
        precision_plugin: Precision | None = None,
        log_metrics: bool = True,
    ) -> None:
        name = type(self).__name__
        check_choice(name, "after_forward", after_forward, ("free", "node", "keep", "auto"))
        if hops not in (1, 2, "auto") or isinstance(hops, bool):
            raise RefusalError(f"{name}(hops={hops!r}): must be 1, 2 or 'auto'")
        check_int(name, "node_size", node_size, 0)
        self.activations = check_split(name, split, chunks, activations)
        self.split, self.chunks, self.layers, self.tiles = split, chunks, layers, tiles
        plan = None if between is None else as_part(name, "between", between, Plan, plans.published())
        if plan is not None and (hops != 1 or after_forward not in ("free", "keep")):
            raise RefusalError(
                f"{name}(between=..., hops={hops!r}, after_forward={after_forward!r}): shards stay in a node already, use hops=1 "
                "and after_forward='free' or 'keep'"
            )
        self._degrees = Degrees(name, weight_degree, gradient_degree)
        if self._degrees and (
            plan is not None or split == "tensor" or hops != 1 or after_forward not in ("free", "keep")
        ):
            raise RefusalError(
                f"{name}(weight_degree={weight_degree}, gradient_degree={gradient_degree}): take the place of between, hops and "
                "after_forward='node', and need shards over all ranks; leave those and split='tensor' out"
            )
        if node_size and hops == 1 and after_forward in ("free", "keep") and plan is None and split != "tensor":
            raise RefusalError(
                f"{name}(node_size={node_size!r}): has no effect without between=..., hops=2 or after_forward='node'"
            )
        if isinstance(wrap, str) or not all(isinstance(entry, str) for entry in wrap or ()):
            raise RefusalError(f"{name}(wrap={wrap!r}): must be a list of names, or None")
        self.codecs = ShardCodecs(weights, gradients, seed=seed)
        if split == "tensor":
            refuse_gathering(
                name, weights=weights, gradients=gradients, hops=hops, wrap=wrap, after_forward=after_forward
            )
            self._tensor = TensorGroups(self, layers, int(chunks), tiles, self.activations)
        elif layers is not None or tiles != 1:
            raise RefusalError(f"{name}(layers={layers!r}, tiles={tiles!r}): need split='tensor'")
        if hops == 2 and gradients is None:
            raise RefusalError(f"{name}(hops=2, gradients=None): two hops need compressed gradients; set a compressor")
        super().__init__(
            save_distributed_checkpoint=save_distributed_checkpoint,
            log_metrics=log_metrics,
            process_group_backend=process_group_backend,
            timeout=timeout,
        )
        # ModelParallelStrategy does not hand these to its base classes.
        self._accelerator, self._precision_plugin, self._checkpoint_io = accelerator, precision_plugin, checkpoint_io
        self.parallel_devices, self.cluster_environment = parallel_devices, cluster_environment
        self.find_unused_parameters = check_flag(name, "find_unused_parameters", find_unused_parameters)
        self.hops, self.node_size, self.after_forward = hops, node_size, after_forward
        self.wrap = list(wrap) if wrap is not None else None
        self._whole_files = not save_distributed_checkpoint
        self.steps = 0
        self._counter: Counter | None = None
        self._hooks = start.GradientHooks()
        self._patches = ExitStack()
        self._mesh: Mesh | None = None
        """The ranks by node."""
        self._sharing: Mesh | None = None
        """The ranks that share one replica, along the axis ``"shard"``."""
        self._nodes = NodeReplicas(plan) if plan is not None else None
        self._checkpoints: ShardedCheckpoints = ShardedCheckpoints(self)

    # ------------------------------------------------------------------ start

    @override
    def set_world_ranks(self) -> None:
        """Refuse options that do not suit the number of ranks. Called when the Trainer is made, before any process starts."""
        super().set_world_ranks()
        if hosted_nodes.has_place(self):
            # A folder of shards has pickles of all ranks, and every rank would load them.
            self._whole_files = True
            _lightning.save_whole_files(self)
        size = self.num_nodes * self.num_processes
        self._set_nodes(size)
        self.codecs.check(size)
        self._degrees.check(size)
        split = 1 if self._tensor is None else self._node_size
        _lightning.split_over(self, size // split, split)  # the number of ranks is not known in the constructor

    def _set_nodes(self, size: int) -> None:
        """Find out how the options use nodes, now that their number is known."""
        machines = self.num_nodes > 1 and self.num_processes > 1
        gradients = self.codecs.gradients
        node_size = self.node_size or self.num_processes
        if self._tensor is not None:
            node_size = self._tensor.choose_size(self.node_size, self.num_processes, size)
        self._node_size = node_size
        hops = (2 if machines and gradients is not None else 1) if self.hops == "auto" else self.hops
        self._kept = ("node" if machines else "free") if self.after_forward == "auto" else self.after_forward
        self._uses_nodes = self._nodes is not None or hops == 2 or self._kept == "node"
        if self._uses_nodes and (node_size < 2 or size % node_size or size == node_size):
            raise RefusalError(
                f"{type(self).__name__}(node_size={node_size!r}): must divide the number of ranks, {size}, into several nodes of "
                "at least 2 ranks"
            )
        self.codecs = ShardCodecs(self.codecs.weights, gradients, hops, node_size if hops == 2 else 0, self.codecs.seed)
        if self._nodes is not None:
            self._nodes.check(node_size, size, self.precision_plugin)

    @contextmanager
    @override
    def model_sharded_context(self) -> Iterator[None]:
        """Within the block, in which ``configure_model`` runs, ``fully_shard`` starts from the weights of rank 0."""
        self._hooks.keep(self._trainer.lightning_module)
        with super().model_sharded_context(), start.sharing_weights(self.root_device):
            yield

    @override
    def _setup_distributed(self) -> None:
        """Create the default group, from which Lightning then makes its mesh."""
        super()._setup_distributed()
        unbind_gloo_from_device()

    @override
    def setup(self, trainer: Any) -> None:
        """Shard the module if it has not done so, create its optimizers, and install the codecs.

        Raises:
            ValueError: ``wrap`` or ``after_forward`` for a module that shards itself; a unit with several dtypes.
        """
        module, fitting = self._module, trainer.state.fn == TrainerFn.FITTING
        if fitting:
            guards.refuse_callbacks(trainer.callbacks)
            guards.refuse_sparse_gradients(module)
            if self._uses_nodes and self.machines.is_scattered:
                rank_zero_warn(f"{type(self).__name__}: the traffic within a node crosses the link, since {SCATTERED}")
        self._hooks.keep(module)
        with self._name_failed_rank("start of the shards"):
            self._shard(module)
        with _private.configures_model(module):
            super().setup(trainer)
        refuse_mixed_dtypes(module)
        guards.guard(module)
        allow_assignment(module)
        allow_indexing()
        self._hooks.restore(module)
        self._patches = _lightning.after_evaluation(trainer, self._calls.free)
        self._patches.enter_context(_lightning.after_last_batch(trainer, self._finish_batches))
        self._patches.enter_context(guards.running(module))
        self._patches.callback(around_loops(trainer, guards.explained))
        if fitting:
            self._new_ledger()
            self.steps = 0
        self._connect(module)
        if fitting and self._nodes is not None:
            assert self._mesh is not None
            self.driver = self._nodes.connect(trainer, self._mesh, self.ledger, self._diagnose)
        if fitting:
            self._handle_signals(self._sharing_writes(lambda: True, late=False))
        self._loads.watch()

    def _shard(self, module: LightningModule) -> None:
        """Shard rank 0's weights, unless the module is sharded, and give all ranks its buffers. Collective."""
        plan = None if self._nodes is None else self._nodes.plan
        options = f"{self.codecs!r}, wrap={self.wrap!r}, after_forward={self.after_forward!r}, between={plan!r}"
        options += f", split={self.split!r}, chunks={self.chunks!r}, activations={self.activations!r}"
        options += f", weight_degree={self._degrees.weights}, gradient_degree={self._degrees.gradients}"
        options += f", {self._tensor!r}" if self._tensor is not None else ""
        refuse_unequal_ranks(f"{options}, find_unused_parameters={self.find_unused_parameters}", module)
        if self._tensor is not None:
            self._tensor.cut(module)
        elif TensorSplit.of(module) is not None:
            raise RefusalError(f"ShardedStrategy: {type(module).__name__} is split by tensor; keep split='tensor'")
        elif not shard_modules(module):
            with start.sharing_weights(self.root_device):
                if self.split == "experts":
                    shard_experts(module, self.device_mesh["data_parallel"])
                shard(module, self.wrap, self.device_mesh["data_parallel"], self._kept, self._node_size)
        elif module not in SHARDED_HERE and (self.wrap is not None or self.after_forward not in ("free", "auto")):
            raise RefusalError(
                f"ShardedStrategy(wrap, after_forward): {type(module).__name__} calls fully_shard itself; leave them out"
            )
        refuse_other_sharding(module, self.split == "experts")
        sharded = start.sharded_parameters(module)
        others = [p for name, p in module.named_parameters() if name not in sharded]
        start.share([*others, *module.buffers()], self.root_device)

    def _connect(self, module: LightningModule) -> None:
        """Create the process groups, and install the collectives in the module. Collective."""
        in_groups = self._nodes is not None or self._tensor is not None
        size = self._node_size if in_groups or self.codecs.hops == 2 else self.world_size
        mesh = self._mesh = self._mesh or Mesh(self.timeout, node=self.world_size // size, shard=size)
        if self._tensor is None:
            self._counter = self.codecs.attach(module, self.ledger, mesh=mesh)
        else:
            self._counter = Counter(self.codecs.seed, self.ledger)
            self._patches.enter_context(self._tensor.connected(mesh, averages=self._nodes is None))
        self._counter.step = self.steps
        self._degrees.attach(module, self.timeout)
        for optimizer in self.optimizers:
            for part in getattr(optimizer, "optimizers", (optimizer,)):  # of Combined
                if isinstance(part, Dion2):
                    part.ledger = self.ledger
        sharing = self._sharing = self._sharing or (mesh if in_groups else Mesh(self.timeout, shard=self.world_size))
        group = sharing.group("shard", "gloo", "units") if self.find_unused_parameters else None
        outside_step = partial(wait_for_all, "ShardedStrategy: a call of the module outside of a step", self.timeout)
        self._units = UnitAgreement(module, group, self.root_device, outside_step)
        if self.split == "experts":
            # In the group of the shards, which outlives the fit as they do.
            world = ProcessGroupWorld(
                self.timeout, diagnose=self._diagnose, group=process_groups_of(groups_of(module)[0])[0]
            )
            world.ledger = self.ledger
            options = self.chunks, self.activations, self.codecs.seed
            self.experts = ExpertSplit(module, world, self._units, lambda: self.steps, *options)

    @property
    @override
    def _step(self) -> int:
        return self.steps

    @override
    def setup_environment(self) -> None:
        """Create the process groups."""
        super().setup_environment()
        forget_meshes()
        if self._nodes is not None and self._tensor is None:
            self._device_mesh = self._module._device_mesh = self._nodes.mesh(self.root_device)

    @property
    @override
    def distributed_sampler_kwargs(self) -> dict[str, Any]:
        """Give each rank other samples, or each group that is split by tensor."""
        size = 1 if self._tensor is None else self._tensor.size
        return {"num_replicas": self.world_size // size, "rank": self.global_rank // size}

    @override
    def on_exception(self, exception: BaseException) -> None:
        """Note the error for other ranks. If the connection to a rank is lost, print which one."""
        guards.explain(exception)
        if self._watch is not None and isinstance(exception, Exception) and _private.is_lost_connection(exception):
            who = self._diagnose("sharded training", self.steps)
            error = SyncError(
                no_answer(self.global_rank, self.steps + 1, "sharded training", who or "some rank", 0.0, exception)
            )
            print(f"SyncError: {error}", file=sys.stderr, flush=True)
            exception = error
        super().on_exception(exception)

    # ------------------------------------------------------------------ the step

    @override
    def _start_training(self) -> None:
        """Start from the weights that were created or loaded."""
        self._follow_hooks()
        self._loads.stop()
        if self._nodes is not None and self.driver is not None:
            self._nodes.begin(self.driver)
        self._checkpoints.begin()

    @override
    def optimizer_step(self, optimizer: Optimizer, closure: Callable[[], Any], model: Any = None, **kwargs: Any) -> Any:
        """Step an optimizer, with messages between nodes before and after; the next forward draws new random numbers."""
        assert self._counter is not None
        closure = self._with_all_gradients(closure)
        if self.driver is not None:
            closure = self.driver.wrap(closure, optimizer)
        out = super().optimizer_step(optimizer, closure, model, **kwargs)
        self._calls.free()
        if self.driver is not None:
            self.driver.writes.stepped()
            if self.driver.is_clock(optimizer):
                self.driver.after_step()
        self.steps += 1
        if self._tensor is not None and self.steps % drift.EVERY == 0:
            self._tensor.unite()
        self._counter.step = self.steps
        if self._trains or self._module.automatic_optimization:  # not in a hook at the end of an epoch
            log_ledger(self._module, self.ledger, self.steps)
        return out

    @override
    def finish_training(self) -> None:
        """Leave the mean of all nodes in the module, with the buffers of rank 0."""
        if self._tensor is not None:
            self._tensor.unite()
        self._checkpoints.end()
        self._share_buffers()
        if self._nodes is not None and self.driver is not None:
            self._agree_on_writes()
            self._nodes.end(self.driver, self._unite_optimizers)

    @override
    def teardown(self) -> None:
        """Release what belongs to this fit."""
        failed = self.interrupted
        if self._units is not None:
            self._units.close()
            self._loads.stop()
        self._patches.close()
        if not failed:
            self._calls.free()
        super().teardown()
        if not failed:
            for part in (self._nodes, self._mesh, self._sharing, self._degrees):
                if part is not None:
                    part.close()

    # ------------------------------------------------------------------ checkpoints

    @override
    def lightning_module_state_dict(self) -> dict[str, Any]:
        """Return the weights: the mean of all nodes if they differ, and nothing in a failed run."""
        self._refuse_within_whole_model()
        if self.interrupted:
            return {}
        self._count_gathered(self._module.parameters())
        with nullcontext(False) if self._nodes is None else self._nodes.mean() as swapped:
            state = super().lightning_module_state_dict()
            # Views would show the node's own weights after the block.
            return {key: _cloned(value) for key, value in state.items()} if swapped else state

    @override
    def optimizer_state(self, optimizer: Optimizer) -> dict[str, Any]:
        """Return the state of an optimizer, or nothing in a failed run."""
        if self.interrupted:
            return {}
        self._count_gathered(value for state in optimizer.state.values() for value in state.values())
        return super().optimizer_state(optimizer)

    def _count_gathered(self, values: Iterable[Any]) -> None:
        """Count the all-gathers with which torch makes shards whole for a checkpoint in one file."""
        for value in values if self._whole_files else ():
            if hasattr(value, "to_local"):
                outside.count(start.gathered_bytes(value))

    @override
    def load_checkpoint(self, checkpoint_path: Any, weights_only: bool | None = None) -> dict[str, Any]:  # type: ignore[override]
        """Also restore the number of steps and bytes, and this rank's own state."""
        self._checkpoints.weights_only = weights_only
        options = {} if weights_only is None else {"weights_only": weights_only}  # Lightning 2.6 has added it
        checkpoint = super().load_checkpoint(checkpoint_path, **options)
        if self._counter is not None:
            self._counter.step = self.steps
        return checkpoint

    @override
    def load_model_state_dict(self, checkpoint: Any, strict: bool = True) -> None:
        """Load the weights as ``on_load_checkpoint`` has left them."""
        self._checkpoints.load_weights(checkpoint["state_dict"], strict)
        self._loads.forget()
        if self._loads.watches:
            self._loads.watch()


def _cloned(value: Any) -> Any:
    return value.clone() if isinstance(value, torch.Tensor) else value
