"""Runs a plan between nodes that each hold a replica of a sharded model."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh
from torch.optim import Optimizer

from lightning_dopt._utils.tensors import local
from lightning_dopt.checkpoints.copies import copied
from lightning_dopt.comm import ProcessGroupWorld
from lightning_dopt.comm.ledger import Ledger
from lightning_dopt.comm.mesh import Mesh
from lightning_dopt.engine import equal
from lightning_dopt.errors import RefusalError
from lightning_dopt.lightning import LightningModule, _private
from lightning_dopt.plan import Plan
from lightning_dopt.strategies.base.clipping import largest_norm
from lightning_dopt.strategies.base.driver import PlanDriver
from lightning_dopt.strategies.base.optimizers import OptimizerIndex
from lightning_dopt.strategies.base.settle import Facts, Given, Stored, obstacle, settle
from lightning_dopt.strategies.sharded.runtime._private import reshard
from lightning_dopt.strategies.sharded.runtime.engine import ShardEngine, check_shards

State = dict[str, Any]


class NodeReplicas:
    """Synchronizes the replicas of the nodes by a plan, and saves what ordinary checkpoints lack.

    Checkpoints hold the mean of all replicas, and a file for each rank what the plan keeps there, such as momentum. Where replicas
    differ, it also holds the rank's own weights and optimizer states.

    Args:
        plan: The plan between the nodes.
    """

    def __init__(self, plan: Plan) -> None:
        self.plan = plan
        self.node_size = 0
        self.engine: ShardEngine | None = None
        self._optimizers: list[Optimizer] = []
        self._restored: State | None = None
        self._final: State | None = None

    # ------------------------------------------------------------------ start

    def check(self, node_size: int, size: int, precision: Any) -> None:
        """Check the options before processes start.

        Args:
            node_size: Ranks per node.
            size: World size.
            precision: The Trainer's precision plugin.

        Raises:
            ValueError: a plan that does not support nodes or shards; loss scaling.
        """
        check_shards(self.plan, size // node_size)
        if getattr(precision, "scaler", None) is not None:
            raise RefusalError(
                "Trainer(precision='16-mixed'): needs one loss scale on all ranks; with between use 'bf16-mixed'"
            )
        self.node_size = node_size

    def mesh(self, device: torch.device) -> DeviceMesh:
        """Return the ranks by node; ``"data_parallel"`` are those of a node. Collective."""
        shape = (dist.get_world_size() // self.node_size, self.node_size, 1)
        return init_device_mesh(device.type, shape, mesh_dim_names=("nodes", "data_parallel", "tensor_parallel"))

    def connect(self, trainer: Any, mesh: Mesh, ledger: Ledger, diagnose: Callable[[str, int], str]) -> PlanDriver:
        """Connect the ranks with the same shards, and give all nodes the weights of the first. Collective.

        Returns:
            The driver of the plan.

        Raises:
            ValueError: the plan does not support the optimizers, or the Trainer's options.
        """
        module, group = trainer.lightning_module, mesh.group("node", purpose="plan")
        world = ProcessGroupWorld(mesh.timeout, diagnose=diagnose, group=group)
        world.ledger = ledger
        reshard(module)
        with torch.no_grad():
            shards = [local(p) for p in module.parameters()]
        equal.share(shards, dist.get_global_rank(group, 0), group)
        self.plan = settle(Given(self.plan), Facts(clip=largest_norm(trainer)))
        driver = PlanDriver(trainer, partial(self._make_engine, module, world), watches=False)
        driver.check()
        return driver

    def _make_engine(self, module: LightningModule, world: ProcessGroupWorld, index: OptimizerIndex) -> ShardEngine:
        self._final, self._optimizers = None, index.optimizers
        groups = index.groups if index.several else None
        self.engine = ShardEngine(
            self.plan, module, world, lr=index.lr, optimizers=index.optimizers, gradient_groups=groups
        )
        return self.engine

    def begin(self, driver: PlanDriver) -> None:
        """Begin with the present weights, which a checkpoint or hooks may have changed."""
        reshard(driver.module)
        driver.reconnect()
        restored, self._restored = self._restored, None
        if restored is not None:
            driver.engine.load_state_dict(restored)

    # ------------------------------------------------------------------ the mean of all nodes

    def show(self) -> None:
        """Put the mean of all nodes in place of each node's weights, until :meth:`hide`. Collective."""
        if self.engine is not None:
            self.engine.run(self.engine.show_mean())

    def hide(self) -> None:
        """Restore each node's own weights."""
        if self.engine is not None and self._final is None:
            with torch.no_grad():
                self.engine.hide_mean()

    @contextmanager
    def mean(self) -> Iterator[bool]:
        """Within the block, the module has the mean of all nodes. Yields whether it changes after the block. Collective."""
        if self.engine is None or self.engine.equal or self.engine.shows_mean:
            yield False
            return
        self.show()
        yield True
        self.hide()

    # ------------------------------------------------------------------ the end

    def end(self, driver: PlanDriver, unite_optimizers: Callable[[], None]) -> None:
        """Run the last syncs, and leave the mean of all replicas in the module."""
        assert self.engine is not None
        own = self._own_state()
        self._final = own if self.engine.equal else copied(own)
        driver.finish()
        unite_optimizers()
        self.show()

    def close(self) -> None:
        """Release the engine."""
        self.engine = None

    # ------------------------------------------------------------------ checkpoints

    def _own_state(self) -> State:
        """The state of this rank that a checkpoint lacks."""
        engine = self.engine
        assert engine is not None
        engine.run(engine.wait_pending())
        state: State = {"engine": engine.state_dict()}
        if not engine.equal:
            state["weights"] = engine.own_weights()
            state["optimizers"] = [_shards_of(optimizer) for optimizer in self._optimizers]
        return state

    def rank_state(self) -> State | None:
        """The entries of this rank's file; ``None`` outside training. Collective."""
        if self.engine is None and self._final is None:
            return None
        return self._final if self._final is not None else self._own_state()

    def obstacle_to_resume(self, own: State) -> str:
        """Say why the entries of this rank's file do not suit the plan; nothing if they do."""
        return obstacle(Given(self.plan), Facts(), Stored(own["engine"]))

    def restore(self, own: State, optimizers: list[Optimizer], module: LightningModule) -> None:
        """Restore the entries of this rank's file, after the checkpoint itself has been loaded."""
        with torch.no_grad():
            for name, parameter in module.named_parameters():
                if name in own.get("weights", ()):
                    local(parameter).copy_(own["weights"][name])
            for optimizer, states in zip(optimizers, own.get("optimizers", ()), strict=False):
                _load_shards(_private.unwrap_optimizer(optimizer), states)
        self._restored = own["engine"]


def _shards_of(optimizer: Optimizer) -> list[State]:
    """This rank's shards of an optimizer's states, in the order of its parameters."""
    parameters = [p for group in optimizer.param_groups for p in group["params"]]
    return [{key: local(value) for key, value in optimizer.state.get(p, {}).items()} for p in parameters]


def _load_shards(optimizer: Optimizer, states: list[State]) -> None:
    parameters = [p for group in optimizer.param_groups for p in group["params"]]
    for parameter, state in zip(parameters, states, strict=True):
        for key, value in state.items():
            held = optimizer.state[parameter].get(key)
            if torch.is_tensor(held):
                local(held).copy_(value)
            else:
                optimizer.state[parameter][key] = value
