"""The copies of the weights that some optimizers keep in their state, and which must follow a sync.

The copies of schedule-free optimizers, MADGRAD and timm's Lookahead are known by name. Any other, such as master weights, is
recognized at the first sync after it appears. Most of the weights with that state must be within a tenth of their standard
deviation of it, and each single tensor must be close to its own weights. Scalars and constant vectors count as no evidence.
"""

from __future__ import annotations

import math
import zlib
from collections import defaultdict
from collections.abc import Hashable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.optim import Optimizer

from lightning_dopt._utils.tensors import local, wide
from lightning_dopt.comm.world import Comm
from lightning_dopt.engine import Engine
from lightning_dopt.engine.equal import KnownMeans
from lightning_dopt.lightning import rank_zero_warn
from lightning_dopt.strategies.base.optimizers import parameters_of

State = dict[Tensor, Any]

NEAR = 0.1
"""A copy differs from its weights by at most this share of their standard deviation."""
_MOMENTS = frozenset({"step", "momentum_buffer", "exp_avg", "exp_avg_sq"})
"""Torch's names of states that are never copies, although weight decay can bring a momentum close to the weights."""
_WITHOUT_FINAL_MODEL = ("torch.optim", "lightning_dopt.")
"""Packages with optimizers that compute no final model from their states."""


class CopiesOfWeights:
    """Copies of the weights in an optimizer's state: in higher precision, slow weights, or averages.

    Such an optimizer computes the next weights from its copies. A sync must change them like the weights, or the next step
    undoes the sync. Changing any other state would spoil it, so each tensor is judged by :func:`_are_copies` when it first appears.

    Args:
        optimizers: The optimizers of the module.
    """

    def __init__(self, optimizers: list[Optimizer]) -> None:
        self.optimizers = optimizers
        self._is_copy: dict[tuple[int, int, str], bool] = {}
        """By the identities of optimizer and parameter, and the key of the state."""

    def _places(self, optimizer: Optimizer) -> list[tuple[Tensor, str]]:
        """Return the parameter and the key of each copy."""
        places = []
        for key, pairs in _candidates(optimizer).items():
            identities = [(id(optimizer), id(parameter), key) for parameter, _ in pairs]
            if _is_known_copy(optimizer, key):
                self._is_copy |= dict.fromkeys(identities, True)
            elif not all(identity in self._is_copy for identity in identities):
                self._is_copy = dict(zip(identities, _are_copies(pairs), strict=False)) | self._is_copy
            for identity, (parameter, _) in zip(identities, pairs, strict=True):
                if self._is_copy.get(identity):
                    places.append((parameter, key))
        return places

    def _identities(self) -> dict[tuple[int, int], tuple[int, int]]:
        """Return the identities of each optimizer and its parameters, by their indices."""
        return {
            (k, index): (id(optimizer), id(parameter))
            for k, optimizer in enumerate(_with_wrapped(self.optimizers))
            for index, parameter in enumerate(parameters_of(optimizer))
        }

    def state_dict(self) -> list[list[Any]]:
        """Return the verdicts so far. A resumed run cannot repeat them, since training leaves a copy behind."""
        indices = {identity: place for place, identity in self._identities().items()} if self._is_copy else {}
        return [
            [*indices[each[:2]], each[2], verdict] for each, verdict in self._is_copy.items() if each[:2] in indices
        ]

    def load_state_dict(self, verdicts: list[list[Any]]) -> None:
        """Take the verdicts of :meth:`state_dict`."""
        identities = self._identities()
        for k, index, key, verdict in verdicts:
            if (k, index) in identities:
                optimizer, parameter = identities[k, index]
                self._is_copy[optimizer, parameter, key] = verdict

    def has_any(self, optimizer: Optimizer) -> bool:
        """Whether an optimizer keeps copies of the weights."""
        return any(map(self._places, _with_wrapped([optimizer])))

    @contextmanager
    def following(self, engine: Engine | None = None) -> Iterator[None]:
        """Add changes of the weights within the block to their copies, unless ``engine`` syncs no parameters."""
        places = []
        if engine is None or any(sync.what.slot == "parameters" for sync in engine.plan):
            places = [(each, p, key) for each in _with_wrapped(self.optimizers) for p, key in self._places(each)]
        before = {p: local(p.detach()).clone() for _, p, _ in places}
        yield
        # The block may have cleared a state, and a wrapper may share its tensors with the optimizer within it.
        copies = {each.state[p][key]: p for each, p, key in places if key in each.state.get(p, ())}
        for copy, p in copies.items():
            values = local(copy.detach())
            values.add_((local(p.detach()) - before[p]).to(values))

    def set_aside(self, optimizers: list[Optimizer]) -> dict[Optimizer, State]:
        """Give optimizers clones of their copies, and return the states that those with copies had before."""
        own: dict[Optimizer, State] = {each: each.state for each in optimizers if self._places(each)}
        for optimizer, states in own.items():
            optimizer.state = defaultdict(dict, {p: dict(state) for p, state in states.items()})
            for p, key in self._places(optimizer):
                optimizer.state[p][key] = states[p][key].clone()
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
            if engine.world.size == 1 or type(optimizer).__module__.startswith(_WITHOUT_FINAL_MODEL):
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
        indices = {parameter: index for index, parameter in enumerate(parameters_of(optimizer))}
        return {(indices[p], key): optimizer.state[p][key] for p, key in self._places(optimizer)}


def _with_wrapped(optimizers: Sequence[Optimizer]) -> list[Optimizer]:
    """Add the optimizers within wrappers. timm's Lookahead keeps its slow weights there."""
    wrapped = [part for each in optimizers for part in vars(each).values() if isinstance(part, Optimizer)]
    return [*optimizers, *wrapped]


def _candidates(optimizer: Optimizer) -> dict[str, list[tuple[Tensor, Tensor]]]:
    """Return the states that have the form of a copy, by their key, each after its parameter."""
    found = defaultdict(list)
    for parameter in parameters_of(optimizer):
        for key, value in optimizer.state.get(parameter, {}).items():
            if key in _MOMENTS or not isinstance(value, Tensor):
                continue
            if value.shape != parameter.shape or value.is_sparse or not value.is_floating_point():
                continue
            # `p.float()` of a float32 weight is that weight, which would get the change twice.
            if local(value).data_ptr() != local(parameter).data_ptr() and not parameter.is_complex():
                found[key].append((parameter, value))
    return found


def _is_known_copy(optimizer: Optimizer, key: str) -> bool:
    """Recognize the copies that training leaves far behind, so that their values no longer show what they are."""
    if key == "z":
        return hasattr(optimizer, "eval")  # schedule-free
    if key == "x0":
        return any(kind.__name__ == "MADGRAD" for kind in type(optimizer).__mro__)
    return key == "lookahead_slow_buff"


class _Likeness(NamedTuple):
    """Root mean squares that compare a state with its weights."""

    distance: float
    size: float
    """Of the weights."""
    spread: float
    """Of the weights around their mean. Scalars and constant vectors have none, since any counter or moment may equal them."""
    numel: int

    @classmethod
    def of(cls, parameter: Tensor, state: Tensor) -> _Likeness:
        weights = local(parameter.detach()).to(wide(parameter.dtype))
        difference = local(state.detach()).to(weights) - weights
        norms = torch.stack([each.norm() for each in (difference, weights, weights - weights.mean())])
        distance, size, spread = (norms / math.sqrt(max(weights.numel(), 1))).tolist()
        return cls(distance, size, spread, weights.numel())

    @property
    def variation(self) -> float:
        return self.numel * self.spread**2


def _are_copies(pairs: Sequence[tuple[Tensor, Tensor]]) -> list[bool]:
    """Judge the states of one key, each given after its parameter. Return nothing while all weights are zero.

    The key must repeat the pattern of most of the weights that have it, which no moment does by chance. Then each tensor must be
    close to its own weights too: by their size, or about as close as the clear copies are, for a bias that began at zero.
    """
    measured = [_Likeness.of(parameter, state) for parameter, state in pairs]
    if not any(each.size for each in measured):
        return []
    clear = [each for each in measured if each.distance < NEAR * each.spread]
    if not sum(each.variation for each in clear) > sum(each.variation for each in measured) / 2:
        return [False] * len(pairs)
    drift = max(each.distance for each in clear) / NEAR
    return [each.distance <= max(each.size / 2, drift) for each in measured]
