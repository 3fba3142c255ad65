"""The optimizers of a LightningModule and their parameters."""

from __future__ import annotations

import zlib
from collections import defaultdict
from collections.abc import Hashable, Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import LBFGS, Optimizer

from lightning_dopt._utils.tensors import local
from lightning_dopt.comm.world import Comm
from lightning_dopt.engine import Engine
from lightning_dopt.engine.equal import KnownMeans
from lightning_dopt.engine.inner import state_tensor
from lightning_dopt.errors import RefusalError
from lightning_dopt.lightning import rank_zero_warn

State = dict[Tensor, Any]
_WITHOUT_COPIES = ("torch.optim", "lightning_dopt.")
"""Packages with optimizers that compute no final model from their states."""


class OptimizerIndex:
    """The trainable parameters of a module, by name and by optimizer.

    A tied parameter appears once, under its first name. If a callback has replaced layers after a single optimizer was created,
    the optimizer gets the module's present parameters.

    Args:
        module: The module.
        optimizers: Its optimizers, in order.
        clock: Index of the optimizer that defines the step count.

    Raises:
        ValueError: no optimizer with that index, nothing to train, or optimizers that cannot work here.
    """

    def __init__(self, module: nn.Module, optimizers: list[Optimizer], clock: int) -> None:
        self.trainable: dict[str, Tensor] = {n: p for n, p in module.named_parameters() if p.requires_grad}
        self.optimizers = optimizers
        self.clock = clock
        if not self.trainable:
            raise RefusalError("the module has no trainable parameters")
        if optimizers and clock >= len(optimizers):
            raise RefusalError(f"clock={clock}: configure_optimizers returned {len(optimizers)} optimizer(s)")
        if any(isinstance(o, LBFGS) for o in optimizers):
            raise RefusalError(
                "LBFGS evaluates the loss a different number of times on each rank; use another optimizer"
            )
        self._replace_stale()
        # Indices of groups, not the groups themselves: restoring an optimizer replaces them.
        self._places = {id(p): (o, k) for o in optimizers for k, g in enumerate(o.param_groups) for p in g["params"]}
        names = {id(p): n for n, p in self.trainable.items()}
        self.groups = [
            [names[id(p)] for g in o.param_groups for p in g["params"] if id(p) in names] for o in optimizers
        ]
        self._check_disjoint()

    def _replace_stale(self) -> None:
        present = {id(p) for p in self.trainable.values()}
        frozen_or_known = present | {id(p) for o in self.optimizers for p in _frozen(o)}
        for optimizer in self.optimizers:
            held = [p for g in optimizer.param_groups for p in g["params"]]
            stale = [p for p in held if id(p) not in frozen_or_known]
            if not stale:
                continue
            if len(self.optimizers) > 1 or len(optimizer.param_groups) > 1 or optimizer.state:
                raise RefusalError(
                    f"{type(optimizer).__name__} holds {len(stale)} parameters that are no longer part of the module: layers were "
                    "replaced after it was made; make the optimizer in configure_optimizers"
                )
            rank_zero_warn(
                f"{type(optimizer).__name__} held {len(stale)} parameters of layers that have been replaced; it now steps all "
                f"{len(self.trainable)} trainable parameters of the module"
            )
            optimizer.param_groups[0]["params"] = list(self.trainable.values())

    def _check_disjoint(self) -> None:
        seen: set[str] = set()
        for group in self.groups:
            twice = seen & set(group)
            if twice:
                raise RefusalError(f"parameter {min(twice)!r} belongs to two optimizers; give each parameter to one")
            seen |= set(group)

    @property
    def several(self) -> bool:
        """Whether there is more than one optimizer."""
        return len(self.optimizers) > 1

    def position(self, optimizer: Optimizer) -> int:
        """The index of an optimizer."""
        return self.optimizers.index(optimizer)

    def lr(self, name: str) -> float:
        """The current learning rate of a parameter; 0 if no optimizer has it."""
        optimizer, group = self._places.get(id(self.trainable[name]), (None, 0))
        return float(optimizer.param_groups[group]["lr"]) if optimizer is not None else 0.0

    def state(self, name: str, key: str) -> Tensor:
        """A state tensor of the clock optimizer; see :func:`state_tensor`."""
        return state_tensor(self.optimizers[self.clock], self.trainable, name, key)


class CopiesOfWeights:
    """Copies of the weights in an optimizer's state: in higher precision, slow weights, or averages.

    Such an optimizer computes the next weights from its copies. A sync must change them like the weights, or the next step
    undoes the sync. They are found by their values: a state with a distance of at most a tenth of the weights' norm is a copy.
    So is ``z`` of a schedule-free optimizer, at any distance.

    Args:
        optimizers: The optimizers of the module.
    """

    NEAR = 0.1

    def __init__(self, optimizers: list[Optimizer]) -> None:
        self.optimizers = optimizers
        self._keys: dict[int, list[str]] = {}

    def _found(self, optimizer: Optimizer) -> list[str]:
        """The keys of states that are copies of the weights."""
        if id(optimizer) not in self._keys:
            far: dict[str, float] = {}
            size = 0.0
            for p, state in optimizer.state.items():
                size += float(local(p.detach()).abs().square().sum())
                for key, value in state.items():
                    if isinstance(value, Tensor) and value.shape == p.shape and value.dtype.is_floating_point:
                        apart = local(value.detach()).to(p.device) - local(p.detach())
                        far[key] = far.get(key, 0.0) + float(apart.abs().square().sum())
            if not size:
                return []  # not known before the first step
            named = {"z"} if hasattr(optimizer, "eval") else set()
            near = self.NEAR**2 * size
            self._keys[id(optimizer)] = [key for key, apart in far.items() if apart < near or key in named]
        return self._keys[id(optimizer)]

    def has_any(self, optimizer: Optimizer) -> bool:
        """Whether an optimizer keeps copies of the weights."""
        return bool(self._found(optimizer))

    @contextmanager
    def following(self, engine: Engine | None = None) -> Iterator[None]:
        """Add changes of the weights within the block to their copies, unless ``engine`` syncs no parameters."""
        syncs = engine is None or any(s.what.slot == "parameters" for s in engine.plan)
        held = [(o, key) for o in self.optimizers for key in self._found(o)] if syncs else []
        if not held:
            yield
            return
        before = {p: local(p.detach()).clone() for o, _ in held for p in o.state}
        yield
        with torch.no_grad():
            for optimizer, key in held:
                for p, state in optimizer.state.items():
                    if isinstance(state.get(key), Tensor):
                        copy = local(state[key].detach())
                        copy.add_((local(p.detach()) - before[p]).to(copy))

    def set_aside(self, optimizers: list[Optimizer]) -> dict[Optimizer, State]:
        """Give optimizers clones of their copies, and return the states that those with copies had before."""
        own: dict[Optimizer, dict[Tensor, Any]] = {each: each.state for each in optimizers if self._found(each)}
        for optimizer, states in own.items():
            optimizer.state = defaultdict(dict, {p: dict(state) for p, state in states.items()})
            for state in optimizer.state.values():
                state |= {key: state[key].clone() for key in self._found(optimizer) if key in state}
        return own

    def unite(self, engine: Engine) -> Comm[dict[Optimizer, State]]:
        """Give the optimizers the means of their copies over all replicas, at the end of training.

        ``eval()`` of a schedule-free optimizer computes the final model from them.

        Returns:
            The states that the changed optimizers had before, which a resumed run needs.
        """
        own: dict[Optimizer, State] = {}
        device = engine.flat.lanes[0].live.device
        for optimizer in self.optimizers:
            if engine.world.size == 1 or type(optimizer).__module__.startswith(_WITHOUT_COPIES):
                continue
            parameters = [p for group in optimizer.param_groups for p in group["params"]]
            found = self._found(optimizer)
            places = [(k, key) for k, p in enumerate(parameters) for key in found if key in optimizer.state.get(p, ())]
            digest = zlib.crc32(repr(places).encode())  # with other copies, ranks would start different all-reduces
            high, low = yield engine.world.all_reduce_max(torch.tensor([digest, -digest], device=device), "consensus")
            if high != -low:
                rank_zero_warn(
                    f"{type(optimizer).__name__}: ranks hold copies of different weights in its state, so these are not "
                    "averaged; if its eval() changes the weights, call that in on_train_end"
                )
            if high != -low or not places:
                continue
            own |= self.set_aside([optimizer])
            means: dict[Hashable, Tensor] = {
                (k, key): local(optimizer.state[parameters[k]][key].detach()) for k, key in places
            }
            equal = yield from KnownMeans(engine.world).find(means, device)
            yield from engine.mean.average([mean for place, mean in means.items() if place not in equal])
        return own


def _frozen(optimizer: Optimizer) -> list[Tensor]:
    return [p for g in optimizer.param_groups for p in g["params"] if not p.requires_grad]
