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
        # Groups are kept by index, because restoring an optimizer replaces the groups themselves.
        self._places: dict[int, tuple[Optimizer, int]] = {}
        for optimizer in optimizers:
            for index, group in enumerate(optimizer.param_groups):
                self._places |= {id(p): (optimizer, index) for p in group["params"]}
        names = {id(p): name for name, p in self.trainable.items()}
        self.groups: list[list[str]] = []
        """The names of the trainable parameters of each optimizer."""
        for optimizer in optimizers:
            self.groups.append([names[id(p)] for p in _parameters(optimizer) if id(p) in names])
        self._check_disjoint()

    def _replace_stale(self) -> None:
        present = {id(p) for p in self.trainable.values()}
        for optimizer in self.optimizers:
            stale = [p for p in _parameters(optimizer) if p.requires_grad and id(p) not in present]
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
        place = self._places.get(id(self.trainable[name]))
        if place is None:
            return 0.0
        optimizer, group = place
        return float(optimizer.param_groups[group]["lr"])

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

    def _keys_of_copies(self, optimizer: Optimizer) -> list[str]:
        """The keys of states that are copies of the weights."""
        if id(optimizer) in self._keys:
            return self._keys[id(optimizer)]
        squared_distances: dict[str, float] = defaultdict(float)
        squared_norm = 0.0
        for p, state in optimizer.state.items():
            squared_norm += float(local(p.detach()).abs().square().sum())
            for key, value in state.items():
                if isinstance(value, Tensor) and value.shape == p.shape and value.dtype.is_floating_point:
                    difference = local(value.detach()).to(p.device) - local(p.detach())
                    squared_distances[key] += float(difference.abs().square().sum())
        if not squared_norm:
            # There is no state before the first step, so this result is not cached.
            return []
        is_schedule_free = hasattr(optimizer, "eval")
        keys = []
        for key, squared_distance in squared_distances.items():
            is_near = squared_distance < self.NEAR**2 * squared_norm
            if is_near or (is_schedule_free and key == "z"):
                keys.append(key)
        self._keys[id(optimizer)] = keys
        return keys

    def has_any(self, optimizer: Optimizer) -> bool:
        """Whether an optimizer keeps copies of the weights."""
        return bool(self._keys_of_copies(optimizer))

    @contextmanager
    def following(self, engine: Engine | None = None) -> Iterator[None]:
        """Add changes of the weights within the block to their copies, unless ``engine`` syncs no parameters."""
        copies = []
        if engine is None or any(sync.what.slot == "parameters" for sync in engine.plan):
            copies = [(optimizer, key) for optimizer in self.optimizers for key in self._keys_of_copies(optimizer)]
        if not copies:
            yield
            return
        before = {p: local(p.detach()).clone() for optimizer, _ in copies for p in optimizer.state}
        yield
        with torch.no_grad():
            for optimizer, key in copies:
                for p, state in optimizer.state.items():
                    if isinstance(state.get(key), Tensor):
                        copy = local(state[key].detach())
                        copy.add_((local(p.detach()) - before[p]).to(copy))

    def set_aside(self, optimizers: list[Optimizer]) -> dict[Optimizer, State]:
        """Give optimizers clones of their copies, and return the states that those with copies had before."""
        own: dict[Optimizer, dict[Tensor, Any]] = {
            each: each.state for each in optimizers if self._keys_of_copies(each)
        }
        for optimizer, states in own.items():
            optimizer.state = defaultdict(dict, {p: dict(state) for p, state in states.items()})
            for state in optimizer.state.values():
                state |= {key: state[key].clone() for key in self._keys_of_copies(optimizer) if key in state}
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
            places = list(self._copies(optimizer))
            # Ranks with different copies would start different all-reduces, so they compare them first.
            checksum = zlib.crc32(repr(places).encode())
            both_signs = torch.tensor([checksum, -checksum], device=device)
            largest, negated_smallest = yield engine.world.all_reduce_max(both_signs, "consensus")
            if largest != -negated_smallest:
                rank_zero_warn(
                    f"{type(optimizer).__name__}: ranks hold copies of different weights in its state, so these are not "
                    "averaged; if its eval() changes the weights, call that in on_train_end"
                )
                continue
            if not places:
                continue
            own |= self.set_aside([optimizer])
            clones = {place: local(copy.detach()) for place, copy in self._copies(optimizer).items()}
            equal = yield from KnownMeans(engine.world).find(clones, device)
            yield from engine.mean.average([clone for place, clone in clones.items() if place not in equal])
        return own

    def _copies(self, optimizer: Optimizer) -> dict[Hashable, Tensor]:
        """Return the copies in an optimizer's state, by the index of their parameter and their key."""
        keys = self._keys_of_copies(optimizer)
        copies: dict[Hashable, Tensor] = {}
        for index, parameter in enumerate(_parameters(optimizer)):
            state = optimizer.state.get(parameter, {})
            copies |= {(index, key): state[key] for key in keys if key in state}
        return copies


def _parameters(optimizer: Optimizer) -> list[Tensor]:
    return [parameter for group in optimizer.param_groups for parameter in group["params"]]
