"""Decides which weights a plan has while the user's code freezes and thaws them.

A frozen weight is **dropped** from the plan, so that it stays still and costs no bytes. Once a backward pass trains a dropped
weight again, the module **alternates**: all dropped weights return, and none is dropped any more.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from itertools import compress
from typing import Any

import torch
from torch import Tensor, nn

from lightning_dopt._utils.names import plain_name
from lightning_dopt.comm import plain
from lightning_dopt.comm.host import upload
from lightning_dopt.comm.world import Comm, World
from lightning_dopt.flat.slots import real
from lightning_dopt.strategies.base.loop import Loop
from lightning_dopt.strategies.base.optimizers import OptimizerIndex, parameters_of


class Freezing:
    """The history of ``requires_grad`` in one run. It outlasts the engines.

    Args:
        loop: Has the weights.
        may_alternate: With ``False``, the plan follows each change.
    """

    def __init__(self, loop: Loop, may_alternate: bool) -> None:
        self._loop = loop
        self._module = loop.module
        self._may_alternate = may_alternate
        self._alternates = False
        self._decided: dict[Tensor, bool] = {}
        """The weights that are in the plan, or out of it, whatever their ``requires_grad`` says."""
        self._planned: list[Tensor] = []
        self._at_first = {p for p in _parameters(self._module) if p.requires_grad}
        self._outside: list[Tensor] = []
        """The frozen weights that may be thawed and stepped before the plan has them."""
        self._thawed: set[Tensor] = set()
        self._strays: set[Tensor] = set()
        self._seen_frozen: set[Tensor] = set()
        """The weights of the plan that have been frozen since the ranks last agreed on them."""

    def connect(self, index: OptimizerIndex, has_begun: bool) -> None:
        """Note the weights of a new engine, within :meth:`as_planned`."""
        self._strays = {p for p in self._planned if has_begun and not p.requires_grad}
        if self._may_alternate:
            self._decided |= dict.fromkeys(self._strays, False)
        self._planned = list(index.trainable.values())
        if self._alternates:
            self.keep(self._planned)
        known = {p for optimizer in index.optimizers for p in parameters_of(optimizer)}.union(self._decided)
        self._outside = [p for p in self._module.parameters() if p in known and not p.requires_grad]
        self._thawed = set()
        self._seen_frozen = set()

    def begin_again(self) -> None:
        """Before the first step, forget the weights of the plan: none of them has been trained."""
        self._planned = []

    def keep(self, weights: list[Tensor]) -> None:
        """Let weights count as trainable from now on."""
        self._decided |= dict.fromkeys(weights, True)

    @property
    def may_thaw(self) -> bool:
        """Whether an optimizer could step a weight that the plan lacks."""
        return bool(self._outside)

    def look(self) -> bool:
        """Find the weights that are being trained outside of the plan, and return whether there may be any."""
        if not self._outside:
            return False
        in_use = self._loop.weights_in_use()
        for weight in self._outside:
            if weight.requires_grad or weight in in_use:
                self._thawed.add(weight)
                self._strays.add(weight)
                if self._decided.get(weight) is False:
                    self._begin_to_alternate()
        return bool(self._strays)

    def take_strays(self, on_any_rank: Callable[[], bool] | None) -> list[Tensor]:
        """Return the weights that may have gradients which the plan does not average: just thawed ones, and just dropped ones.

        Args:
            on_any_rank: Returns whether any rank may have such gradients. Then all that were ever dropped are returned.
        """
        strays, self._strays = self._strays, set()
        if on_any_rank is not None and (dropped := self._dropped()) and on_any_rank():
            strays.update(dropped)
        return [p for p in self._outside if p in strays] if strays else []

    def _dropped(self) -> list[Tensor]:
        return [p for p in self._outside if p in self._decided or p in self._at_first]

    def trainable(self) -> list[int]:
        """Return the identities of the weights that count as trainable."""
        weights = _parameters(self._module)
        exceptions = self._exceptions()
        if exceptions:
            return [id(p) for p in weights if exceptions.get(p, p.requires_grad)]
        return [id(p) for p in weights if p.requires_grad]

    def _exceptions(self) -> dict[Tensor, bool]:
        """Return whether a weight counts as trainable, for those where ``requires_grad`` may say otherwise."""
        return dict.fromkeys(self._thawed | self._loop.weights_in_use(), True) | self._decided

    def find_frozen(self) -> set[Tensor]:
        """Return the weights of the plan that no longer count as trainable."""
        frozen = {p for p in self._planned if not p.requires_grad}
        if frozen:
            exceptions = self._exceptions()
            frozen = {p for p in frozen if not exceptions.get(p, False)}
            self._seen_frozen |= frozen
        return frozen

    def has_had(self, identities: set[int]) -> bool:
        """Return whether the plan has or has had all these weights."""
        return identities <= set(map(id, [*self._planned, *self._dropped()]))

    def agree(self) -> None:
        """Keep the weights that are frozen only on some ranks or in some steps. Collective."""
        if not self._may_alternate:
            return
        known = [*self._planned, *self._dropped()]
        exceptions = self._exceptions()
        frozen = {p for p in known if not exceptions.get(p, p.requires_grad)}
        seen, self._seen_frozen = self._seen_frozen | frozen, set()
        own = [[k for k, p in enumerate(known) if p in weights] for weights in (frozen, seen)]
        frozen_by_rank, seen_by_rank, alternating = zip(*plain.all_gather((*own, self._alternates)), strict=True)
        toggled = set().union(*seen_by_rank) - set.intersection(*map(set, frozen_by_rank))
        self.keep([known[k] for k in toggled])
        if any(alternating):
            self._begin_to_alternate()

    def _begin_to_alternate(self) -> None:
        self._alternates = True
        self.keep([*self._decided, *self._planned])

    def ever_trained(self) -> set[Tensor]:
        """Return the weights that the plan has or has had, and those that were trained outside of it."""
        return {*self._planned, *self._exceptions()}

    @contextmanager
    def as_planned(self) -> Iterator[None]:
        """Within the block, exactly these weights require a gradient."""
        with ExitStack() as stack:
            for weight, counts in self._exceptions().items():
                stack.callback(weight.requires_grad_, weight.requires_grad)
                weight.requires_grad_(counts)
            yield

    def state_dict(self) -> dict[str, Any] | None:
        """Return the history as plain data."""
        if not self._may_alternate:
            return None
        decided = {
            plain_name(name): self._decided[p] for name, p in self._module.named_parameters() if p in self._decided
        }
        return {"alternates": self._alternates, "decided": decided}

    def load_state_dict(self, state: dict[str, Any] | None) -> None:
        """Continue a history, if there is one."""
        if state is not None:
            weights = {plain_name(name): p for name, p in self._module.named_parameters()}
            self._alternates = state["alternates"]
            self._decided = {weights[name]: counts for name, counts in state["decided"].items() if name in weights}
            self._outside = list(
                dict.fromkeys([*self._outside, *(p for p, counts in self._decided.items() if not counts)])
            )


def average_gradients(parameters: list[Tensor], ranks: World, label: str) -> Comm[None]:
    """Give parameters the exact mean of their gradients, if any rank has one."""
    # zero_grad(set_to_none=False) leaves zeros in a layer that is frozen for good.
    has_gradient = [p.grad is not None and (p.requires_grad or bool(p.grad.any())) for p in parameters]
    present = upload(has_gradient, torch.uint8, parameters[0].device)
    used = yield ranks.all_reduce_max(present, label)
    for parameter in compress(parameters, used.tolist()):
        own = torch.zeros_like(parameter) if parameter.grad is None else parameter.grad
        mean = own.to_dense()
        total = yield ranks.all_reduce((real(mean) / ranks.size).contiguous(), label)
        real(mean).copy_(total)
        parameter.grad = mean.to_sparse(1) if own.is_sparse else mean


def _parameters(module: nn.Module) -> list[Tensor]:
    """``module.parameters()`` takes ten times as long, and this is asked before every batch."""
    found: list[Tensor] = [p for p in module._parameters.values() if p is not None]
    for child in module._modules.values():
        if child is not None:
            found += _parameters(child)
    return found
