"""ShardedStrategy: fully sharded training (FSDP2) with compressed messages."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Sequence
from datetime import timedelta
from typing import Any, Literal

from torch.optim import Optimizer

from lightning_dopt import plans
from lightning_dopt._checks import check_choice, check_int
from lightning_dopt._part import as_part
from lightning_dopt.comm import SyncError, outside
from lightning_dopt.comm.point_to_point import no_answer
from lightning_dopt.compress.base import Compressor
from lightning_dopt.lightning import ModelParallelStrategy, TrainerFn
from lightning_dopt.optim import Dion2
from lightning_dopt.plan import Plan
from lightning_dopt.sharded import Counter, ShardCodecs
from lightning_dopt.sharded._private import shard_modules
from lightning_dopt.strategies import _private
from lightning_dopt.strategies.base.checks import refuse_unequal_ranks
from lightning_dopt.strategies.base.meter import log_ledger
from lightning_dopt.strategies.nodes import NodeReplicas
from lightning_dopt.strategies.processes.stop_signal import StopSignal
from lightning_dopt.strategies.sharded_checkpoints import HasShards, ShardedCheckpoints
from lightning_dopt.strategies.wrapping import SHARDED_HERE, AfterForward, shard


class ShardedStrategy(HasShards, ModelParallelStrategy):
    """FSDP2 with compressed all-gathers and reduce-scatters: QSDP, ZeRO++. See :class:`ShardCodecs`.

    Parameters, gradients and optimizer states are sharded over all ranks. A module that calls ``fully_shard`` in its
    ``configure_model`` is not changed; any other module is sharded by the strategy. The optimizer updates exact shards; forward
    and backward, also in validation, use the decoded weights. Checkpoints are those of ``ModelParallelStrategy``, with exact
    weights, and a small file for each rank with which a run resumes bit for bit.

    Args:
        weights: Compresses weights in all-gathers; ``None`` sends them unchanged.
        gradients: Compresses gradients in reduce-scatters; ``None`` sends them unchanged.
        hops: 2 sums gradients within nodes first, see :class:`ShardCodecs`; ``"auto"`` does so in runs on several machines.
        node_size: Ranks per node, for ``between``, ``hops=2`` and ``after_forward="node"``; 0 means those of a machine.
        wrap: Submodules that are gathered separately, if the module does not shard itself: class names, or names of submodules
            with ``*`` as a wildcard. ``None`` takes the elements of lists of modules.
        after_forward: The weights of a submodule that a rank keeps between forward and backward, if the module does not shard
            itself: ``"free"`` its own shard, ``"node"`` its part of a copy within the node (hpZ), ``"keep"`` all. ``"auto"`` means
            ``"node"`` in runs on several machines.
        seed: Of random rounding.
        between: What nodes exchange, such as ``plans.demo(k=8)``, or the name of a method: ``"demo"``. Each node then has a replica
            of the model, sharded over its ranks, and only the plan's messages travel between nodes: those of each rank's shards.
        save_distributed_checkpoint: Save a folder with a shard from each rank instead of one file.
        timeout: See ``ModelParallelStrategy``.
        process_group_backend: See ``ModelParallelStrategy``.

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
    ) -> None:
        name = type(self).__name__
        check_choice(name, "after_forward", after_forward, ("free", "node", "keep", "auto"))
        if hops not in (1, 2, "auto") or isinstance(hops, bool):
            raise ValueError(f"{name}(hops={hops!r}): must be 1, 2 or 'auto'")
        check_int(name, "node_size", node_size, 0)
        plan = None if between is None else as_part(name, "between", between, Plan, plans.published())
        if plan is not None and (hops != 1 or after_forward not in ("free", "keep")):
            raise ValueError(
                f"{name}(between=..., hops={hops!r}, after_forward={after_forward!r}): shards stay in a node already, use hops=1 "
                "and after_forward='free' or 'keep'"
            )
        if node_size and hops == 1 and after_forward in ("free", "keep") and plan is None:
            raise ValueError(
                f"{name}(node_size={node_size!r}): has no effect without between=..., hops=2 or after_forward='node'"
            )
        if isinstance(wrap, str) or not all(isinstance(entry, str) for entry in wrap or ()):
            raise ValueError(f"{name}(wrap={wrap!r}): must be a list of names, or None")
        self.codecs = ShardCodecs(weights, gradients, seed=seed)
        if hops == 2 and gradients is None:
            raise ValueError(f"{name}(hops=2, gradients=None): two hops need compressed gradients; set a compressor")
        super().__init__(
            save_distributed_checkpoint=save_distributed_checkpoint,
            process_group_backend=process_group_backend,
            timeout=timeout,
        )
        self.hops, self.node_size, self.after_forward = hops, node_size, after_forward
        self.wrap = list(wrap) if wrap is not None else None
        self._whole_files = not save_distributed_checkpoint
        self.steps = 0
        self._counter: Counter | None = None
        self._nodes = NodeReplicas(plan) if plan is not None else None
        self._checkpoints: ShardedCheckpoints = ShardedCheckpoints(self)

    # ------------------------------------------------------------------ start

    def set_world_ranks(self) -> None:
        """Refuse options that do not suit the number of ranks. Called when the Trainer is made, before any process starts."""
        super().set_world_ranks()
        size = self.num_nodes * self.num_processes
        self._set_nodes(size)
        self.codecs.check(size)
        _private.shard_over(self, size)

    def _set_nodes(self, size: int) -> None:
        """Find out how the options use nodes, now that their number is known."""
        machines = self.num_nodes > 1 and self.num_processes > 1
        gradients = self.codecs.gradients
        self._node_size = node_size = self.node_size or self.num_processes
        hops = (2 if machines and gradients is not None else 1) if self.hops == "auto" else self.hops
        self._kept = ("node" if machines else "free") if self.after_forward == "auto" else self.after_forward
        uses = self._nodes is not None or hops == 2 or self._kept == "node"
        if uses and (node_size < 2 or size % node_size or size == node_size):
            raise ValueError(
                f"{type(self).__name__}(node_size={node_size!r}): must divide the number of ranks, {size}, into several nodes of "
                "at least 2 ranks"
            )
        self.codecs = ShardCodecs(self.codecs.weights, gradients, hops, node_size if hops == 2 else 0, self.codecs.seed)
        if self._nodes is not None:
            self._nodes.check(node_size, size, self.precision_plugin)

    def setup(self, trainer: Any) -> None:
        """Shard the module if it has not done so, create its optimizers, and install the codecs.

        Raises:
            ValueError: ``wrap`` or ``after_forward`` for a module that shards itself.
        """
        module = self.lightning_module
        assert module is not None
        plan = None if self._nodes is None else self._nodes.plan
        options = f"{self.codecs!r}, wrap={self.wrap!r}, after_forward={self.after_forward!r}, between={plan!r}"
        refuse_unequal_ranks(options, module)
        if not shard_modules(module):
            shard(module, self.wrap, self.device_mesh["data_parallel"], self._kept, self._node_size)
        elif module not in SHARDED_HERE and (self.wrap is not None or self.after_forward not in ("free", "auto")):
            raise ValueError(
                f"ShardedStrategy(wrap, after_forward): {type(module).__name__} calls fully_shard itself; leave them out"
            )
        with _private.configures_model(module):
            super().setup(trainer)
        self._counter = self.codecs.attach(module, self.ledger)
        for optimizer in self.optimizers:
            for part in getattr(optimizer, "optimizers", (optimizer,)):  # of Combined
                if isinstance(part, Dion2):
                    part.ledger = self.ledger
        if trainer.state.fn == TrainerFn.FITTING:
            self.ledger.entries.clear()
            self.ledger.outside = outside.tally()
            self.steps = 0
        self._counter.step = self.steps
        if self._nodes is not None and trainer.state.fn == TrainerFn.FITTING:
            assert self._timeout is not None
            self._nodes.connect(trainer, self.ledger, self._timeout, self._diagnose)
        if trainer.state.fn == TrainerFn.FITTING:
            self._signal = StopSignal(trainer, lambda: True, self._reduce_stop, late=False)

    @property
    def _step(self) -> int:
        return self.steps

    def setup_environment(self) -> None:
        """Create the process groups."""
        super().setup_environment()
        if self._nodes is not None:
            assert self.lightning_module is not None
            self._device_mesh = self.lightning_module._device_mesh = self._nodes.mesh(self.root_device)

    @property
    def distributed_sampler_kwargs(self) -> dict[str, Any]:
        """Give each rank other samples."""
        return {"num_replicas": self.world_size, "rank": self.global_rank}

    def on_exception(self, exception: BaseException) -> None:
        """Note the error for other ranks. If the connection to a rank is lost, print which one."""
        if self._watch is not None and isinstance(exception, Exception) and _private.is_lost_connection(exception):
            who = self._diagnose("sharded training", self.steps)
            error = SyncError(
                no_answer(self.global_rank, self.steps + 1, "sharded training", who or "some rank", 0.0, exception)
            )
            print(f"SyncError: {error}", file=sys.stderr, flush=True)
            exception = error
        super().on_exception(exception)

    # ------------------------------------------------------------------ the step

    def _start_training(self) -> None:
        """Start the plan between nodes, from the weights that were created or loaded."""
        assert self.lightning_module is not None
        if self._nodes is not None:
            self._nodes.begin(self.lightning_module.trainer)
        self._checkpoints.trained = True

    def training_step(self, *args: Any, **kwargs: Any) -> Any:
        """Run syncs between nodes that come before the forward pass, then the module's training step."""
        if self._nodes is not None:
            self._nodes.before_step()
        return super().training_step(*args, **kwargs)

    def optimizer_step(self, optimizer: Optimizer, closure: Callable[[], Any], model: Any = None, **kwargs: Any) -> Any:
        """Step an optimizer, with messages between nodes before and after; the next forward draws new random numbers."""
        assert self._counter is not None
        assert self.lightning_module is not None
        if self._nodes is not None:
            closure = self._nodes.after(closure, optimizer)
        out = super().optimizer_step(optimizer, closure, model, **kwargs)
        if self._nodes is not None:
            self._nodes.stepped(optimizer)
        self.steps += 1
        self._counter.step = self.steps
        log_ledger(self.lightning_module, self.ledger, self.steps)
        return out

    def on_validation_start(self) -> None:
        """Validate the mean of all nodes."""
        super().on_validation_start()
        if self._nodes is not None:
            self._nodes.show()

    def on_validation_end(self) -> None:
        """Continue with the weights of each node."""
        if self._nodes is not None:
            self._nodes.hide()
        super().on_validation_end()

    def finish_training(self) -> None:
        """Leave the mean of all nodes in the module."""
        assert self.lightning_module is not None
        self._checkpoints.resume.on_train_end(self.lightning_module.trainer)
        if self._nodes is not None:
            self._nodes.end()

    def teardown(self) -> None:
        """Release what belongs to this fit."""
        if self._nodes is not None and not self.interrupted:
            self._nodes.close()
        super().teardown()

    # ------------------------------------------------------------------ checkpoints

    def lightning_module_state_dict(self) -> dict[str, Any]:
        """See ``ModelParallelStrategy``; the mean of all nodes if they differ, and nothing in a failed run."""
        if self.interrupted:
            return {}
        self._count_gathered(self.lightning_module.parameters() if self.lightning_module is not None else ())
        read = super().lightning_module_state_dict
        return read() if self._nodes is None else self._nodes.state_dict(read)

    def optimizer_state(self, optimizer: Optimizer) -> dict[str, Any]:
        """See ``ModelParallelStrategy``; nothing in a failed run."""
        if self.interrupted:
            return {}
        self._count_gathered(value for state in optimizer.state.values() for value in state.values())
        return super().optimizer_state(optimizer)

    def _count_gathered(self, values: Iterable[Any]) -> None:
        """Count the all-gathers with which torch makes shards whole for a checkpoint in one file."""
        for value in values if self._whole_files else ():
            if hasattr(value, "to_local"):
                outside.count(value.to_local().nbytes * (value.device_mesh.size() - 1))

    def load_checkpoint(self, checkpoint_path: Any, weights_only: bool | None = None) -> dict[str, Any]:  # type: ignore[override]
        """See ``ModelParallelStrategy``; also restores the number of steps and bytes, and this rank's own state."""
        self._checkpoints.weights_only = weights_only
        options = {} if weights_only is None else {"weights_only": weights_only}  # Lightning 2.6 has added it
        checkpoint = super().load_checkpoint(checkpoint_path, **options)
        if self._counter is not None:
            self._counter.step = self.steps
        return checkpoint
