"""Runs a plan between the nodes of a sharded model."""

from __future__ import annotations

from collections.abc import Hashable, Mapping
from functools import cached_property
from typing import Any, TypeVar

import torch
import torch.distributed as dist
from torch import Tensor, nn

from lightning_dopt.comm.world import Comm, World
from lightning_dopt.engine import Engine
from lightning_dopt.engine.build import selected
from lightning_dopt.engine.equal import KnownMeans, digests
from lightning_dopt.engine.inner import Shards
from lightning_dopt.errors import RefusalError
from lightning_dopt.flat.slots import FlatTensors, Handover
from lightning_dopt.outer import roles_of
from lightning_dopt.plan import Plan

from . import _private

T = TypeVar("T")
NAME = "nodes"
"""Put before the labels of syncs between nodes in the ledger."""


class ShardEngine(Engine):
    """An :class:`~lightning_dopt.Engine` for a sharded model with a replica on each node.

    ``fully_shard`` distributes each replica over the ranks of its node, and averages gradients there. The plan runs between nodes:
    each rank exchanges its own shards with the ranks that have the same shards on other nodes. To codecs a shard is a whole tensor.

    .. code-block:: python

        mesh = init_device_mesh("cuda", (nodes, node_size), mesh_dim_names=("nodes", "data_parallel"))
        fully_shard(model, mesh=mesh["data_parallel"])
        optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
        world = ProcessGroupWorld(group=mesh.get_group("nodes"))
        engine = ShardEngine(plans.demo(), model, world, lr=lambda name: 1e-3, optimizers=[optimizer])

    The plan works on a copy of the shards, which takes the memory of one more shard of the weights.

    Args:
        plan: The plan between the nodes.
        module: The sharded module, with equal weights on all nodes.
        world: The ranks with the same shards, one on each node.
        **options: ``lr``, ``optimizers``, ``gradient_groups`` and ``offload``, see :class:`~lightning_dopt.Engine`.

    Raises:
        ValueError: the plan does not support shards, or the number of nodes.

    Source: From, Nielsen, Galke Poech, Schneider-Kamp, "DeToNATION: Decoupled Torch Network-Aware Training on Interlinked Online
    Nodes", arXiv 2502.06728 (FlexDeMo); other plans are ours.
    """

    def __init__(self, plan: Plan, module: nn.Module, world: World, **options: Any) -> None:
        check_shards(plan, world.size)
        self._modules = _private.shard_modules(module)
        self._reshard()
        self.whole: Mapping[str, Any] = {name: p for name, p in module.named_parameters() if p.requires_grad}
        """The sharded parameters, which the optimizers hold."""
        group = next(iter(self.whole.values())).device_mesh.get_group()
        copies = [name for name, p in self.whole.items() if all(place.is_replicate() for place in p.placements)]

        def norm(own: Tensor) -> Tensor:
            if copies:
                raise RefusalError(
                    f"{plan.corrections!r}: a norm would count whole weights on each rank; use gradient_clip_val"
                )
            total = own.square()
            dist.all_reduce(total, group=group)
            return total.sqrt()

        with torch.no_grad():
            shards = {name: nn.Parameter(p.to_local()) for name, p in self.whole.items()}
        for name, parameter in self.whole.items():
            _private.share_gradient_hooks(parameter, shards[name])  # the engine watches them for masks
        if copies:
            # Messages of their own: next to different shards, a codec would treat the copies within a node differently.
            chosen = [selected(sync, shards) for sync in plan]
            options["flat"] = FlatTensors(shards, [*chosen, *(options.get("gradient_groups") or ()), copies])
        options.setdefault("roles", roles_of(module))
        super().__init__(plan, shards, world, sync_buffers=False, name=NAME, shards=Shards(self.whole, norm), **options)
        self._hidden: list[Tensor] | None = None
        self._shown: list[int] = []
        self._known = KnownMeans(world)

    @cached_property
    def equal(self) -> bool:
        """Whether all nodes have the same weights after each step."""
        averaged: set[str] = set()
        for sync in self.plan:
            if sync.what.slot != "gradients" or not sync.topology.is_mean(self.world.size):
                return False
            averaged |= set(selected(sync, self.parameters))
        return averaged == set(self.parameters)

    # ------------------------------------------------------------------ between the shards and their copy

    def _reshard(self) -> None:
        """Free weights that ``fully_shard`` has gathered: after validation it would use them again."""
        for module in self._modules:
            module.reshard()

    def _read(self) -> None:
        torch._foreach_copy_(list(self.parameters.values()), [p.to_local() for p in self.whole.values()])

    def _write(self) -> None:
        self._reshard()
        torch._foreach_copy_([p.to_local() for p in self.whole.values()], list(self.parameters.values()))

    def _on_shards(self, comm: Comm[T]) -> Comm[T]:
        """Run a part of a step on the present shards, unless nothing in the plan needs weights."""
        if not (self.runners or self.corrections or self.plan.compare_every):
            return (yield from comm)
        self._read()
        out = yield from comm
        self._write()
        return out

    # ------------------------------------------------------------------ the step

    def before_step(self) -> Comm[None]:
        """See :meth:`Engine.before_step`."""
        self._known.forget()
        comm = super().before_step()
        yield from comm if self.begun else self._on_shards(comm)

    def on_gradients(self, scale: float | None = None, group: int = 0) -> Comm[None]:
        """See :meth:`Engine.on_gradients`."""
        names = self.groups[group]
        for name in names:
            _private.share_gradient_hooks(self.whole[name], self.parameters[name])  # those registered since the start
            gradient = self.whole[name].grad
            self.parameters[name].grad = None if gradient is None else gradient.to_local()
        # The results are copied into the sharded gradients below.
        self.gradient_exchange.hand_over(Handover.VIEWS)
        yield from super().on_gradients(scale, group)
        for name in names:
            parameter, result = self.whole[name], self.parameters[name].grad
            if result is None:
                parameter.grad = None
                continue
            if parameter.grad is None:
                parameter.grad = torch.zeros_like(parameter)
            parameter.grad.to_local().copy_(result)

    def after_step(self) -> Comm[None]:
        """See :meth:`Engine.after_step`."""
        yield from self._on_shards(super().after_step())

    def finish(self) -> Comm[None]:
        """See :meth:`Engine.finish`."""
        yield from self._on_shards(super().finish())

    # ------------------------------------------------------------------ weights

    @property
    def shows_mean(self) -> bool:
        """Whether the module has the mean of all nodes, and not this node's weights."""
        return self._hidden is not None

    def show_mean(self) -> Comm[None]:
        """Put the mean of all nodes in place of this node's weights, until :meth:`hide_mean`."""
        if self.equal or self._hidden is not None:
            return
        self._read()
        self._hidden = [lane.live.clone() for lane in self.flat.lanes]
        lanes: dict[Hashable, Tensor] = {k: lane.live for k, lane in enumerate(self.flat.lanes)}
        known = yield from self._known.find(lanes, self.flat.lanes[0].live.device)
        for k, lane in enumerate(self.flat.lanes):
            if k in known:
                lane.live.copy_(known[k])
            else:
                yield from self.average([field.name for field in lane.fields])
        self._write()
        self._shown = digests(self.parameters.values())

    def hide_mean(self) -> None:
        """Restore this node's weights, unless other code has replaced the mean."""
        if self._hidden is None:
            return
        self._read()
        if digests(self.parameters.values()) != self._shown:
            self._hidden = None
            return
        for k, (lane, own) in enumerate(zip(self.flat.lanes, self._hidden, strict=True)):
            self._known.keep({k: lane.live.clone()})
            lane.live.copy_(own)
        self._hidden = None
        self._write()

    def own_weights(self) -> dict[str, Tensor]:
        """Copies of this rank's shards by name, also while the mean is shown."""
        if self._hidden is None:
            return {name: p.to_local().detach().clone() for name, p in self.whole.items()}
        pairs = zip(self.flat.lanes, self._hidden, strict=True)
        return {
            f.name: view.clone() for lane, own in pairs for f, view in zip(lane.fields, lane.views(own), strict=True)
        }


def check_shards(plan: Plan, nodes: int) -> None:
    """Check that a plan can run between nodes, on shards.

    Raises:
        ValueError: the plan needs whole parameters, an agreement between different shards, or another number of nodes.
    """
    plan.check(nodes)
    if plan.outer_step:
        raise RefusalError("outer_step=True: needs whole matrices, but each rank has a shard only; use slow_link")
    for correction in plan.corrections:
        if not correction.sharded:
            raise RefusalError(f"{correction!r}: needs whole parameters, but between nodes each rank has a shard only")
    for sync in plan:
        if sync.topology.site_size is not None:
            raise RefusalError(f"Sync(topology={sync.topology!r}): nodes are the sites here; use topology=Complete()")
        if sync.when.measured:
            raise RefusalError(f"Sync(when={sync.when!r}): shards of a node would disagree on it; use Every(...)")
        if sync.what.slot in ("buffers", "optimizer"):
            raise RefusalError(f"Sync(what={sync.what!r}): between nodes only parameters and gradients can be sent")
        if sync.outer is not None and not sync.outer.sharded:
            raise RefusalError(f"Sync(outer={sync.outer!r}): needs whole matrices, but each rank has a shard only")
    if plan.on_nonfinite == "skip":
        raise RefusalError("Plan(on_nonfinite='skip'): shards of a node would disagree on it; use 'raise'")
